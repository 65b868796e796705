"""Compares kvd with Valkey as a new user would: both with their default settings, under a plain valkey-benchmark.

valkey-benchmark has 50 connections, sends 100,000 requests for a single key, and does not pipeline. By default, kvd writes a
journal, and Valkey has no append-only file. Two further setups separate the cost of kvd's second worker from that of sharing the
cores with the client. A ratio is the median of the rounds' ratios.
"""

import argparse
import csv
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import driver
from driver import CORES, Program
from workloads.store import Store, valkey_benchmark

from harness.commands import TARGET_DIR
from harness.process import temporary_lab

# The default of valkey-benchmark.
REQUESTS = 100_000
# SET comes first, so that GET finds its key.
COMMANDS = ("SET", "GET")
METRICS = {"per_second": "rate", "cpu_us": "CPU time"}
TWO_CORES = CORES[:2]


@dataclass(frozen=True)
class Setup:
    title: str
    server_cores: Sequence[int]
    client_cores: Sequence[int]
    # The default, 0, gives kvd a worker for each of its cores.
    workers: int = 0


DEFAULTS = Setup("Two workers (the default), shared cores", TWO_CORES, TWO_CORES)
SETUPS = [
    DEFAULTS,
    Setup("One worker, shared cores", TWO_CORES, TWO_CORES, workers=1),
    Setup("One worker, a core of its own", CORES[:1], CORES[1:2]),
]


def measure_command(store: Store, command: str) -> dict[str, float]:
    """Runs one test of valkey-benchmark. Fails unless every SET commits and every GET finds its key."""
    hits_before = store.info("stats")["keyspace_hits"]
    with store.committing(REQUESTS if command == "SET" else 0):
        cpu_before = store.cpu_seconds()
        printed = valkey_benchmark(store, "--csv", "-t", command)
        cpu_seconds = store.cpu_seconds() - cpu_before

    hits = store.info("stats")["keyspace_hits"] - hits_before
    driver.expect_equal(f"the hits of {command} on {store.name}", hits, REQUESTS if command == "GET" else 0)

    [result] = csv.DictReader(printed.splitlines())
    return {"per_second": float(result["rps"]), "cpu_us": cpu_seconds * 1e6 / REQUESTS}


def measure_server(setup: Setup, build: Program, options: argparse.Namespace) -> dict[str, dict[str, float]]:
    """Starts a new server, and returns the metrics of each command."""
    with temporary_lab(options.bin_dir, options.work) as lab:
        if build.is_kvd:
            store = Store(lab, build, cores=setup.server_cores, threads=setup.workers)
        else:
            store = Store(lab, build, {"appendonly": "no"}, cores=setup.server_cores)

        with driver.pinned(setup.client_cores):
            return {command: measure_command(store, command) for command in COMMANDS}


def ratio(part: driver.Part, setup: Setup, command: str, metric: str) -> driver.Ratio:
    """Divides kvd's results by Valkey's."""
    sides = part["rows"][setup.title]
    return driver.peer_ratio({name: [result[command][metric] for result in rounds] for name, rounds in sides.items()})


def table(part: driver.Part) -> str:
    columns = [(command, metric) for metric in METRICS for command in reversed(COMMANDS)]
    titles = [f"{command}, {METRICS[metric]}" for command, metric in columns]

    lines = []
    for setup in SETUPS:
        # Most ratios are close to 1, so a tie needs its median too.
        cells = [ratio(part, setup, command, metric).with_range(names_ties=False) for command, metric in columns]
        lines.append([setup.title, *cells])
    return driver.table(["kvd / Valkey", *titles], lines)


def main() -> None:
    parser = driver.new_parser(__doc__, rounds=9, has_peers=True, has_output=True)
    default_work = TARGET_DIR / "bench-defaults"
    parser.add_argument("--work", type=Path, default=default_work, help="Set a directory on a disk for the servers' data")
    options = parser.parse_args()

    driver.expect_two_cores()
    programs = [driver.find_kvd(options.bin_dir), driver.find_peer("Valkey", options.peers)]
    options.work.mkdir(parents=True, exist_ok=True)

    # The setups alternate too, so that a change of the machine's speed affects all of them.
    rows: dict[str, dict[str, list[object]]] = {setup.title: {build.name: [] for build in programs} for setup in SETUPS}
    for number, order in enumerate(driver.rotations(options.rounds, programs), start=1):
        print(f"measuring round {number}", file=sys.stderr)
        for setup in SETUPS:
            for build in order:
                rows[setup.title][build.name].append(measure_server(setup, build, options))

    part = driver.new_part(programs, options.rounds, rows)
    driver.save_part(options.output, "defaults", part)
    print(f"{table(part)}\n{driver.setup_line(part)}", end="")


if __name__ == "__main__":
    driver.run(main)
