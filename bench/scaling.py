#!/usr/bin/env python3
"""Measures throughput, p99 latency and CPU time per request with 1, 2, 4 .. N workers, and compares them with Valkey and Redis.

The peers get the same numbers of I/O threads, and their best result counts. Only one server runs at a time, because idle I/O
threads spin. It shares all cores with the load, and has a journal or an append-only file, but takes no snapshots.
"""

import argparse
import contextlib
import csv
import os
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from peers import CONNECTIONS, CORES, INSTALL, KEY, LIMITER, VALUE, Program, Server, newest, output

KEYS = 20_000
RANDOM = "__rand_int__"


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


CASES = [
    Case("get", "GET", ["GET", KEY], commit_share=0),
    Case("mix", "95% GET, 5% SET", ["19", "GET", KEY, ";", "SET", KEY, VALUE], commit_share=0.04, depth=1),
    Case("set", "SET", ["SET", KEY, VALUE]),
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


def thread_counts() -> list[int]:
    return sorted({len(CORES), *(1 << power for power in range(len(CORES).bit_length()))})


def measure(program: Program, tools: Path, threads: int, case: Case, requests_per_thread: int) -> Result:
    """Runs a case on a new server."""
    requests = requests_per_thread * len(CORES)
    client_threads = len(CORES) // 2
    with contextlib.ExitStack() as stack:
        server = Server(stack, program, tools, settings=["storage.snapshot_journal_bytes=64GiB"], cores=CORES, threads=threads)
        if program.name != "kvd":
            server.ask("CONFIG", "SET", "save", "", "auto-aof-rewrite-percentage", 0)
        server.fill(range(KEYS))

        command: list[object] = [tools / "valkey-benchmark", "--csv", "-p", server.port, "-r", KEYS, "-P", case.depth]
        command += ["-c", max(CONNECTIONS, 8 * len(CORES)), *(["--threads", client_threads] if client_threads > 1 else [])]
        # The first run creates the keys.
        output(*command, "--seed", 1, "-n", 5 * KEYS, "--", *case.words)

        with server.committing(int(requests * case.commit_share)):
            cpu_before = server.cpu_seconds()
            printed = output(*command, "--seed", 2, "-n", requests, "--", *case.words)
            cpu_seconds = server.cpu_seconds() - cpu_before

    # The name of the test can span lines, so only the last seven fields are read.
    per_second, _, _, _, _, p99_ms, _ = next(csv.reader(printed.rsplit("\n", 1)[-1:]))[-7:]
    return Result(float(per_second), float(p99_ms), cpu_seconds * 1e6 / requests)


def throughput(results: list[Result]) -> float:
    return statistics.median(result.per_second for result in results)


def cell(results: list[Result]) -> str:
    return f"{throughput(results) / 1e3:,.0f} ({statistics.median(result.p99_ms for result in results):.1f})"


def compare(programs: list[Program], tools: Path, case: Case, rounds: int, requests_per_thread: int) -> None:
    """Prints the row of one case."""
    counts = thread_counts()
    results: dict[tuple[Program, int], list[Result]] = {(program, count): [] for program in programs for count in counts}
    setups = list(results)
    for turn in range(rounds):
        first = turn % len(setups)
        for program, count in setups[first:] + setups[:first]:
            results[program, count].append(measure(program, tools, count, case, requests_per_thread))

    kvd, *peers = programs
    cells = [cell(results[kvd, count]) for count in counts]
    cells += [cell(max((results[peer, count] for count in counts), key=throughput)) for peer in peers]
    pairs = zip(results[kvd, counts[-1]], results[kvd, 1], strict=True)
    ratio = statistics.median(many.cpu_us / one.cpu_us for many, one in pairs)
    print("|", " | ".join([case.title, *cells, f"{ratio:.2f}"]), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog=INSTALL, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd")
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
        programs += [valkey, newest("Redis", directories)]

    counts = thread_counts()
    titles = [f"kvd, {count} worker{'s' * (count > 1)}" for count in counts]
    titles += [f"{peer.name} {peer.version}" for peer in programs[1:]]
    print("Thousands of commands per second, and the p99 latency of a pipeline in ms.\n")
    print("|", " | ".join(["Work", *titles, f"CPU per command, {counts[-1]} workers / 1"]), "|")
    print("|---|" + "--:|" * (len(titles) + 1))
    for case in CASES:
        if not options.only or case.name in options.only:
            compare(programs, valkey.path.parent, case, options.rounds, options.requests)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
