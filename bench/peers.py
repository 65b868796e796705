"""Compares kvd with the newest Valkey and Redis.

Every server runs on one core with its default settings, except that Valkey and Redis get an append-only file that is synced as
often as kvd's journal. The load comes from the other cores. Runs alternate between the servers. A result is the median of the
rounds, and a ratio is the median of kvd's result divided by that of each round's better peer. At most three rounds
measure memory.
"""

import argparse
import os
import time
from collections.abc import Callable

import driver
from driver import CORES, Program, expect_equal
from workloads.scripts import LIMITER
from workloads.store import KEY, POLL_INTERVAL_S, VALUE, Store

from harness.checks import wait_until
from harness.process import spawn, temporary_lab
from harness.programs import program
from harness.resp import Argument
from harness.usage import resident_bytes

KEYS = 200_000
BITS = 8_192
SUBSCRIBERS = 100
MEMORY_ROUNDS_MAX = 3

# A workload gets a new server and returns one result for each of its rows.
Workload = Callable[[Store], list[float]]


def command(requests: int, depth: int, *words: Argument) -> Workload:
    """Sends one command for random keys among 200,000. The keys exist already, unless the command counts."""

    def run(store: Store) -> list[float]:
        if words[0] in ("GET", "SET"):
            store.fill(range(KEYS))
        with store.committing(0 if words[0] == "GET" else requests):
            result = store.cpu_us(requests, lambda: store.benchmark(requests, depth, *words, keys=KEYS))
        if words[0] == "GET":
            expect_equal("misses", store.info("stats")["keyspace_misses"], 0)
        return [result]

    return run


def setbit(store: Store) -> list[float]:
    """Sets and clears a bit in turn, because the peers log only changes."""
    requests = 160_000
    store.call("SETBIT", "bits", BITS - 1, 0)
    words = ["SETBIT", "bits", "0", "1", ";", "SETBIT", "bits", "0", "0"]
    with store.committing(requests // 2):
        return [store.cpu_us(requests, lambda: store.benchmark(requests, 16, *words))]


def publish(store: Store) -> list[float]:
    """Publishes to subscribers that are instances of valkey-cli. The time ends when all of them have every message."""
    requests = 6_400
    subscribe = [program("valkey-cli"), "-p", store.resp_port, "SUBSCRIBE", "news"]
    subscribers = [spawn(store.lab, f"subscriber-{number}", *subscribe) for number in range(SUBSCRIBERS)]
    wait_until("the subscriptions", lambda: store.call("PUBSUB", "NUMSUB", "news") == [b"news", SUBSCRIBERS])

    # valkey-cli prints the confirmation and each message as three lines.
    expected_bytes = len("subscribe\nnews\n1\n") + requests * len(f"message\nnews\n{VALUE}\n")

    def have_arrived() -> bool:
        return all(subscriber.log.stat().st_size == expected_bytes for subscriber in subscribers)

    def load() -> None:
        store.benchmark(requests, 16, "PUBLISH", "news", VALUE, connections=1)
        wait_until("the messages", have_arrived, interval_s=POLL_INTERVAL_S)

    return [store.cpu_us(requests, load)]


def durable(store: Store) -> list[float]:
    """Returns the elapsed time per write, because waiting for the disk takes no CPU time."""
    requests = 50_000
    with store.committing(requests):
        begun = time.monotonic()
        store.benchmark(requests, 1, "SET", KEY, VALUE, connections=64, keys=KEYS)
        return [(time.monotonic() - begun) * 1e6 / requests]


def memory(store: Store) -> list[float]:
    """Returns all resident memory per key at 2 million keys, and the growth per key up to 4 million."""
    step = 2_000_000
    sizes = []
    for first in (0, step):
        store.fill(range(first, first + step))
        # Give the server time to return its buffers.
        time.sleep(5)
        store.wait_for_background_work()
        sizes.append(resident_bytes(store.pid))
    return [sizes[0] / step, (sizes[1] - sizes[0]) / step]


# The name, workload, unit and row titles of each case. Each request count takes about a second.
CASES: list[tuple[str, Workload, str, list[str]]] = [
    ("get", command(100_000, 1, "GET", KEY), "us", ["GET"]),
    ("get-16", command(1_000_000, 16, "GET", KEY), "us", ["GET, 16 pipelined"]),
    ("set", command(100_000, 1, "SET", KEY, VALUE), "us", ["SET"]),
    ("set-16", command(600_000, 16, "SET", KEY, VALUE), "us", ["SET, 16 pipelined"]),
    ("set-ex", command(600_000, 16, "SET", KEY, VALUE, "EX", 3600), "us", ["SET with EX, 16 pipelined"]),
    ("incr", command(600_000, 16, "INCR", KEY), "us", ["INCR, 16 pipelined"]),
    ("eval", command(200_000, 16, "EVAL", LIMITER, 1, KEY, 3600, 100), "us", ["EVAL of a rate limiter, 16 pipelined"]),
    ("setbit", setbit, "us", ["SETBIT in 1 KiB, 16 pipelined"]),
    ("publish", publish, "us", ["PUBLISH to 100 subscribers, 16 pipelined"]),
    ("durable", durable, "us", ["Elapsed time per SET with an fsync before each reply, 64 clients"]),
    ("memory", memory, "B", ["Resident memory per key, 2 million keys", "Resident memory for each further key, up to 4 million"]),
]


def measure(programs: list[Program], workload: Workload, options: argparse.Namespace) -> dict[Program, list[list[float]]]:
    """Returns each program's results by round."""

    def run(build: Program) -> list[float]:
        with temporary_lab(options.bin_dir) as lab:
            return workload(Store(lab, build, syncs_always=workload is durable))

    rounds = min(options.rounds, MEMORY_ROUNDS_MAX) if workload is memory else options.rounds
    return driver.alternate(rounds, programs, run)


def main() -> None:
    parts = [case[0] for case in CASES]
    options = driver.new_parser(__doc__, rounds=7, parts=parts, has_peers=True, has_output=True).parse_args()
    driver.expect_two_cores()
    programs = [driver.find_kvd(options.bin_dir), *driver.find_peers(options.peers)]
    os.sched_setaffinity(0, CORES[1:])

    print("Times are the server's CPU time per request, unless a row says otherwise. Below a ratio of 1, kvd is better.\n")
    driver.print_header("Work", *programs, "kvd / better peer")
    rows = {}
    for name, workload, unit, titles in CASES:
        if name not in options.only:
            continue

        results = measure(programs, workload, options)
        for index, title in enumerate(titles):
            rows[title] = {build.name: [round(run[index], 3) for run in runs] for build, runs in results.items()}
            driver.print_row(title, *driver.comparison_cells(rows[title].values(), unit))

    driver.write_json(options.output, {"versions": driver.versions(programs), "rows": rows})


if __name__ == "__main__":
    driver.run(main)
