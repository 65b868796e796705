#!/usr/bin/env python3
"""Compares every data command and five application mixes with the newest Valkey and Redis.

The servers run as in peers.py, and docs/benchmarks.md describes the method. The cases are in workloads/catalog.py. A data command
without a case fails the run, and so does an error reply. A missed target is only reported.
"""

import argparse
import collections
import contextlib
import dataclasses
import gc
import json
import os
import random
import resource
import sys
from pathlib import Path

from peers import CORES, INSTALL, Program, newest, output, processor
from workloads import catalog, mix_runner, report
from workloads.case import Case
from workloads.case_runner import Budget, Runner
from workloads.datasets import Dataset, Shape
from workloads.mixes import MIXES
from workloads.report import Row
from workloads.resp import BenchmarkError
from workloads.subject import Sample, Subject

MIX_NAMES = [*MIXES, "bullmq"]


def selectors(dataset: Dataset, case: Case) -> set[str]:
    """Returns the values of --only that select a case."""
    kind = dataset.kind.lower().replace(" ", "-")
    return {"commands", f"type:{kind}", *(command.split()[0].lower() for command in case.commands)}


def rotated(programs: list[Program], turn: int) -> list[Program]:
    first = turn % len(programs)
    return programs[first:] + programs[:first]


def supported_commands(program: Program, work: Path) -> set[str]:
    """Returns the commands of a server. Fails if a data command of kvd has no case."""
    with contextlib.ExitStack() as stack:
        flags = Subject(stack, program, work, takes_snapshots=False).command_flags()

    if program.name == "kvd" and (missing := catalog.uncovered(flags)):
        raise BenchmarkError(f"found no case for {', '.join(missing)}; add one to bench/workloads/catalog.py")
    return set(flags)


def check(kvd: Program, work: Path) -> None:
    """Runs every case, and every mix except BullMQ, on little data."""
    supported_commands(kvd, work)
    budget = Budget(cpu_seconds=0, waiters=4, maintenance_seconds=0)

    with contextlib.ExitStack() as stack:
        subject = Subject(stack, kvd, work, takes_snapshots=False)
        for kind, shapes, cases in catalog.GROUPS:
            shape = Shape(min(shapes[0].keys, 4), min(shapes[0].size, 64))
            runner = Runner(Dataset(kind, shape), budget)
            for case in cases:
                runner.run(case, [subject])

    for name, build in MIXES.items():
        with contextlib.ExitStack() as stack:
            subject = Subject(stack, kvd, work, takes_snapshots=True)
            with subject.running(name):
                mix_runner.run_mix(subject, build(random.Random(0), 0.1, 300))
    print("Every data command has a benchmark case, and all cases work.")


def measure_cases(programs: list[Program], options: argparse.Namespace) -> dict[str, Row]:
    supported = {program: supported_commands(program, options.work) for program in programs}
    budget = Budget(options.cpu_ms / 1_000, waiters=1_000)
    rows: dict[str, Row] = collections.defaultdict(Row)

    for dataset, all_cases in catalog.by_dataset().items():
        cases = [case for case in all_cases if selectors(dataset, case).intersection(options.only)]
        if not cases:
            continue
        print(f"measuring {dataset}", file=sys.stderr)
        runner = Runner(dataset, budget)

        for turn in range(options.rounds):
            with contextlib.ExitStack() as stack:
                subjects = [Subject(stack, program, options.work, takes_snapshots=False) for program in rotated(programs, turn)]
                for case in cases:
                    capable = [subject for subject in subjects if supported[subject.program].issuperset(case.commands)]
                    bystanders = [subject for subject in subjects if subject not in capable]
                    rows[catalog.title(case, dataset)].rounds.append(runner.run(case, capable, bystanders))
    return rows


def measure_mix(name: str, programs: list[Program], options: argparse.Namespace) -> Row:
    print(f"measuring {name}", file=sys.stderr)
    count = mix_runner.operation_count(options.mix_seconds)
    mix = MIXES[name](random.Random(0), 1, count) if name in MIXES else None
    row = Row()

    for turn in range(options.rounds):
        samples = {}
        for program in rotated(programs, turn):
            with contextlib.ExitStack() as stack:
                subject = Subject(stack, program, options.work, takes_snapshots=True)
                with subject.running(name):
                    if mix:
                        samples[program.name] = mix_runner.run_mix(subject, mix)
                    else:
                        samples[program.name] = mix_runner.run_bullmq(subject, options.libraries, options.mix_seconds)
        row.rounds.append(samples)
    return row


