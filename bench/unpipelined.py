"""Compares the cost of unpipelined requests with Valkey, Redis, fasthttp and an earlier kvd, and checks the targets.

Each server runs on one core, and kvd-bench keeps 50 connections busy from another, unless a row says otherwise. Each round
starts and warms up new servers, which then alternate in short slices. Valkey and Redis have an append-only file. fasthttp
always serves GETs. A result is the median of the rounds, and a ratio is the median of the rounds' ratios.
"""

import argparse
import contextlib
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aims
import driver
from driver import CORES, Program
from workloads import mix_runner, report
from workloads.mixes import MIXES
from workloads.phases import BUSY, WARM_UP, Client, Phase, Side, kvd_bench_client, measure_round
from workloads.store import check_commits, pipe

from harness.commands import TARGET_DIR
from harness.process import temporary_lab
from harness.usage import resident_bytes

KEYS = 100_000
# kvd-bench needs at least this many keys.
KEYS_MIN = 16
IDLE_CONNECTIONS = 5_000

PEERS = ("Valkey", "Redis")
FASTHTTP = ("fasthttp",)
BASELINE = ("baseline",)

LONE = Phase(2_000, slices=4)
PACED = Phase(2_500, rate=5_000, slices=3)
PIPELINED = Phase(80_000, slices=4)


@dataclass(frozen=True)
class Case:
    """A row of the table. Its load is the mix that `part` names, or else gets or sets of 64-byte values."""

    part: str
    title: str
    # The sides whose best result is the reference, and the highest ratio of kvd to it that meets the target.
    references: tuple[str, ...]
    target: float | None
    # A field of `Sample`, or `idle_bytes`.
    metric: str = "cpu_us"
    phase: Phase = BUSY
    protocol: str = "resp"
    writes: bool = False
    connections: int = 50
    depth: int = 1
    is_secure: bool = False


CASES = [
    Case("get", "GET", PEERS, 0.8),
    Case("set", "SET", PEERS, 0.9, writes=True),
    Case("sessions", "`sessions`", PEERS, 0.95),
    Case("leaderboard", "`leaderboard`", PEERS, 1.05),
    Case("limiter", "`limiter`", PEERS, 1.05),
    Case("cache", "`cache`", PEERS, None),
    Case("rest-get", "REST GET", FASTHTTP, 0.65, protocol="http"),
    Case("rest-put", "REST PUT", FASTHTTP, 0.85, protocol="http", writes=True),
    Case("tls", "GET with TLS and a token", BASELINE, 0.92, is_secure=True),
    Case("tls", "SET with TLS and a token", BASELINE, 0.92, is_secure=True, writes=True),
    Case("lone", "p50 of a lone client's GET", BASELINE, 1.03, "p50_us", LONE, connections=1),
    Case("lone", "p50 of a lone client's SET", BASELINE, 1.03, "p50_us", LONE, connections=1, writes=True),
    Case("lone", "p50 of a lone client's REST GET", BASELINE, 1.03, "p50_us", LONE, connections=1, protocol="http"),
    Case("p99", "p99 of 5,000 GETs a second", BASELINE, 1.1, "p99_us", PACED),
    Case("p99", "p99 of 5,000 SETs a second", BASELINE, 1.1, "p99_us", PACED, writes=True),
    Case("pipelined", "GET, 16 pipelined", BASELINE, 1, phase=PIPELINED, depth=16),
    Case("pipelined", "SET, 16 pipelined", BASELINE, 1, phase=PIPELINED, depth=16, writes=True),
    Case("idle", "Memory of an idle connection", BASELINE, 1, "idle_bytes"),
    Case("idle", "Memory of an idle REST connection", BASELINE, 1, "idle_bytes", protocol="http"),
]
# The parts that `--only central` selects.
CENTRAL = ["get", "set", "sessions", "leaderboard", "limiter", "rest-get", "rest-put"]


@contextlib.contextmanager
def key_value_side(case: Case, build: Program, options: argparse.Namespace) -> Iterator[Client]:
    """Starts a server with all keys. kvd-bench checks the values of the gets, and this function checks the commits."""
    keys = max(KEYS_MIN, int(KEYS * min(options.scale, 1)))
    flags = [f"--protocol={case.protocol}", f"--keys={keys}", f"--connections={case.connections}", f"--depth={case.depth}"]
    if build.name == "fasthttp":
        with temporary_lab(options.bin_dir, options.work) as lab:
            process, port = aims.start_http_server(lab, build, keys)
            yield kvd_bench_client(options.kvd_bench, process, port, *flags)
        return

    with mix_runner.new_subject(build, options, is_secure=case.is_secure) as subject:
        pipe(subject, aims.set_pipelines(range(keys)))
        revision_before = 0 if subject.peer else subject.revision()

        port = subject.http_port if case.protocol == "http" else subject.resp_port
        if case.is_secure:
            port = subject.tls_port
            flags += [f"--ca={subject.certificates / 'ca.pem'}", f"--token={subject.token}"]
        client = kvd_bench_client(options.kvd_bench, subject, port, *flags, f"--set-percent={100 * case.writes}")
        yield client

        if case.writes and not subject.peer:
            check_commits(subject.revision() - revision_before, client.operations)


