"""Compares the cost of unpipelined requests with Valkey, Redis, fasthttp, a server that parses nothing and an earlier kvd.

Each server runs on one core, and kvd-bench keeps 50 connections busy from another, unless a row says otherwise. Each round
starts and warms up new servers, which then alternate in short slices. Valkey and Redis have an append-only file. fasthttp
and the floor always serve GETs. A result is the median of the rounds, and a ratio is the median of the rounds' ratios.
"""

import argparse
import contextlib
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import driver
from driver import CORES, Program
from workloads import fasthttp, minimal_server, mix_runner, report
from workloads.mixes import MIXES
from workloads.phases import BUSY, WARM_UP, Client, ClientBesideLoad, Phase, Side, kvd_bench_client, measure_round
from workloads.store import check_commits

from harness.checks import Failure
from harness.commands import TARGET_DIR
from harness.process import temporary_lab

KEYS = 100_000
# kvd-bench needs at least this many keys.
KEYS_MIN = 16

PEERS = ("Valkey", "Redis")
FASTHTTP = ("fasthttp",)
BASELINE = ("baseline",)
FLOOR = ("floor",)

# The part whose targets limit the cost of waiting for the journal before a reply.
JOURNAL = "journal"

LONE = Phase(2_000, slices=4)
PACED = Phase(2_500, rate=5_000, slices=3)
PIPELINED = Phase(80_000, slices=4)

LEGEND = """\
Times are the server's CPU time per operation, unless a row says otherwise.
A target is the highest intended ratio of kvd to the better peer, or to the baseline in a row without peers.
The floor is a server that parses nothing and stores nothing. It always serves GETs.
"""


@dataclass(frozen=True)
class Case:
    """A row of the table. Its load is the mix that `part` names, or else gets or sets of 64-byte values."""

    part: str
    title: str
    # The sides whose best result is the reference, and the highest ratio of kvd to it that meets the target.
    references: tuple[str, ...]
    target: float | None
    # A field of `Sample`.
    metric: str = "cpu_us"
    phase: Phase = BUSY
    protocol: str = "resp"
    writes: bool = False
    connections: int = 50
    depth: int = 1
    is_secure: bool = False
    # The number of further connections, which keep sending SETs.
    writers: int = 0

    @property
    def has_floor(self) -> bool:
        return self.references != BASELINE and self.part not in (*MIXES, JOURNAL)


CASES = [
    Case("get", "GET", PEERS, 0.8),
    Case("set", "SET", PEERS, 0.95, writes=True),
    Case("sessions", "`sessions`", PEERS, 0.95),
    Case("leaderboard", "`leaderboard`", PEERS, 1.05),
    Case("limiter", "`limiter`", PEERS, 1.05),
    Case("cache", "`cache`", PEERS, None),
    Case("rest-get", "REST GET", FASTHTTP, 0.65, protocol="http"),
    Case("rest-put", "REST PUT", FASTHTTP, 0.85, protocol="http", writes=True),
    Case("tls", "GET with TLS and a token", BASELINE, 1.03, is_secure=True),
    Case("tls", "SET with TLS and a token", BASELINE, None, is_secure=True, writes=True),
    Case("lone", "p50 of a lone client's GET", BASELINE, 1.03, "p50_us", LONE, connections=1),
    Case("lone", "p50 of a lone client's REST GET", BASELINE, 1.03, "p50_us", LONE, connections=1, protocol="http"),
    Case("p99", "p99 of 5,000 GETs a second", BASELINE, 1.1, "p99_us", PACED),
    Case("pipelined", "GET, 16 pipelined", BASELINE, 1.03, phase=PIPELINED, depth=16),
    Case(JOURNAL, "p50 of a lone client's SET", PEERS, 1.1, "p50_us", LONE, connections=1, writes=True),
    Case(JOURNAL, "A lone client's SET", PEERS, 1.15, phase=LONE, connections=1, writes=True),
    Case(JOURNAL, "SET, 4 connections", PEERS, None, connections=4, writes=True),
    Case(JOURNAL, "SET, 16 pipelined", PEERS, 0.7, phase=PIPELINED, depth=16, writes=True),
    Case(JOURNAL, "p99 of 5,000 SETs a second", PEERS, None, "p99_us", PACED, writes=True),
    Case(JOURNAL, "p99 of a lone client's GET beside 16 writers", PEERS, 1.25, "p99_us", LONE, connections=1, writers=16),
]
# The parts that `--only central` selects.
CENTRAL = ["get", "set", "sessions", "leaderboard", "limiter", "rest-get", "rest-put"]