def compare(programs: list[Program], options: argparse.Namespace) -> None:
    versions = {program.name: program.version for program in programs}
    print(", ".join(f"{name} {version}" for name, version in versions.items()), end="\n\n")

    cases = measure_cases(programs, options)
    if cases:
        report.print_cases(cases, list(versions))

    names = [name for name in MIX_NAMES if name in options.only or "mixes" in options.only]
    mixes = {name: measure_mix(name, programs, options) for name in names}
    if mixes:
        report.print_mixes(mixes, list(versions))

    if options.output:
        summary = {"versions": versions, "processor": processor(), "commands": cases, "mixes": mixes}
        options.output.write_text(json.dumps(summary, default=json_fields) + "\n")


def json_fields(result: Row | Sample) -> object:
    if isinstance(result, Row):
        return result.rounds
    return {name: round(value, 3) for name, value in dataclasses.asdict(result).items() if value is not None}


def parse_options() -> argparse.Namespace:
    known = {name for dataset, cases in catalog.by_dataset().items() for case in cases for name in selectors(dataset, case)}
    groups = ["commands", "mixes", *MIX_NAMES, *sorted(name for name in known if name.startswith("type:"))]
    choices = f"names of commands separated by spaces, or some of: {', '.join(groups)}"

    parser = argparse.ArgumentParser(description=__doc__, epilog=INSTALL, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd")
    parser.add_argument("--peers", type=Path, default="target/peers", help="a directory whose */bin is searched, like PATH")
    parser.add_argument("--libraries", type=Path, default="target/test-libraries", help="as installed by make bench-libraries")
    parser.add_argument("--work", type=Path, default="target/bench-commands", help="a directory on a disk, for the servers' data")
    parser.add_argument("--rounds", type=int, default=3, help="the number of alternating rounds (default: 3)")
    parser.add_argument("--only", nargs="+", type=str.lower, default=["commands", "mixes"], help=choices)
    parser.add_argument("--cpu-ms", type=float, default=40, help="the server CPU time after which a case ends (default: 40)")
    parser.add_argument("--mix-seconds", type=float, default=1, help="the time at a fixed rate; also scales the cost phase")
    parser.add_argument("--kvd-only", action="store_true", help="run without the peers, to profile kvd or to train a build")
    parser.add_argument("--check", action="store_true", help="only check that every data command has a case that works on kvd")
    parser.add_argument("--output", type=Path, help="a file for the results of every round, as JSON")
    options = parser.parse_args()

    if unknown := set(options.only).difference(known, groups):
        parser.error(f"found {', '.join(sorted(unknown))} in --only, expected {choices}")
    if options.rounds < 1 or options.mix_seconds < 0.01:
        parser.error("expected at least 1 for --rounds, and at least 0.01 for --mix-seconds")
    return options


def main() -> None:
    options = parse_options()
    options.work.mkdir(parents=True, exist_ok=True)
    path = (options.bin_dir / "kvd").resolve()
    programs = [Program("kvd", output(path, "--version").split()[-1], path)]
    if options.check:
        check(programs[0], options.work)
        return

    if not options.kvd_only:
        if len(CORES) < 2:
            sys.exit("error: the benchmark needs two cores, one for the server and one for the load")
        directories = [*options.peers.glob("*/bin"), *map(Path, os.get_exec_path())]
        programs += [newest("Valkey", directories), newest("Redis", directories)]

    os.sched_setaffinity(0, CORES[1:] or CORES)
    # The blocked clients exceed the usual soft limit of 1,024 open files.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    # A pause of the garbage collector would count as the server's latency.
    gc.disable()
    compare(programs, options)


if __name__ == "__main__":
    try:
        main()
    except (BenchmarkError, OSError) as error:
        sys.exit(f"error: {error}")
