"""Runs the job libraries. Each has a producer and a worker, which read these environment variables:

- SERVER_URL is the address of the load balancer.
- SENTINELS replaces SERVER_URL in the Sentinel test, for Celery and Sidekiq. It is a list of HOST:PORT, separated by commas.
- HELD_QUEUE, if it is set, names a second queue, to which Celery and Sidekiq push the jobs with odd numbers.
- HASH_TAG is the prefix for all keys. It is set only with partitions.
- PAUSE_SECONDS is how long a job takes, and how long the producer waits between two jobs.
- RECORD is a file to which the process appends job numbers, one on each line. The producer appends a number when the push was
  acknowledged, and a worker when it has run the job. The results therefore do not depend on the store under test.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from harness.checks import Failure, wait_while
from harness.cluster import Mode
from harness.commands import output
from harness.process import Lab, Process
from harness.programs import program

HERE = Path(__file__).parent

# With partitions, all queues have this hash tag, so that every leader change affects every library.
HASH_TAG = "{jobs}"

# A worker holds at most 10 jobs at a time, so it can run this many only if it still takes jobs from the store.
PROGRESS_JOBS = 12


@dataclass(frozen=True)
class Library:
    producer: Sequence[object]
    # In this command, `{name}` stands for the worker's name.
    worker: Sequence[object]
    # How long a job may still take to run once the queue is empty.
    recovery_s: int = 15
    # Prints the jobs that are still in the store, but that the library requeues too late for this test.
    list_reserved: Sequence[object] = ()


def celery() -> Library:
    module = "clients.workers.celery_app"
    python = ["env", "C_FORCE_ROOT=1", program("libraries-python"), "-B", "-m"]
    # The default concurrency is the number of cores. The workers share a host, so each needs its own name.
    worker_flags = ["--concurrency=2", "--hostname={name}@%h"]

    return Library(
        producer=[*python, module, "produce"],
        worker=[*python, "celery", f"--app={module}:app", "worker", *worker_flags],
        list_reserved=[*python, module, "list-reserved"],
    )


def bullmq() -> Library:
    script = [program("node"), HERE / "bullmq_app.mjs"]
    # BullMQ requeues a stalled job after its lock of 30 s has expired, and looks for such jobs every 30 s.
    return Library(producer=[*script, "produce"], worker=[*script, "work"], recovery_s=120)


def sidekiq() -> Library:
    script = HERE / "sidekiq_app.rb"
    return Library(producer=["ruby", script], worker=["sidekiq", "--require", script])


LIBRARIES = {"celery": celery, "bullmq": bullmq, "sidekiq": sidekiq}
LIBRARY_PROGRAMS = {"celery": ["libraries-python"], "bullmq": ["test-packages"], "sidekiq": ["sidekiq"]}


def client_environment(mode: Mode, rate: int) -> dict[str, str]:
    """Returns the environment of the clients, except for the variables that say where the servers are."""
    environment = {"PAUSE_SECONDS": str(1 / rate)}
    if mode is Mode.PARTITIONS:
        environment["HASH_TAG"] = HASH_TAG
    return environment


def with_only(lab: Lab, environment: Mapping[str, str]) -> list[str]:
    """Returns the words to put before a command, so that the user's own variables cannot change a library's settings."""
    variables = {"PATH": os.environ["PATH"], "HOME": str(lab.directory), "LANG": "C.UTF-8", **environment}
    return ["env", "-i", *(f"{name}={value}" for name, value in variables.items())]


class Client(Process):
    """A running producer or worker. It is never restarted."""

    def __init__(self, lab: Lab, name: str, command: Sequence[object], environment: Mapping[str, str]) -> None:
        self.record = lab.directory / f"{name}.jobs"
        self.record.touch()

        words = [str(word).replace("{name}", name) for word in command]
        super().__init__(lab, name, [*with_only(lab, {**environment, "RECORD": str(self.record)}), *words])
        self.start()

    def jobs(self) -> list[int]:
        complete_lines = self.record.read_text().split("\n")[:-1]
        return [int(line) for line in complete_lines]

    def count_failures(self) -> int:
        """Returns how many of a producer's writes were not acknowledged."""
        acknowledged = self.jobs()
        return max(acknowledged) + 1 - len(acknowledged)

    def wait_for_jobs(self, count: int) -> None:
        """Waits until this process has handled `count` jobs in total. The timeout applies to each job."""

        def find_stall() -> str | None:
            self.expect_running()
            return None if len(self.jobs()) > handled else f"{self.name} has handled no further job. {self.log_tail()}"

        while (handled := len(self.jobs())) < count:
            wait_while(find_stall)


class Application:
    """The producer and the workers of one library."""

    def __init__(self, lab: Lab, name: str, environment: Mapping[str, str], worker_count: int) -> None:
        self.lab = lab
        self.name = name
        self.library = LIBRARIES[name]()
        self.environment = environment

        self.workers = [Client(lab, f"{name}-worker-{index}", self.library.worker, environment) for index in range(worker_count)]
        self.producer = Client(lab, f"{name}-producer", self.library.producer, environment)

    def executed_jobs(self) -> list[int]:
        return [number for worker in self.workers for number in worker.jobs()]

    def missing_jobs(self) -> list[int]:
        """Returns the acknowledged jobs that no worker has run."""
        return sorted(set(self.producer.jobs()) - set(self.executed_jobs()))

    def reserved_jobs(self) -> set[int]:
        if not self.library.list_reserved:
            return set()
        return {int(line) for line in output(*with_only(self.lab, self.environment), *self.library.list_reserved).split()}

    def wait_for_remaining_jobs(self) -> None:
        wait_while_shrinking(self.missing_jobs, self.library.recovery_s)

    def print_results(self) -> None:
        executed = self.executed_jobs()
        repeats = len(executed) - len(set(executed))

        missing = set(self.missing_jobs())
        lost = missing - self.reserved_jobs()
        print(
            f"  {self.name}: {len(self.producer.jobs())} jobs acknowledged, {len(lost)} lost, "
            f"{len(missing - lost)} still reserved, {repeats} repeated, {self.producer.count_failures()} pushes failed"
        )


def wait_for_progress(applications: Sequence[Application], other_clients: Sequence[Client] = ()) -> None:
    """Waits until every producer and worker has handled further jobs. This also detects a worker that hangs."""
    clients = [client for application in applications for client in [application.producer, *application.workers]]
    targets = {client: len(client.jobs()) + PROGRESS_JOBS for client in [*other_clients, *clients]}

    for client, count in targets.items():
        client.wait_for_jobs(count)


def wait_while_shrinking(find_missing: Callable[[], list[int]], timeout_s: float) -> None:
    """Waits until no job is missing, or until none has run for `timeout_s`. The caller decides whether jobs may stay missing."""
    while missing := find_missing():
        try:
            wait_while(lambda: "no job has run" if find_missing() == missing else None, timeout_s)
        except Failure:
            return


def log(event: str) -> None:
    """Prints an event with its time, which relates it to the logs of the servers and the clients."""
    print(f"  {datetime.now(UTC):%H:%M:%S} {event}", flush=True)
