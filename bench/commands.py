"""Compares every data command and five application mixes with the newest Valkey and Redis.

docs/benchmarks.md describes the method. The cases are in workloads/catalog.py, and the mixes in workloads/mixes.py.
The steps in workloads/steps.py compare kvd with Valkey on both sides of kvd's thresholds.
A data command without a case fails the run, and so does an error reply.
"""

import argparse
import collections
import gc
import os
import random
import sys
from contextlib import AbstractContextManager
from pathlib import Path

import driver
from driver import CORES, Program
from workloads import catalog, mix_runner, report, step_runner
from workloads.case import Case
from workloads.case_runner import Budget, Runner
from workloads.datasets import Dataset, Shape
from workloads.mixes import MIX_NAMES, MIXES
from workloads.phases import BUSY, WARM_UP, Phase, measure_round
from workloads.report import Row
from workloads.step_runner import Step
from workloads.steps import SCRIPT_STEPS, STEPS
from workloads.subject import Sample, Subject

from harness.checks import Failure
from harness.commands import TARGET_DIR
from harness.process import Lab, temporary_lab

# The phases at a fixed rate, each of which lasts a second.
PACED_OPERATIONS = [Phase(rate, rate) for rate in (1_000, 5_000, 20_000)]
PACED_JOBS = Phase(250, rate=250)
BUSY_JOBS = Phase(1_500)


def selectors(dataset: Dataset, case: Case) -> set[str]:
    """Returns the values of --only that select a case."""
    kind = dataset.kind.lower().replace(" ", "-")
    return {"commands", f"type:{kind}", *(command.split()[0].lower() for command in case.commands)}


def step_selectors(step: Step) -> set[str]:
    return {"steps", f"step:{step.name}", "step:scripts" if step in SCRIPT_STEPS else "step:data"}


def new_lab(options: argparse.Namespace) -> AbstractContextManager[Lab]:
    return temporary_lab(options.bin_dir, options.work)


def supported_commands(program: Program, options: argparse.Namespace) -> set[str]:
    """Returns the commands of a server. Fails if a data command of kvd has no case."""
    with new_lab(options) as lab:
        flags = Subject(lab, program, takes_snapshots=False).command_flags()

    if program.is_kvd and (missing := catalog.uncovered(flags)):
        raise Failure(f"found no case for {', '.join(missing)}; add one to bench/workloads/catalog.py")
    return set(flags)


def check(kvd: Program, options: argparse.Namespace) -> None:
    """Runs every case, and every mix except BullMQ, on little data. Runs every step at its smallest size."""
    supported_commands(kvd, options)
    budget = Budget(cpu_seconds=0, waiters=4, maintenance_seconds=0)

    with new_lab(options) as lab:
        subject = Subject(lab, kvd, takes_snapshots=False)
        for kind, shapes, cases in catalog.GROUPS:
            shape = Shape(min(shapes[0].keys, 4), min(shapes[0].size, 64))
            runner = Runner(Dataset(kind, shape), budget)
            for case in cases:
                runner.run(case, [subject])

    with new_lab(options) as lab:
        subject = Subject(lab, kvd, takes_snapshots=False, connections=2)
        for step in STEPS:
            subject.call("FLUSHALL", "SYNC")
            with subject.running(step.row_title(step.sizes[0])):
                load = step_runner.Load(step.work(step.sizes[0]), subject)
                # The second request of a connection can depend on the first.
                load.send_wave()
                load.send_wave()

    for name, build in MIXES.items():
        with new_lab(options) as lab:
            subject = Subject(lab, kvd, takes_snapshots=True)
            with subject.running(name):
                mix_runner.check(subject, build(random.Random(0), 0.1, 300))
    print("Every data command has a benchmark case, and all cases work.")


def measure_cases(programs: list[Program], options: argparse.Namespace) -> dict[str, Row]:
    supported = {program: supported_commands(program, options) for program in programs}
    budget = Budget(options.cpu_ms / 1_000, waiters=1_000)
    rows: dict[str, Row] = collections.defaultdict(Row)

    for dataset, all_cases in catalog.by_dataset().items():
        cases = [case for case in all_cases if selectors(dataset, case).intersection(options.only)]
        if not cases:
            continue
        print(f"measuring {dataset}", file=sys.stderr)
        runner = Runner(dataset, budget)

        for order in driver.rotations(options.rounds, programs):
            with new_lab(options) as lab:
                subjects = [Subject(lab, program, takes_snapshots=False) for program in order]
                for case in cases:
                    capable = [subject for subject in subjects if supported[subject.program].issuperset(case.commands)]
                    bystanders = [subject for subject in subjects if subject not in capable]
                    rows[catalog.title(case, dataset)].rounds.append(runner.run(case, capable, bystanders))
    return rows


def measure_mix(name: str, programs: list[Program], options: argparse.Namespace) -> dict[str, Row]:
    """Returns the rows of a mix: busy on one core, at each fixed rate, and busy on all cores."""
    warm_up = WARM_UP.scaled(min(options.mix_seconds, 1))
    busy = BUSY.scaled(options.mix_seconds)
    phases = [busy, *(phase.scaled(options.mix_seconds) for phase in PACED_OPERATIONS)]
    titles = [report.mix_title(name, phase.rate) for phase in phases]
    rows: dict[str, Row] = collections.defaultdict(Row)

    with mix_runner.new_replay(name, [warm_up, *phases]) as replay:
        for order in driver.rotations(options.rounds, programs):
            sides = {program.name: replay.side(program, options) for program in order}
            for title, samples in zip(titles, measure_round(sides, warm_up, phases), strict=True):
                rows[title].rounds.append(samples)

    # The client shares the cores with the server.
    with mix_runner.new_replay(name, [warm_up, busy]) as replay, driver.pinned(CORES):
        for order in driver.rotations(options.rounds, programs):
            sides = {program.name: replay.side(program, options, CORES) for program in order}
            rows[f"{name}, all cores"].rounds += measure_round(sides, warm_up, [busy])
    return rows


