#!/usr/bin/env python3
"""Measures throughput, p99 latency and CPU time per request with 1, 2, 4 .. N workers, against Valkey, Redis and memcached.

The peers get the same numbers of threads, and their best result counts. Only one server runs at a time, because idle I/O threads
spin. It shares all cores with the load. Except for memcached, it has a journal or an append-only file, but takes no snapshots.
"""

import argparse
import contextlib
import csv
import json
import os
import resource
import shutil
import socket
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from peers import CONNECTIONS, CORES, INSTALL, KEY, LIMITER, VALUE, Program, Server, newest, output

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


class Memcached(Server):
    def arguments(self, syncs_always: bool, settings: Iterable[str], threads: int | None) -> list[str]:
        arguments = ["--listen=127.0.0.1", f"--port={self.port}", f"--threads={threads}"]
        arguments += [f"--conn-limit={1_024 + GENERATORS * GENERATOR_CONNECTIONS + 8 * len(CORES)}"]
        # memcached refuses to run as root unless it is told which user to become.
        return [*arguments, "--user=nobody"] if os.geteuid() == 0 else arguments

    def is_ready(self, log: str) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


@dataclass(frozen=True)
class Setup:
    """The client programs, and the commands that each load generator sends in one run."""

    tools: Path
    kvd_bench: Path
    requests: int


# Runs the load generator with the given number. Returns its commands per second and its p99 latency in ms.
Generator = Callable[[int], tuple[float, float]]
# Creates the keys of a case on a server, and returns the case's generator.
Load = Callable[[Server, Case, Setup], Generator]


def resp_load(server: Server, case: Case, setup: Setup) -> Generator:
    command: list[object] = [setup.tools / "valkey-benchmark", "--csv", "-p", server.port, "-r", KEYS, "-P", case.depth]
    command += ["-c", GENERATOR_CONNECTIONS]
    server.fill(range(KEYS))
    output(*command, "--seed", 1, "-n", 5 * KEYS, "--", *case.words)

    def generate(number: int) -> tuple[float, float]:
        printed = output(*command, "--seed", 2 + number, "-n", setup.requests, "--", *case.words)
        # The name of the test can span lines, so only the last seven fields are read.
        per_second, _, _, _, _, p99_ms, _ = next(csv.reader(printed.rsplit("\n", 1)[-1:]))[-7:]
        return float(per_second), float(p99_ms)

    return generate


def portable_load(server: Server, case: Case, setup: Setup) -> Generator:
    """Uses `kvd-bench load`, which also speaks memcached's protocol."""
    protocol = MEMCACHED if server.program.name == MEMCACHED else "resp"
    command = [setup.kvd_bench, "load", f"127.0.0.1:{server.port}", f"--protocol={protocol}", *case.portable_load.split()]
    command += [f"--connections={GENERATOR_CONNECTIONS}"]
    output(*command, "--fill", f"--keys={KEYS}", f"--requests={5 * KEYS}")

    def generate(number: int) -> tuple[float, float]:
        # The number of keys seeds their sequence, which must differ between the generators.
        results = json.loads(output(*command, f"--keys={KEYS - number}", f"--requests={setup.requests}"))
        return results["requests_per_second"], results["p99_us"] / 1e3

    return generate


def thread_counts() -> list[int]:
    return sorted({len(CORES), *(1 << power for power in range(len(CORES).bit_length()))})


def start(stack: contextlib.ExitStack, program: Program, tools: Path, threads: int) -> Server:
    if program.name == MEMCACHED:
        return Memcached(stack, program, tools, cores=CORES, threads=threads)

    server = Server(stack, program, tools, settings=["storage.snapshot_journal_bytes=64GiB"], cores=CORES, threads=threads)
    if program.name != "kvd":
        server.ask("CONFIG", "SET", "save", "", "auto-aof-rewrite-percentage", 0)
    return server


