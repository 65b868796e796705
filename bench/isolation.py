"""Measures how long small requests wait while another client runs a heavy job, in kvd and in Valkey.

A probe process sends a GET over RESP, a GET over REST and a SET to each worker every 2 ms. The tables show the longest response
time of each kind, from the start of the job until the server is idle again. "idle GET" is the longest GET in an equally long
period without the job. "CPU" is the CPU time of all nodes, including that for the probes. No process is pinned to a core.

--only takes the names of jobs, patterns such as 'string-*' or 'memory/z*', and these groups:
  named    the groups `probed` and `cpu`
  probed   the jobs of stalls/catalog.py that run beside the probes
  cpu      commits of 100,000 keys, without probes
  memory   the large cases of tests/memory; 'memory/*' selects all of its cases

The exit status is 1 if a job or a probe fails.
"""

import argparse
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from functools import partial

import driver
from stalls import report
from stalls.catalog import CPU_JOBS, PROBED_JOBS
from stalls.job import Job, Unsupported
from stalls.measure import Sample, measure_cpu, measure_delays
from stalls.memory_jobs import LARGE_MEMORY_JOBS, MEMORY_JOBS
from stalls.probe import Probe
from stalls.settings import SETTINGS
from stalls.store import Store

from harness.checks import Failure, expect
from harness.commands import TARGET_DIR
from harness.process import Lab, temporary_lab

JOBS = [*CPU_JOBS, *PROBED_JOBS, *MEMORY_JOBS]
GROUPS: dict[str, Sequence[Job]] = {
    "named": [*CPU_JOBS, *PROBED_JOBS],
    "probed": PROBED_JOBS,
    "cpu": CPU_JOBS,
    "memory": LARGE_MEMORY_JOBS,
}


class Comparison:
    """Runs jobs in one setting. All jobs and rounds share the servers."""

    def __init__(self, lab: Lab, setting_name: str, options: argparse.Namespace) -> None:
        self.problems: list[str] = []
        self._rounds: int = options.rounds
        self._setting = SETTINGS[setting_name]
        self._probe = Probe(lab.cleanup)

        programs = [driver.find_kvd(lab.bin_dir)]
        self._stores = [Store(lab, self._setting)]
        if not options.kvd_only and not self._setting.syncs_always:
            valkey = driver.find_peer("Valkey", options.peers)
            programs.append(valkey)
            self._stores.append(Store(lab, self._setting, valkey.path))

        print(f"## {setting_name}\n\n{self._setting.description}. Times are medians, in ms.")
        driver.print_setup(programs, self._rounds)

    def print_tables(self, jobs: list[Job]) -> None:
        if cpu_jobs := [job for job in jobs if job in CPU_JOBS]:
            driver.print_header("Job", *report.CPU_TITLES)
            for job in cpu_jobs:
                label, kvd, valkey = self._run_rounds(job, measure_cpu)
                driver.print_row(label, *report.cpu_cells(kvd, valkey))
            print()

        if probed_jobs := [job for job in jobs if job not in CPU_JOBS]:
            driver.print_header("Job", *report.DELAY_TITLES)
            for job in probed_jobs:
                label, kvd, valkey = self._run_rounds(job, partial(measure_delays, probe=self._probe))
                driver.print_row(label, *report.delay_cells(kvd, valkey))
            print()

    def _run_rounds(self, job: Job, measure: Callable[[Job, Store], Sample]) -> tuple[str, list[Sample], list[Sample]]:
        """Returns the label of the job's row, and the samples of kvd and Valkey. A failed job does not stop the benchmark."""
        samples: dict[str, list[Sample]] = {"kvd": [], "Valkey": []}
        errors: dict[str, str] = {}

        for store in driver.turns(self._rounds, self._stores):
            try:
                sample = measure(job, store)
            except Unsupported:
                continue
            except Failure as failure:
                store.entry.expect_running()
                store.loaded = None
                errors[store.name] = str(failure)
                continue

            samples[store.name].append(sample)
            if probe_errors := sample.with_job.errors | sample.without_job.errors:
                errors[store.name] = min(probe_errors)

        self.problems += [f"{job.name} on {name}: {error}" for name, error in errors.items()]
        label = f"{job.name} (FAILED on {' and '.join(errors)})" if errors else job.name
        return label, samples["kvd"], samples["Valkey"]


def select_jobs(patterns: Sequence[str]) -> list[Job]:
    names: set[str] = set()
    for pattern in patterns:
        matches = GROUPS.get(pattern) or [job for job in JOBS if fnmatchcase(job.name, pattern)]
        expect(matches, f"expected a job or a group of jobs, found `{pattern}`; --list shows the jobs")
        names.update(job.name for job in matches)
    return [job for job in JOBS if job.name in names]


def parse_options() -> argparse.Namespace:
    parser = driver.new_parser(__doc__, rounds=3, has_peers=True)
    add = parser.add_argument
    add("--only", nargs="+", metavar="JOB", help="Select the jobs (default: those of each setting)")
    add("--mode", nargs="+", choices=list(SETTINGS), help="Select the settings (default: all, or standalone with --only)")
    add("--kvd-only", action="store_true", help="Leave out Valkey")
    add("--list", action="store_true", help="List the jobs")
    add("--work", type=driver.absolute_path, default=TARGET_DIR, help="Set a directory on a disk for the servers' data")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    if options.list:
        print(*(job.name for job in select_jobs(options.only or ["*"])), sep="\n")
        return

    problems = []
    for name in options.mode or (["standalone"] if options.only else SETTINGS):
        jobs = select_jobs(options.only or SETTINGS[name].jobs.split())
        with temporary_lab(options.bin_dir, options.work) as lab:
            comparison = Comparison(lab, name, options)
            comparison.print_tables(jobs)
            problems += [f"{name}: {problem}" for problem in comparison.problems]

    expect(not problems, "\n  ".join(["these jobs failed:", *problems]))


if __name__ == "__main__":
    driver.run(main)
