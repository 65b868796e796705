"""Measures throughput, p99 latency and CPU time per request with 1, 2, 4 .. N workers, against Valkey, Redis and memcached.

The peers get the same numbers of threads, and their best result counts. Only one server runs at a time, because idle I/O threads
spin. It shares all cores with the load. Except for memcached, it has a journal or an append-only file, but takes no snapshots.
"""

import contextlib
import csv
import json
import os
import socket
import statistics
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import driver
from driver import CORES, Program
from workloads.scripts import LIMITER
from workloads.store import CONNECTIONS, KEY, VALUE, Store, valkey_benchmark

from harness.checks import wait_until
from harness.commands import output
from harness.process import Lab, Process, temporary_lab
from harness.programs import program
from harness.usage import cpu_seconds

KEYS = 20_000
RANDOM = "__rand_int__"
# The load generators are separate processes, because the threads of valkey-benchmark share their counters and a random generator.
GENERATORS = max(1, len(CORES) // 2)
GENERATOR_CONNECTIONS = max(16, CONNECTIONS // GENERATORS)
MEMCACHED = "memcached"


@dataclass(frozen=True)
class Case:
    name: str
    title: str
    # The arguments of valkey-benchmark. `;` separates commands that are sent in turn, and a leading number repeats one.
    words: list[str]
    # The least share of the commands that commit.
    commit_share: float = 0.9
    # How often a pipeline repeats the sequence.
    depth: int = 16
    # The same work as arguments of `kvd-bench load`, if memcached supports it.
    portable_load: str = ""


CASES = [
    Case("get", "GET", ["GET", KEY], commit_share=0, portable_load="--depth=16"),
    Case(
        "mix",
        "95% GET, 5% SET",
        ["19", "GET", KEY, ";", "SET", KEY, VALUE],
        commit_share=0.04,
        depth=1,
        portable_load="--depth=20 --set-percent=5",
    ),
    Case("set", "SET", ["SET", KEY, VALUE], portable_load="--depth=16 --set-percent=100"),
    Case("hset", "HSET", ["HSET", f"hash:{RANDOM}", "field", RANDOM]),
    Case("lpush", "LPUSH", ["LPUSH", f"list:{RANDOM}", RANDOM]),
    Case("sadd", "SADD", ["SADD", f"set:{RANDOM}", RANDOM]),
    Case("zadd", "ZADD", ["ZADD", f"scores:{RANDOM}", RANDOM, "member"]),
    Case("xadd", "XADD", ["XADD", f"stream:{RANDOM}", "*", "field", RANDOM]),
    Case("multi", "Two INCRs in MULTI", f"MULTI ; 2 INCR count:{RANDOM} ; EXEC".split(), commit_share=0.2, depth=4),
    Case("script", "A rate limiter in Lua", ["EVAL", LIMITER, "1", f"count:{RANDOM}", "3600", "100"]),
]


@dataclass(frozen=True)
class Result:
    per_second: float
    p99_ms: float
    cpu_us: float


class Memcached(Process):
    """A running memcached."""

    def __init__(self, lab: Lab, build: Program, threads: int) -> None:
        self.port = lab.reserve_port()
        command = [build.path, "--listen=127.0.0.1", f"--port={self.port}", f"--threads={threads}"]
        command += [f"--conn-limit={1_024 + GENERATORS * GENERATOR_CONNECTIONS + 8 * len(CORES)}"]
        # memcached refuses to run as root unless it is told which user to become.
        command += ["--user=nobody"] if os.geteuid() == 0 else []
        super().__init__(lab, MEMCACHED, command)

        self.start()
        wait_until(MEMCACHED, self.is_listening)

    def is_listening(self) -> bool:
        self.expect_running()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


@dataclass(frozen=True)
class Setup:
    """The programs of kvd, and the commands that each load generator sends in one run."""

    bin_dir: Path
    kvd_bench: Path
    requests: int


# Runs the load generator with the given number. Returns its commands per second and its p99 latency in ms.
Generator = Callable[[int], tuple[float, float]]


def resp_load(store: Store, case: Case, setup: Setup) -> Generator:
    """Creates the keys of a case, and returns a generator that uses valkey-benchmark."""
    options = ["--csv", "-r", KEYS, "-P", case.depth, "-c", GENERATOR_CONNECTIONS]
    store.fill(range(KEYS))
    valkey_benchmark(store, *options, "--seed", 1, "-n", 5 * KEYS, "--", *case.words)

    def generate(number: int) -> tuple[float, float]:
        printed = valkey_benchmark(store, *options, "--seed", 2 + number, "-n", setup.requests, "--", *case.words)
        # The name of the test can span lines, so only the last seven fields are read.
        per_second, _, _, _, _, p99_ms, _ = next(csv.reader(printed.rsplit("\n", 1)[-1:]))[-7:]
        return float(per_second), float(p99_ms)

    return generate


def portable_load(server: Store | Memcached, case: Case, setup: Setup) -> Generator:
    """Creates the keys of a case, and returns a generator that uses `kvd-bench load`, which also speaks memcached's protocol."""
    protocol, port = ("resp", server.resp_port) if isinstance(server, Store) else (MEMCACHED, server.port)
    command = [setup.kvd_bench, "load", f"127.0.0.1:{port}", f"--protocol={protocol}", *case.portable_load.split()]
    command += [f"--connections={GENERATOR_CONNECTIONS}"]
    output(*command, "--fill", f"--keys={KEYS}", f"--requests={5 * KEYS}")

    def generate(number: int) -> tuple[float, float]:
        # The number of keys seeds their sequence, which must differ between the generators.
        results = json.loads(output(*command, f"--keys={KEYS - number}", f"--requests={setup.requests}", timeout_s=None))
        return results["requests_per_second"], results["p99_us"] / 1e3

    return generate


def thread_counts() -> list[int]:
    return sorted({len(CORES), *(1 << power for power in range(len(CORES).bit_length()))})


def measure(build: Program, threads: int, case: Case, is_portable: bool, setup: Setup) -> Result:
    """Runs a case on a new server. The slowest generator determines the duration and the p99 latency."""
    requests = setup.requests * GENERATORS
    with temporary_lab(setup.bin_dir) as lab, contextlib.ExitStack() as checks:
        server: Store | Memcached
        if build.name == MEMCACHED:
            server = Memcached(lab, build, threads)
            generate = portable_load(server, case, setup)
        else:
            server = Store(lab, build, cores=CORES, threads=threads, takes_snapshots=False)
            generate = portable_load(server, case, setup) if is_portable else resp_load(server, case, setup)
            checks.enter_context(server.committing(int(requests * case.commit_share)))

        with ThreadPoolExecutor(GENERATORS) as pool:
            cpu_before = cpu_seconds(server.pid)
            rates, latencies_ms = zip(*pool.map(generate, range(GENERATORS)), strict=True)
            used_seconds = cpu_seconds(server.pid) - cpu_before

    return Result(min(rates) * GENERATORS, max(latencies_ms), used_seconds * 1e6 / requests)


def throughput(results: list[Result]) -> float:
    return statistics.median(result.per_second for result in results)


def cell(results: list[Result]) -> str:
    return f"{throughput(results) / 1e3:,.0f} ({statistics.median(result.p99_ms for result in results):.1f})"


def compare(programs: list[Program], case: Case, rounds: int, setup: Setup) -> None:
    """Prints the row of one case. All servers of a row get their load from the same program."""
    capable = [build for build in programs if build.name != MEMCACHED or case.portable_load]
    is_portable = any(build.name == MEMCACHED for build in capable)
    counts = thread_counts()
    sides = [(build, count) for build in capable for count in counts]
    results = driver.alternate(rounds, sides, lambda side: measure(*side, case, is_portable, setup))

    kvd, *peers = programs
    cells = [cell(results[kvd, count]) for count in counts]
    for peer in peers:
        cells.append(cell(max((results[peer, count] for count in counts), key=throughput)) if peer in capable else "")

    many_workers, one_worker = ([result.cpu_us for result in results[kvd, count]] for count in (counts[-1], 1))
    driver.print_row(case.title, *cells, driver.ratio(many_workers, one_worker))


def find_memcached(other_builds: Path | None) -> Program:
    paths = list(other_builds.glob(f"*/bin/{MEMCACHED}")) if other_builds else []
    return driver.identify(MEMCACHED, paths[0] if paths else program(MEMCACHED))


def main() -> None:
    parser = driver.new_parser(__doc__, rounds=3, parts=[case.name for case in CASES], has_peers=True)
    driver.add_kvd_bench_option(parser)
    parser.add_argument("--requests", type=int, default=200_000, help="Set the commands per run and core (default: 200,000)")
    parser.add_argument("--kvd-only", action="store_true", help="Run without the peers")
    options = parser.parse_args()

    kvd = driver.find_kvd(options.bin_dir)
    peers = [] if options.kvd_only else [*driver.find_peers(options.peers), find_memcached(options.peers)]
    setup = Setup(options.bin_dir, options.kvd_bench, options.requests * len(CORES) // GENERATORS)
    # A large machine needs more than the usual soft limit of 1,024 open files.
    driver.raise_file_limit()

    counts = thread_counts()
    workers = [f"kvd, {count} worker{'s' * (count > 1)}" for count in counts]
    print("Thousands of commands per second, and the p99 latency of a pipeline in ms.\n")
    driver.print_header("Work", *workers, *peers, f"CPU per command, {counts[-1]} workers / 1")
    for case in CASES:
        if case.name in options.only:
            compare([kvd, *peers], case, options.rounds, setup)


if __name__ == "__main__":
    driver.run(main)