def measure(program: Program, threads: int, case: Case, load: Load, setup: Setup) -> Result:
    """Runs a case on a new server. The slowest generator determines the duration and the p99 latency."""
    requests = setup.requests * GENERATORS
    with contextlib.ExitStack() as stack:
        server = start(stack, program, setup.tools, threads)
        generate = load(server, case, setup)

        with server.committing(int(requests * case.commit_share)), ThreadPoolExecutor(GENERATORS) as pool:
            cpu_before = server.cpu_seconds()
            rates, latencies_ms = zip(*pool.map(generate, range(GENERATORS)), strict=True)
            cpu_seconds = server.cpu_seconds() - cpu_before

    return Result(min(rates) * GENERATORS, max(latencies_ms), cpu_seconds * 1e6 / requests)


def throughput(results: list[Result]) -> float:
    return statistics.median(result.per_second for result in results)


def cell(results: list[Result]) -> str:
    return f"{throughput(results) / 1e3:,.0f} ({statistics.median(result.p99_ms for result in results):.1f})"


def compare(programs: list[Program], case: Case, rounds: int, setup: Setup) -> None:
    """Prints the row of one case. All servers of a row get their load from the same program."""
    capable = [program for program in programs if program.name != MEMCACHED or case.portable_load]
    load = portable_load if any(program.name == MEMCACHED for program in capable) else resp_load
    counts = thread_counts()

    results: dict[tuple[Program, int], list[Result]] = {(program, count): [] for program in capable for count in counts}
    runs = list(results)
    for turn in range(rounds):
        first = turn % len(runs)
        for program, count in runs[first:] + runs[:first]:
            results[program, count].append(measure(program, count, case, load, setup))

    kvd, *peers = programs
    cells = [cell(results[kvd, count]) for count in counts]
    for peer in peers:
        cells.append(cell(max((results[peer, count] for count in counts), key=throughput)) if peer in capable else "")
    pairs = zip(results[kvd, counts[-1]], results[kvd, 1], strict=True)
    ratio = statistics.median(many.cpu_us / one.cpu_us for many, one in pairs)
    print("|", " | ".join([case.title, *cells, f"{ratio:.2f}"]), "|", flush=True)


def find_memcached(directories: list[Path]) -> Program:
    path = shutil.which(MEMCACHED, path=os.pathsep.join(map(str, directories)))
    if not path:
        sys.exit("error: memcached is not installed. Install it with `apt-get install memcached`, or add its directory to PATH")
    return Program(MEMCACHED, output(path, "--version").split()[-1], Path(path))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog=INSTALL, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd")
    parser.add_argument("--kvd-bench", type=Path, default="target/release/kvd-bench", help="the load of the rows with memcached")
    parser.add_argument("--peers", type=Path, default="target/peers", help="a directory whose */bin is searched, like PATH")
    parser.add_argument("--rounds", type=int, default=3, help="the number of alternating rounds (default: 3)")
    parser.add_argument("--requests", type=int, default=200_000, help="the commands per run and core (default: 200,000)")
    parser.add_argument("--only", nargs="+", choices=[case.name for case in CASES], help="the cases to run")
    parser.add_argument("--kvd-only", action="store_true", help="run without the peers")
    options = parser.parse_args()

    directories = [*options.peers.glob("*/bin"), *map(Path, os.get_exec_path())]
    kvd = (options.bin_dir / "kvd").resolve()
    valkey = newest("Valkey", directories)
    programs = [Program("kvd", output(kvd, "--version").split()[-1], kvd)]
    if not options.kvd_only:
        programs += [valkey, newest("Redis", directories), find_memcached(directories)]

    setup = Setup(valkey.path.parent, options.kvd_bench.resolve(), options.requests * len(CORES) // GENERATORS)
    # A large machine needs more than the usual soft limit of 1,024 open files.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    counts = thread_counts()
    titles = [f"kvd, {count} worker{'s' * (count > 1)}" for count in counts]
    titles += [f"{peer.name} {peer.version}" for peer in programs[1:]]
    print("Thousands of commands per second, and the p99 latency of a pipeline in ms.\n")
    print("|", " | ".join(["Work", *titles, f"CPU per command, {counts[-1]} workers / 1"]), "|")
    print("|---|" + "--:|" * (len(titles) + 1))
    for case in CASES:
        if not options.only or case.name in options.only:
            compare(programs, case, options.rounds, setup)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