def measure_bullmq(programs: list[Program], options: argparse.Namespace) -> dict[str, Row]:
    """Measures one server after the other, because a worker reconnects if its server is suspended for long."""
    phases = [phase.scaled(options.mix_seconds) for phase in (BUSY_JOBS, PACED_JOBS)]
    rows = {report.mix_title("bullmq", phase.rate): Row([{} for _ in range(options.rounds)]) for phase in phases}

    for number, order in enumerate(driver.rotations(options.rounds, programs)):
        for program in order:
            results = measure_round({program.name: mix_runner.bullmq_side(program, options)}, mix_runner.BULLMQ_WARM_UP, phases)
            for row, samples in zip(rows.values(), results, strict=True):
                row.rounds[number] |= samples
    return rows


def measure_step(step: Step, size: int, programs: list[Program], options: argparse.Namespace) -> Row:
    """Gives each measurement a new server, which has no compiled code or garbage from other sizes."""
    work = step.work(size)

    def measure(program: Program) -> Sample:
        with new_lab(options) as lab:
            subject = Subject(lab, program, takes_snapshots=False, connections=step_runner.CONNECTIONS)
            with subject.running(step.row_title(size)):
                return step_runner.Load(work, subject).measure(options.cpu_ms / 1_000)

    return Row([{program.name: measure(program) for program in order} for order in driver.rotations(options.rounds, programs)])


def compare_cases(programs: list[Program], options: argparse.Namespace) -> None:
    if rows := measure_cases(programs, options):
        part = driver.new_part(programs, options.rounds, report.to_json(rows))
        driver.save_part(options.output, "commands", part)
        print(report.commands_report(part), flush=True)


def compare_mixes(programs: list[Program], options: argparse.Namespace) -> None:
    rows: dict[str, Row] = {}
    for name in MIX_NAMES:
        if name in options.only or "mixes" in options.only:
            print(f"measuring {name}", file=sys.stderr)
            rows |= measure_mix(name, programs, options) if name in MIXES else measure_bullmq(programs, options)

    if rows:
        part = driver.new_part(programs, options.rounds, report.to_json(rows))
        driver.save_part(options.output, "mixes", part)
        print(report.mixes_report(part), end="")


def compare_steps(programs: list[Program], options: argparse.Namespace) -> None:
    rows: dict[str, Row] = {}
    for step in STEPS:
        if step_selectors(step).intersection(options.only):
            print(f"measuring step:{step.name}", file=sys.stderr)
            rows |= {step.row_title(size): measure_step(step, size, programs, options) for size in step.sizes}

    if rows:
        part = driver.new_part(programs, options.rounds, report.to_json(rows))
        driver.save_part(options.output, "steps", part)
        print(f"{driver.setup_line(part)}\n{step_runner.table(STEPS, part)}", flush=True)


def parse_options() -> argparse.Namespace:
    known = {name for dataset, cases in catalog.by_dataset().items() for case in cases for name in selectors(dataset, case)}
    groups = ["commands", "mixes", *MIX_NAMES, *sorted(name for name in known if name.startswith("type:"))]
    groups += sorted({name for step in STEPS for name in step_selectors(step)})
    choices = f"names of commands separated by spaces, or some of: {', '.join(groups)}"

    parser = driver.new_parser(__doc__, rounds=3, has_peers=True, has_output=True)
    driver.add_kvd_bench_option(parser)
    add = parser.add_argument
    add("--only", nargs="+", type=str.lower, default=["commands", "steps", "mixes"], help=f"Select {choices}")
    add("--work", type=Path, default=TARGET_DIR / "bench-commands", help="Set a directory on a disk for the servers' data")
    add("--cpu-ms", type=float, default=40, help="Set the server CPU time after which a case ends (default: 40)")
    add("--mix-seconds", type=float, default=1, help="Set the time at each fixed rate; it also scales the busy phases")
    add("--kvd-only", action="store_true", help="Run without the peers, to profile kvd")
    add("--check", action="store_true", help="Only check that every data command has a case that works on kvd")
    options = parser.parse_args()

    if unknown := set(options.only).difference(known, groups):
        parser.error(f"found {', '.join(sorted(unknown))} in --only, expected {choices}")
    if options.mix_seconds < 0.01:
        parser.error(f"expected at least 0.01 for --mix-seconds, found {options.mix_seconds}")
    return options


def main() -> None:
    options = parse_options()
    options.work.mkdir(parents=True, exist_ok=True)
    kvd = driver.find_kvd(options.bin_dir)
    if options.check:
        check(kvd, options)
        return

    peers = []
    if not options.kvd_only:
        driver.expect_two_cores()
        peers = driver.find_peers(options.peers)

    os.sched_setaffinity(0, CORES[1:] or CORES)
    # The blocked clients exceed the usual soft limit of 1,024 open files.
    driver.raise_file_limit()
    # A pause of the garbage collector would leave the server idle in the middle of a case.
    gc.disable()

    compare_cases([kvd, *peers], options)
    compare_steps([kvd, *(peer for peer in peers if peer.name == "Valkey")], options)
    compare_mixes([kvd, *peers], options)


if __name__ == "__main__":
    driver.run(main)