@contextlib.contextmanager
def key_value_side(case: Case, build: Program, options: argparse.Namespace) -> Iterator[Client]:
    """Starts a server with all keys. kvd-bench checks the values of the gets, and this function checks the commits."""
    keys = max(KEYS_MIN, int(KEYS * min(options.scale, 1)))
    flags = [f"--protocol={case.protocol}", f"--keys={keys}", f"--connections={case.connections}", f"--depth={case.depth}"]
    if build.name in (*FASTHTTP, *FLOOR):
        command = [build.path, "floor"] if build.name in FLOOR else [build.path]
        with temporary_lab(options.bin_dir, options.work) as lab:
            process, port = minimal_server.start(lab, build.name, command, keys, case.protocol)
            yield kvd_bench_client(options.kvd_bench, process, port, *flags)
        return

    with mix_runner.new_subject(build, options, is_secure=case.is_secure) as subject:
        subject.fill(range(keys))
        revision_before = 0 if subject.peer else subject.revision()

        port = subject.http_port if case.protocol == "http" else subject.resp_port
        if case.is_secure:
            port = subject.tls_port
            flags += [f"--ca={subject.certificates / 'ca.pem'}", f"--token={subject.token}"]
        flags.append(f"--set-percent={100 * case.writes}")
        if case.writers:
            load = [options.kvd_bench, "load", f"127.0.0.1:{port}"]
            writers = [*load, "--interactive", f"--protocol={case.protocol}", f"--keys={keys}", f"--connections={case.writers}"]
            client: Client = ClientBesideLoad(subject, [*load, "--phases", *flags], [*writers, "--set-percent=100"])
        else:
            client = kvd_bench_client(options.kvd_bench, subject, port, *flags)
        yield client

        if case.writers and not subject.peer and subject.revision() - revision_before < client.operations:
            raise Failure(f"expected the writers to commit at least {client.operations} SETs beside as many GETs")
        if case.writes and not subject.peer:
            check_commits(subject.revision() - revision_before, client.operations)


def measure(case: Case, programs: dict[str, Program], options: argparse.Namespace) -> dict[str, list[dict[str, float]]]:
    """Returns each side's metrics by round."""
    print(f"measuring {case.title}", file=sys.stderr)
    wanted = ("kvd", *BASELINE, *case.references, *(FLOOR if case.has_floor else ()))
    names = [name for name in programs if name in wanted]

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


def values(part: driver.Part, case: Case) -> dict[str, list[float]]:
    """Returns each side's results by round."""
    return {name: [metrics[case.metric] for metrics in rounds] for name, rounds in part["rows"][case.title].items()}


def peer_ratio(part: driver.Part, case: Case, side: str = "kvd") -> driver.Ratio:
    sides = values(part, case)
    peers = [results for name, results in sides.items() if name not in ("kvd", *BASELINE, *FLOOR)]
    return driver.ratio(sides.get(side, []), *peers)


def table(part: driver.Part) -> str:
    lines = []
    for case in CASES:
        if case.title not in part["rows"]:
            continue

        sides = values(part, case)
        medians = [driver.median_cell(sides.get(name, []), "us") for name in part["versions"]]

        baselines = [sides[name] for name in BASELINE if name in sides]
        ratios = [peer_ratio(part, case, side) for side in ("kvd", *FLOOR, *BASELINE)]
        ratios.append(driver.ratio(sides["kvd"], *baselines))
        # Several targets are close to 1, so a tie needs its median too.
        ratio_cells = [ratio.with_range(names_ties=False) for ratio in ratios]

        shares = [metrics["cpu_percent"] for metrics in part["rows"][case.title]["kvd"]]
        lines.append([case.title, *medians, *ratio_cells, case.target or "", driver.median_cell(shares, "%")])

    ratio_titles = ["kvd / better peer", "Floor / better peer", "Baseline / better peer", "kvd / baseline"]
    results = driver.table(["Load", *part["versions"], *ratio_titles, "Target", "kvd's use of its core"], lines)
    return "\n".join([LEGEND, results, driver.setup_line(part)])


def find_programs(cases: list[Case], options: argparse.Namespace) -> dict[str, Program]:
    programs = [driver.find_kvd(options.bin_dir)]
    if options.baseline:
        programs.append(driver.find_kvd(options.baseline, "baseline"))

    references = {case.references for case in cases}
    if PEERS in references:
        programs += driver.find_peers(options.peers)
    if FASTHTTP in references:
        programs.append(fasthttp.build())
    if any(case.has_floor for case in cases):
        programs.append(driver.identify("floor", options.kvd_bench))
    return {build.name: build for build in programs}


def main() -> None:
    parts = ["central", *dict.fromkeys(case.part for case in CASES)]
    parser = driver.new_parser(__doc__, rounds=5, parts=parts, has_peers=True, has_output=True)
    driver.add_kvd_bench_option(parser)
    add = parser.add_argument
    add("--baseline", type=driver.absolute_path, help="Set the directory of an earlier kvd to compare with")
    add("--work", type=Path, default=TARGET_DIR / "bench-unpipelined", help="Set a directory on a disk for the servers' data")
    add("--scale", type=float, default=1, help="Multiply the operations; below 1, also the keys")
    options = parser.parse_args()

    selected = {*options.only, *(CENTRAL if "central" in options.only else [])}
    cases = [case for case in CASES if case.part in selected]
    driver.expect_two_cores()
    programs = find_programs(cases, options)

    options.work.mkdir(parents=True, exist_ok=True)
    os.sched_setaffinity(0, CORES[1:2])
    rows = {case.title: measure(case, programs, options) for case in cases}

    part = driver.new_part(programs.values(), options.rounds, rows)
    driver.save_part(options.output, "unpipelined", part)
    print(table(part), end="")


if __name__ == "__main__":
    driver.run(main)
