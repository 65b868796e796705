"""Runs clients that are configured for Sentinel against three nodes whose leader fails, with and without partitions.

Every client must work again while the fault persists, and no acknowledged write may be missing at the end. The faults are:

  split    the leader loses its connection to the other nodes, but the clients still reach it
  kill     SIGKILL
  stop     SIGSTOP
  isolate  the leader loses its connection to the other nodes and to the clients
"""

import argparse
import os
import sys
from pathlib import Path

import install
from sentinel_writers import WRITERS, writer
from workers import MODES, check_namespaces, check_programs, run_isolated
from workers_libraries import LIBRARIES

# The first leader is also the first Sentinel that the clients ask, so `split` makes them deal with a Sentinel without a leader.
FAULTS = ["split", "kill", "stop", "isolate"]
JOB_LIBRARIES = ["sidekiq", "celery"]
ALL_LIBRARIES = [*WRITERS, *JOB_LIBRARIES]

JEDIS_ADVICE = "set JEDIS_CLASSPATH to the JAR files of Jedis and its dependencies, separated by colons"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, required=True, help="directory that contains kvd and kvcli")
    parser.add_argument("--work", type=Path, required=True, help="directory for libraries and logs")
    parser.add_argument("--mode", action="append", choices=MODES, help="kind of cluster; default: both")
    parser.add_argument("--fault", action="append", choices=FAULTS, help="fault to inject; default: all, one after another")
    parser.add_argument("--library", action="append", choices=ALL_LIBRARIES, help="library to run; default: all, side by side")
    parser.add_argument("--count", type=int, default=1, help="number of times to inject each fault; default: 1")
    parser.add_argument("--jedis-class-path", default="", help="Java class path with Jedis; default: do not test Jedis")
    options = parser.parse_args()

    if options.count < 1:
        parser.error(f"expected a positive --count, found {options.count}")
    if "jedis" in (options.library or []) and not options.jedis_class_path:
        parser.error(f"Jedis is missing: {JEDIS_ADVICE}")
    check_programs(parser, options.bin_dir)
    return options


def run_scenario(options: argparse.Namespace, mode: str, libraries: list[str]) -> bool:
    """Runs one scenario in new namespaces, and returns whether it passed."""
    arguments = [f"--bin-dir={options.bin_dir}", f"--work={options.work}", f"--jedis-class-path={options.jedis_class_path}"]
    arguments += [f"--mode={mode}", f"--count={options.count}"]
    arguments += [f"--fault={fault}" for fault in options.fault or FAULTS]
    arguments += [f"--library={library}" for library in libraries]

    directory = options.work / "sentinel" / mode
    print(f"{mode}: the logs are in {directory}", flush=True)
    return run_isolated(directory, [sys.executable, "-B", "-u", install.HERE / "sentinel_scenario.py", *arguments])


def main() -> None:
    options = parse_options()
    check_namespaces()

    # The scenarios run in other directories.
    options.bin_dir = options.bin_dir.resolve()
    options.work = options.work.resolve()
    class_path = [os.path.abspath(entry) for entry in options.jedis_class_path.split(os.pathsep) if entry]
    options.jedis_class_path = os.pathsep.join(class_path)

    libraries = list(dict.fromkeys(options.library or ALL_LIBRARIES))
    skips_jedis = "jedis" in libraries and not options.jedis_class_path
    if skips_jedis:
        libraries.remove("jedis")

    # The scenarios have no network, so everything is installed first.
    install.debian("redis-tools", "redis-cli", "--version")
    for name in libraries:
        library = LIBRARIES[name](options.work) if name in JOB_LIBRARIES else writer(name, options.work, options.jedis_class_path)
        print(f"{name} {library.version}", flush=True)

    failed = [mode for mode in options.mode or MODES if not run_scenario(options, mode, libraries)]

    if skips_jedis:
        print(f"!! NOT TESTED HERE: Jedis. To test it, {JEDIS_ADVICE}", file=sys.stderr)
    if failed:
        sys.exit(f"error: these scenarios failed: {', '.join(failed)}")
    print("all scenarios passed")


if __name__ == "__main__":
    main()
