"""Compares the CPU time and memory of collections, and the cost of a job in RQ, with the newest Valkey and Redis.

For each type and size, the servers are filled once, and the rounds then alternate between them. Names and values have 14 bytes.
"""

import os
import time
from collections.abc import Iterator
from dataclasses import dataclass

import driver
from driver import CORES, expect_equal
from workloads.store import Store, alternate_alone, pipe

from harness.commands import output
from harness.process import temporary_lab
from harness.programs import program
from harness.resp import encode
from harness.usage import resident_bytes

NAME, VALUE, REQUESTS, PER_COMMAND = "m:__rand_int__", "v:__rand_int__", 160_000, 100

# Collections smaller than this are repeated under other keys, so that the servers' fixed buffers do not distort their memory.
MEMBERS_MIN = 5_000_000

JOBS = 1_000

# This program enqueues JOBS jobs at the port in its first argument, runs them, and prints how many have finished.
RQ_JOBS = f"""import sys, redis, rq
queue = rq.Queue(connection=redis.Redis(port=int(sys.argv[1])))
for number in range({JOBS}): queue.enqueue("math.sqrt", number)
rq.SimpleWorker([queue], connection=queue.connection).work(burst=True, logging_level="ERROR")
print(queue.finished_job_registry.count)"""


@dataclass(frozen=True)
class DataType:
    name: str
    # The command that adds members, and its arguments for one member. `%012d` stands for the member's number.
    add: str
    member: list[str]
    length: str
    # The commands to measure. `@` stands for the key, and `;` separates commands that are sent in turn.
    read: str
    write: str


TYPES = [
    DataType("hash", "HSET", ["m:%012d", "v:%012d"], "HLEN", f"HGET @ {NAME}", f"HSET @ {NAME} {VALUE}"),
    DataType("set", "SADD", ["m:%012d"], "SCARD", f"SISMEMBER @ {NAME}", f"SREM @ {NAME} ; SADD @ {NAME}"),
    DataType("zset", "ZADD", ["%012d", "m:%012d"], "ZCARD", f"ZSCORE @ {NAME}", f"ZADD @ __rand_int__ {NAME}"),
    DataType("list", "RPUSH", ["m:%012d"], "LLEN", "LRANGE @ 0 9", f"LPUSH @ {NAME} ; RPOP @"),
    DataType("stream", "XADD", ["*", "f", "v:%012d"], "XLEN", "XRANGE @ - + COUNT 10", f"XADD @ * f {VALUE}"),
]


def additions(kind: DataType, key: str, size: int) -> Iterator[bytes]:
    """Returns the encoded commands that add `size` members."""
    count = 1 if kind.add == "XADD" else PER_COMMAND
    words = [word.replace("%012d", "#" * 12) for word in kind.member] * count
    template = encode(kind.add, key, *words).replace(b"#" * 12, b"%012d")
    places = sum("%" in word for word in kind.member)
    for first in range(0, size, count):
        yield template % tuple(number for number in range(first, first + count) for _ in range(places))


def fill(server: Store, kind: DataType, size: int, commands: list[bytes], keys: int) -> float:
    """Fills a server, and returns its resident memory per member."""
    before = resident_bytes(server.pid)
    pipe(server, commands)
    expect_equal("members", server.call(kind.length, f"key{keys - 1}"), size)
    server.wait_for_background_work()
    # Give the server time to return its buffers.
    time.sleep(3)
    return (resident_bytes(server.pid) - before) / (size * keys)


def print_row(title: str, size: int, unit: str, results: list[list[float]]) -> None:
    driver.print_row(title, f"{size:,}", *driver.comparison_cells(results, unit))


def compare_type(servers: list[Store], kind: DataType, size: int, rounds: int) -> None:
    # A stream takes a command for each entry, so small streams are repeated less often.
    keys = max(1, MEMBERS_MIN // size // (5 if kind.add == "XADD" else 1))
    commands = [command for key in range(keys) for command in additions(kind, f"key{key}", size)]
    memory = [[fill(server, kind, size, commands, keys)] for server in servers]
    print_row(f"Memory per member of a {kind.name}", size, "B", memory)
    cases = [(kind.read, 1), (kind.write, 1)] + ([(kind.write, 2)] if keys > 1 else [])
    for sequence, used in cases:
        # With two keys, consecutive commands never have the same key.
        load = " ; ".join(command.replace("@", f"key{key}") for command in sequence.split(" ; ") for key in range(used))

        # The writes of one key in a pipeline can share a commit.
        commits_min = 0 if sequence == kind.read else REQUESTS // (32 if used == 1 else 4)

        def measure(server: Store, load: str = load, commits_min: int = commits_min) -> float:
            with server.committing(commits_min):
                return server.cpu_us(REQUESTS, lambda: server.benchmark(REQUESTS, 16, *load.split(), keys=size))

        title = " and ".join(command.split()[0] for command in sequence.split(" ; "))
        print_row(title + (", two keys in turn" if used > 1 else ""), size, "us", alternate_alone(rounds, servers, measure))


def compare_jobs(servers: list[Store], rounds: int) -> None:
    python = program("libraries-python")

    def measure(server: Store) -> float:
        def load() -> None:
            expect_equal("finished jobs", output(python, "-c", RQ_JOBS, server.resp_port), str(JOBS))

        server.call("FLUSHALL")
        # Adding a job and finishing it are separate commits.
        with server.committing(2 * JOBS):
            return server.cpu_us(JOBS, load)

    print_row("A job through RQ", JOBS, "us", alternate_alone(rounds, servers, measure))


def main() -> None:
    parts = [kind.name for kind in TYPES] + ["jobs"]
    parser = driver.new_parser(__doc__, rounds=5, parts=parts, has_peers=True)
    parser.add_argument("--sizes", type=int, nargs="+", default=[100, 100_000, 5_000_000], help="Set sizes, in multiples of 100")
    options = parser.parse_args()
    driver.expect_two_cores()
    programs = [driver.find_kvd(options.bin_dir), *driver.find_peers(options.peers)]
    os.sched_setaffinity(0, CORES[1:])

    driver.print_header("Work", "Size", *programs, "kvd / better peer")
    for kind in (kind for kind in TYPES if kind.name in options.only):
        for size in options.sizes:
            with temporary_lab(options.bin_dir) as lab:
                compare_type([Store(lab, build) for build in programs], kind, size, options.rounds)

    if "jobs" in options.only:
        with temporary_lab(options.bin_dir) as lab:
            compare_jobs([Store(lab, build) for build in programs], options.rounds)


if __name__ == "__main__":
    driver.run(main)