def idle_bytes(case: Case, build: Program, options: argparse.Namespace) -> float:
    """Returns the resident memory that a connection keeps after one GET."""
    count = max(1, int(IDLE_CONNECTIONS * min(options.scale, 1)))
    with mix_runner.new_subject(build, options) as subject:
        pipe(subject, aims.set_pipelines(range(KEYS_MIN)))
        port = subject.http_port if case.protocol == "http" else subject.resp_port

        # The first connections stay open, because later ones would reuse their memory.
        sizes = []
        for connections in (case.connections, count):
            flags = [f"--protocol={case.protocol}", f"--keys={KEYS_MIN}", f"--connections={connections}"]
            kvd_bench_client(options.kvd_bench, subject, port, *flags).run(Phase(connections))
            sizes.append(resident_bytes(subject.pid))
    return (sizes[1] - sizes[0]) / count


def measure(case: Case, programs: dict[str, Program], options: argparse.Namespace) -> dict[str, list[dict[str, float]]]:
    """Returns each side's metrics by round."""
    print(f"measuring {case.title}", file=sys.stderr)
    names = [name for name in programs if name in ("kvd", *BASELINE, *case.references)]
    if case.metric == "idle_bytes":
        return driver.alternate(options.rounds, names, lambda name: {case.metric: idle_bytes(case, programs[name], options)})

    phase = case.phase.scaled(options.scale, case.depth)
    warm_up = (WARM_UP if case.phase == BUSY else Phase(case.phase.operations)).scaled(options.scale, case.depth)
    results: dict[str, list[dict[str, float]]] = {name: [] for name in names}

    with contextlib.ExitStack() as stack:
        replay = stack.enter_context(mix_runner.new_replay(case.part, [warm_up, phase])) if case.part in MIXES else None

        def side(build: Program) -> Side:
            return replay.side(build, options) if replay else key_value_side(case, build, options)

        for order in driver.rotations(options.rounds, names):
            [samples] = measure_round({name: side(programs[name]) for name in order}, warm_up, [phase])
            for name, sample in samples.items():
                results[name].append(report.json_sample(sample))
    return results


def table(results: dict[str, Any]) -> str:
    lines = []
    for case in CASES:
        if case.title not in results["rows"]:
            continue
        row = results["rows"][case.title]
        values = {name: [metrics[case.metric] for metrics in rounds] for name, rounds in row.items()}

        unit = "B" if case.metric == "idle_bytes" else "us"
        medians = [driver.median_cell(values[name], unit) if name in values else "" for name in results["versions"]]
        others = [values[name] for name in case.references if name in values and name not in BASELINE]
        baselines = [values[name] for name in BASELINE if name in values]
        ratios = [
            driver.ratio(values["kvd"], *others),
            driver.ratio(values.get("baseline", []), *others),
            driver.ratio(values["kvd"], *baselines),
        ]

        shares = [metrics["cpu_percent"] for metrics in row["kvd"] if "cpu_percent" in metrics]
        busy = driver.median_cell(shares, "%") if shares else ""
        lines.append([case.title, *medians, *map(ratio_cell, ratios), case.target or "", busy])

    sides = [f"{name} {version}" for name, version in results["versions"].items()]
    ratio_titles = ["kvd / better peer", "Baseline / better peer", "kvd / baseline"]
    return driver.table(["Load", *sides, *ratio_titles, "Target", "kvd's use of its core"], lines)


def ratio_cell(ratio: driver.Ratio) -> str:
    """Shows the median also for a tie, because several targets are close to 1."""
    return f"{ratio.median:.2f} ({min(ratio.rounds):.2f} to {max(ratio.rounds):.2f})" if ratio.rounds else ""


def find_programs(cases: list[Case], options: argparse.Namespace) -> dict[str, Program]:
    programs = {"kvd": driver.find_kvd(options.bin_dir)}
    if options.baseline:
        programs["baseline"] = driver.find_kvd(options.baseline)

    references = {case.references for case in cases}
    if PEERS in references:
        programs |= {peer.name: peer for peer in driver.find_peers(options.peers)}
    if FASTHTTP in references and (fasthttp := aims.build_fasthttp(TARGET_DIR)):
        programs["fasthttp"] = fasthttp
    return programs


def main() -> None:
    parts = ["central", *dict.fromkeys(case.part for case in CASES)]
    parser = driver.new_parser(__doc__, rounds=5, parts=parts, has_peers=True, has_output=True)
    driver.add_kvd_bench_option(parser)
    add = parser.add_argument
    add("--baseline", type=driver.absolute_path, help="Set the directory of an earlier kvd to compare with")
    add("--work", type=Path, default=TARGET_DIR / "bench-unpipelined", help="Set a directory on a disk for the servers' data")
    add("--scale", type=float, default=1, help="Multiply the operations; below 1, also the keys and the idle connections")
    options = parser.parse_args()

    selected = {*options.only, *(CENTRAL if "central" in options.only else [])}
    cases = [case for case in CASES if case.part in selected]
    driver.expect_two_cores()
    programs = find_programs(cases, options)

    options.work.mkdir(parents=True, exist_ok=True)
    os.sched_setaffinity(0, CORES[1:2])
    driver.raise_file_limit()
    rows = {case.title: measure(case, programs, options) for case in cases}

    results = {"versions": {name: build.version for name, build in programs.items()}, "rows": rows}
    driver.write_json(options.output, results, indent=None)
    print("Times are the server's CPU time per operation, unless a row says otherwise.")
    print("A target applies to kvd / better peer, or to kvd / baseline in a row without peers.\n")
    print(table(results), end="")


if __name__ == "__main__":
    driver.run(main)
