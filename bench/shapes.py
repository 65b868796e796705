"""Compares the memory of small collections with the newest Valkey.

Each shape gets new servers. They are filled with keys of 16 bytes, and then with as many again. The
result is the growth of the resident memory for each further key, so it includes the index and excludes the fixed buffers.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

import driver
from driver import Program, expect_equal
from workloads.store import Store, pipe

from harness.process import temporary_lab
from harness.resp import encode
from harness.usage import resident_bytes

# The number of keys in each of the two fills. kvd tolerates 8 MiB of free blocks, so fewer keys give a less exact result.
TYPICAL_KEYS = 1_000_000

# The limits on a fill of the shapes that vary in size.
KEYS_MAX, MEMBERS_MAX = 400_000, 4_000_000

# The time for the servers to return their buffers.
SETTLE_SECONDS = 4

MEMBER_COUNTS = [1, 16, 32, 48, 64, 128]

Words = list[str | int]


@dataclass(frozen=True)
class Shape:
    title: str
    members: int
    command: str
    # The command's arguments after the key.
    arguments: Words


def collection(title: str, command: str, members: int, member: Callable[[int], Words]) -> Shape:
    return Shape(title, members, command, [word for number in range(members) for word in member(number)])


def hash_of_texts(members: int) -> Shape:
    return collection("Hash of short texts", "HSET", members, lambda number: [f"field{number}", f"value-{number:04}"])


def list_of_texts(members: int) -> Shape:
    return collection("List of short texts", "RPUSH", members, lambda number: [f"element-{number:04}"])


def set_of_texts(members: int) -> Shape:
    return collection("Set of short texts", "SADD", members, lambda number: [f"member-{number:04}"])


def sorted_set(members: int) -> Shape:
    return collection("Sorted set with integer scores", "ZADD", members, lambda number: [37 * number, f"player:{number:04}"])


TYPICAL = [
    Shape("String of 64 bytes with a TTL", 1, "SET", ["v" * 64, "EX", 86_400]),
    Shape("Hash of numbers", 2, "HSET", ["tokens", 97, "refilled", 1_798_900_000]),
    hash_of_texts(6),
    list_of_texts(5),
    set_of_texts(4),
    sorted_set(8),
    collection("Set of integers", "SADD", 10, lambda number: [1_000 + 711 * number]),
]
SIZES = [shape(members) for shape in (hash_of_texts, list_of_texts, set_of_texts, sorted_set) for members in MEMBER_COUNTS]


def fill(servers: list[Store], shape: Shape, keys: range) -> list[int]:
    """Adds keys to each server, and returns the resident memory of each."""
    template = encode(shape.command, "key:" + "#" * 12, *shape.arguments).replace(b"#" * 12, b"%012d")
    for server in servers:
        pipe(server, (template % number for number in keys))
        expect_equal("keys", server.call("DBSIZE"), keys.stop)
        server.wait_for_background_work()

    time.sleep(SETTLE_SECONDS)
    return [resident_bytes(server.pid) for server in servers]


def compare(shape: Shape, programs: list[Program]) -> None:
    step = TYPICAL_KEYS if shape in TYPICAL else min(KEYS_MAX, MEMBERS_MAX // shape.members)
    with temporary_lab(programs[0].path.parent) as lab:
        servers = [Store(lab, build) for build in programs]
        before = fill(servers, shape, range(step))
        after = fill(servers, shape, range(step, 2 * step))

    ours, theirs = ((end - start) / step for start, end in zip(before, after, strict=True))
    driver.print_row(shape.title, shape.members, f"{ours:,.0f} B", f"{theirs:,.0f} B", f"{ours / theirs:.2f}")


def main() -> None:
    parts = {"typical": TYPICAL, "sizes": SIZES}
    options = driver.new_parser(__doc__, parts=list(parts), has_peers=True).parse_args()
    programs = [driver.find_kvd(options.bin_dir), driver.find_peer("Valkey", options.peers)]

    driver.print_header("Value", "Members", *programs, "Ratio")
    for part in options.only:
        for shape in parts[part]:
            compare(shape, programs)


if __name__ == "__main__":
    driver.run(main)
