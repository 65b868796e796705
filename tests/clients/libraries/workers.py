"""Runs busy Celery, BullMQ and Sidekiq workers through leader changes, with and without partitions.

No worker may exit or stop taking jobs. Planned changes must also lose no acknowledged job.
"""

import argparse
import itertools
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import install
from workers_libraries import LIBRARIES

MODES = ["plain", "partitions"]
CHANGES = ["planned", "kill"]

# A scenario has its own loopback interface, so it can use fixed ports. All its processes end with its PID namespace.
ISOLATION = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc"]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=Path, required=True, help="directory that contains kvd and kvcli")
    parser.add_argument("--work", type=Path, required=True, help="directory for libraries and logs")
    parser.add_argument("--mode", action="append", choices=MODES, help="kind of cluster; default: both")
    parser.add_argument("--change", action="append", choices=CHANGES, help="kind of leader change; default: both")
    parser.add_argument("--library", action="append", choices=LIBRARIES, help="library to run; default: all, side by side")
    parser.add_argument("--count", type=int, default=20, help="number of leader changes in each scenario; default: 20")
    parser.add_argument("--rate", type=int, default=50, help="maximum jobs per second of each producer; default: 50")
    options = parser.parse_args()

    if options.count < 1 or options.rate < 1:
        parser.error(f"expected a positive --count and --rate, found {options.count} and {options.rate}")
    check_programs(parser, options.bin_dir)
    return options


def check_programs(parser: argparse.ArgumentParser, bin_dir: Path) -> None:
    for program in ("kvd", "kvcli"):
        if not (bin_dir / program).exists():
            parser.error(f"{bin_dir / program} is missing: build it, or give another --bin-dir")


def check_namespaces() -> None:
    if subprocess.run([*ISOLATION, "true"], check=False).returncode != 0:
        sys.exit("error: this test needs network and PID namespaces: allow user namespaces, or run it as root")


def run_isolated(directory: Path, command: Sequence[str | Path]) -> bool:
    """Empties a directory, runs a command there in new namespaces, and returns whether the command succeeded."""
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)

    # No other environment variables are inherited, because they could change the settings of kvd or a library.
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "LANG": "C.UTF-8", "KVD_CONFIG": os.devnull}
    return subprocess.run([*ISOLATION, *command], cwd=directory, env=environment, check=False).returncode == 0


def run_scenario(options: argparse.Namespace, mode: str, change: str, libraries: list[str]) -> bool:
    """Runs one scenario in new namespaces, and returns whether it passed."""
    work = options.work.resolve()
    directory = work / "workers" / f"{mode}-{change}"
    script = [sys.executable, "-B", "-u", str(install.HERE / "workers_scenario.py")]
    arguments = [options.bin_dir.resolve(), work, mode, change, str(options.count), str(options.rate), *libraries]

    print(f"{mode}, {change}: {options.count} leader changes; the logs are in {directory}", flush=True)
    return run_isolated(directory, [*script, *arguments])


def main() -> None:
    options = parse_options()
    check_namespaces()

    # The scenarios have no network, so everything is installed first.
    install.debian("haproxy", "haproxy", "-v")
    libraries = list(dict.fromkeys(options.library or LIBRARIES))
    for name in libraries:
        print(f"{name} {LIBRARIES[name](options.work.resolve()).version}", flush=True)

    failed = []
    for mode, change in itertools.product(options.mode or MODES, options.change or CHANGES):
        if not run_scenario(options, mode, change, libraries):
            failed.append(f"{mode}-{change}")

    if failed:
        sys.exit(f"error: these scenarios failed: {', '.join(failed)}")
    print("all scenarios passed")


if __name__ == "__main__":
    main()
