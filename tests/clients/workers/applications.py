"""Installs the job libraries of workers.py, and describes how to run them.

Each library has a producer and a worker, which read these environment variables:

- SERVER_URL is the address of the load balancer.
- SENTINELS replaces SERVER_URL in sentinel.py, for Celery and Sidekiq. It is a list of HOST:PORT, separated by commas.
- HELD_QUEUE, if it is set, names a second queue, to which Celery and Sidekiq push the jobs with odd numbers.
- HASH_TAG is the prefix for all keys. It is set only with partitions.
- PAUSE_SECONDS is how long a job takes, and how long the producer waits between two jobs.
- RECORD is a file to which the process appends job numbers, one on each line. The producer appends a number when the push was
  acknowledged, and a worker when it has run the job. The results therefore do not depend on the store under test.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import install
from install import HERE


@dataclass(frozen=True)
class Library:
    version: str
    producer: list[str | Path]
    worker: list[str | Path]
    environment: dict[str, str] = field(default_factory=dict)
    # How long a job may still take to run once the queue is empty.
    recovery_seconds: int = 15
    # Prints the jobs that are still in the store, but that the library requeues too late for this test.
    list_reserved: list[str | Path] | None = None


def celery(work: Path) -> Library:
    python = install.python(work)
    # The default concurrency is the number of cores. The workers share a host, so each needs its own name.
    worker_flags = ["--concurrency=2", "--hostname={name}@%h"]

    return Library(
        version=install.python_version("celery"),
        producer=[python, "-m", "workers_celery", "produce"],
        worker=[python, "-m", "celery", "--app=workers_celery", "worker", *worker_flags],
        environment={"PYTHONPATH": str(HERE), "PYTHONPYCACHEPREFIX": str(work / "bytecode"), "C_FORCE_ROOT": "1"},
        list_reserved=[python, "-m", "workers_celery", "list-reserved"],
    )


def bullmq(work: Path) -> Library:
    script = install.node(work) / "workers_bullmq.mjs"

    return Library(
        version=install.node_version("bullmq"),
        producer=["node", script, "produce"],
        worker=["node", script, "work"],
        # BullMQ requeues a stalled job after its lock of 30 s has expired, and looks for such jobs every 30 s.
        recovery_seconds=120,
    )


def sidekiq(_work: Path) -> Library:
    install.debian("ruby-sidekiq ruby-redis-namespace", "ruby", "-rsidekiq", "-rredis-namespace", "-e", "")
    script = HERE / "workers_sidekiq.rb"

    return Library(
        version=install.output("ruby", "-rsidekiq", "-e", "print Sidekiq::VERSION"),
        producer=["ruby", script],
        worker=["sidekiq", "--require", script],
    )


LIBRARIES: dict[str, Callable[[Path], Library]] = {"celery": celery, "bullmq": bullmq, "sidekiq": sidekiq}
