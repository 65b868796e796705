"""Measures one run of a job, with or without probes."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field

from .job import Job, Run
from .probe import READ_KEYS, Delays, Probe
from .store import WORKERS, Store

CLIENT_NICENESS = 5

# After a job, the probes continue while the server frees memory or takes a snapshot. They alone need less than this share.
PROBED_CORE_SHARE = 0.3
AFTERMATH_MAX_S = 2
# Deferred freeing does not start at once, so the server can look idle before it.
AFTERMATH_MIN_S = 0.1

# This period includes the next sync of the journal, and the timers that start deferred freeing.
DEFERRED_WORK_S = 1.2


@dataclass(frozen=True)
class Sample:
    job_s: float
    cpu_s: float
    with_job: Delays = field(default_factory=Delays)
    without_job: Delays = field(default_factory=Delays)


def measure_delays(job: Job, store: Store, probe: Probe) -> Sample:
    """The CPU time includes the probes. Their share cannot be subtracted, because a stalled server serves fewer of them."""
    with ExitStack() as cleanup:
        run = job.prepare(store, cleanup)
        store.entry.call("MSET", *(word for key in READ_KEYS for word in (key, "v")))
        store.settle()

        probe.start(store.entry, WORKERS)
        try:
            started_at = time.monotonic()
            cpu_before_s = store.cpu_seconds()
            job_s = send_at_low_priority(run)
            # Closing the job's connection can be expensive too, for example after WATCH or SUBSCRIBE.
            cleanup.close()
            time.sleep(AFTERMATH_MIN_S)
            store.wait_until_idle(PROBED_CORE_SHARE, AFTERMATH_MAX_S)
            cpu_s = store.cpu_seconds() - cpu_before_s
            period_s = time.monotonic() - started_at
        finally:
            with_job = probe.stop()

    run.check()
    store.settle()

    probe.start(store.entry, WORKERS)
    time.sleep(period_s)
    return Sample(job_s, cpu_s, with_job, probe.stop())


def measure_cpu(job: Job, store: Store) -> Sample:
    """The CPU time includes deferred work. The CPU time of an equally long idle period is subtracted."""
    with ExitStack() as cleanup:
        run = job.prepare(store, cleanup)
        # Otherwise the journal of earlier jobs could trigger a snapshot or a rewrite during this job.
        store.settle()
        store.entry.call("BGREWRITEAOF" if store.entry.peer else "SAVE")
        time.sleep(DEFERRED_WORK_S)
        store.settle()

        started_at = time.monotonic()
        cpu_before_s = store.cpu_seconds()
        job_s = send_at_low_priority(run)
        time.sleep(DEFERRED_WORK_S)
        store.settle()
        cpu_s = store.cpu_seconds() - cpu_before_s

    baseline_cpu_s = cpu_seconds_during(store, time.monotonic() - started_at)
    run.check()
    return Sample(job_s, max(0, cpu_s - baseline_cpu_s))


def cpu_seconds_during(store: Store, period_s: float) -> float:
    before_s = store.cpu_seconds()
    time.sleep(period_s)
    return store.cpu_seconds() - before_s


def send_at_low_priority(run: Run) -> float:
    """Returns the job's time. On Linux, niceness applies to one thread, so servers that start later do not inherit it."""

    def send() -> float:
        os.nice(CLIENT_NICENESS)
        started_at = time.monotonic()
        run.send()
        return time.monotonic() - started_at

    with ThreadPoolExecutor(max_workers=1) as executor:
        return executor.submit(send).result()
