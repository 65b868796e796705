"""Parses the command line, and runs the selected tests."""

import argparse
import signal
import sys
from pathlib import Path

from harness.cluster import Mode

from .endurance import run_side_by_side
from .endurance.plan import DEFAULT_SEED, LONG, SHORT
from .options import Options
from .scenarios import SCENARIOS


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="soak", description="Test kvd's bounds on memory and disk. Run it with `make soak`.")
    parser.add_argument("--bin-dir", type=Path, required=True, help="Set the directory of kvd and kvcli")
    parser.add_argument("--work", type=Path, required=True, help="Set the directory for disks, logs and results")
    parser.add_argument("--file-system", choices=["ext4", "tmpfs"], required=True, help="Set the type of the nodes' disks")
    parser.add_argument("--seed", type=int, default=DEFAULT_SEED, help="Set the seed of the long run")
    parser.add_argument("--no-kill", action="store_true", help="Keep a node running above its memory bound, to measure its peak")
    parser.add_argument("only", nargs="*", help="Run only the tests whose names start with one of these prefixes")
    return parser.parse_args()


def select(prefixes: list[str]) -> set[str]:
    scenarios = [scenario.name for scenario in SCENARIOS]
    groups = {f"scenarios-{mode}": [name for name in scenarios if name.endswith(mode)] for mode in Mode}
    groups["scenarios"] = scenarios
    names = scenarios + LONG.names() + SHORT.names()
    selected: set[str] = set()

    for prefix in prefixes or ["scenarios", LONG.name]:
        matches = groups.get(prefix) or [name for name in names if name.startswith(prefix)]
        if not matches:
            sys.exit(f"error: expected the start of a test's name, found `{prefix}`. The tests are:\n" + "\n".join(names))
        selected.update(matches)

    return selected


def main() -> None:
    arguments = parse_arguments()
    selected = select(arguments.only)
    options = Options(
        bin_dir=arguments.bin_dir.resolve(),
        work=arguments.work.resolve(),
        file_system=arguments.file_system,
        seed=arguments.seed,
        kill=not arguments.no_kill,
    )

    # SIGTERM must unwind the stack as Ctrl-C does, so that no server is left running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    print(f"Testing {options.bin_dir} on {options.file_system}\n")
    reports = [scenario.run(options) for scenario in SCENARIOS if scenario.name in selected]
    for length in (SHORT, LONG):
        reports += run_side_by_side(options, length, selected)

    failed = [report.name for report in reports if not report.passed]
    print(f"{len(reports) - len(failed)} of {len(reports)} tests passed; the logs are in {options.work / 'runs'}")
    if failed:
        sys.exit(f"error: these tests failed: {' '.join(failed)}")


if __name__ == "__main__":
    main()
