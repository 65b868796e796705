"""Sends the requests of the cases, and measures the CPU time and journal growth that they cause."""

import contextlib
import itertools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from harness.checks import Failure, wait_until
from harness.resp import ERROR, ERROR_OR_EMPTY, Connection, encode
from harness.usage import thread_cpu_seconds

from .case import Case, Effect
from .datasets import Dataset, Shape, expand
from .scripts import LIBRARY, SCRIPTS
from .store import CONNECTIONS, POLL_INTERVAL_S
from .subject import MAINTENANCE_SECONDS, Sample, Subject

SUBSCRIBERS = 4
# Slow commands use fewer connections, so that one pipeline on each connection takes about this much CPU time in total.
WAVE_SECONDS = 0.003
# Parsing a reply is faster than counting its lines if its strings have at least this size.
LONG_STRING_BYTES = 4_096


@dataclass(frozen=True)
class Budget:
    # A case ends when it has used this much CPU time, or when its data allows no further request.
    cpu_seconds: float
    waiters: int
    maintenance_seconds: float = MAINTENANCE_SECONDS


class Load:
    """The requests of one case."""

    def __init__(self, case: Case, dataset: Dataset, budget: Budget) -> None:
        self.case = case
        self.shape = dataset.shape
        self.budget = budget
        self.replies_per_request = len(case.commands)

        has_long_replies = (
            dataset.kind == "string"
            and self.shape.size >= LONG_STRING_BYTES
            and case.commands[0] in ("GET", "GETDEL", "GETEX", "GETSET", "MGET")
        )
        # A payload of DUMP can contain line breaks, so counting lines would not find its end.
        self.parses_replies = has_long_replies or case.commands[0] == "DUMP"

    def pipelines(self) -> Iterator[tuple[int, bytes]]:
        """Returns the number of requests in each pipeline, and their bytes."""
        count = self.budget.waiters if self.case.serves else self.case.requests_max(self.shape)
        requests = expand(self.case.template, self.shape, count)
        while pipeline := list(itertools.islice(requests, self.case.depth)):
            yield len(pipeline), b"".join(pipeline)

    def prepare(self, stack: contextlib.ExitStack, subject: Subject) -> Callable[[], int]:
        """Connects any further clients. Returns a function that sends the load and returns the number of requests."""
        if self.case.blocks or self.case.serves:
            waiters = [subject.add_client(stack) for _ in range(self.budget.waiters)]
            if self.case.blocks:
                return lambda: self.block(subject, waiters, self.case.template)
            self.block(subject, waiters, self.case.serves)
            return lambda: self.serve(subject, waiters)

        subscribers = [subject.add_client(stack) for _ in range(SUBSCRIBERS if self.case.subscription else 0)]
        for subscriber in subscribers:
            subscriber.call(*self.case.subscription.split())
        return lambda: self.send_waves(subject, subscribers)

    def block(self, subject: Subject, waiters: list[Connection], template: str) -> int:
        for waiter, request in zip(waiters, expand(template, self.shape, len(waiters)), strict=True):
            waiter.send_encoded(request)

        subject.wait_until_asleep()
        wait_for_blocked_clients(subject, len(waiters))
        return len(waiters)

    def serve(self, subject: Subject, waiters: list[Connection]) -> int:
        for count, pipeline in self.pipelines():
            subject.control.send_encoded(pipeline)
            self.receive(subject.control, count)

        for waiter in waiters:
            waiter.skip(1, ERROR_OR_EMPTY)
        return len(waiters)

    def send_waves(self, subject: Subject, subscribers: list[Connection]) -> int:
        """Sends a pipeline on each connection and then reads all replies, repeatedly.

        The server is busy throughout such a wave, so its CPU time does not depend on the speed of this client.
        """
        pipelines = itertools.cycle(self.pipelines()) if self.case.effect is Effect.READS else self.pipelines()
        width_max = min(CONNECTIONS, self.shape.keys // self.case.depth) if self.case.is_ordered else CONNECTIONS
        width = 1
        requests = 0
        started = thread_cpu_seconds(subject.pid)

        while wave := list(zip(subject.connections[:width], pipelines, strict=False)):
            for connection, (_, pipeline) in wave:
                connection.send_encoded(pipeline)
            # Waiting for the last reply first spares the server from waking this process for each reply.
            for connection, (count, _) in reversed(wave):
                self.receive(connection, count)

            sent = sum(count for _, (count, _) in wave)
            for subscriber in subscribers:
                subscriber.skip(sent)
            requests += sent

            used_seconds = thread_cpu_seconds(subject.pid) - started
            if used_seconds >= self.budget.cpu_seconds:
                break
            pipeline_seconds = max(used_seconds * self.case.depth / requests, 1e-6)
            width = max(1, min(width * 2, width_max, int(WAVE_SECONDS / pipeline_seconds)))
        return requests

    def receive(self, connection: Connection, requests: int) -> None:
        if not self.parses_replies:
            connection.skip(requests * self.replies_per_request, ERROR if self.case.allows_empty else ERROR_OR_EMPTY)
        elif not all(connection.receive_result() for _ in range(requests)):
            raise Failure("expected a value, found a null")

    def measure(self, subject: Subject) -> Sample:
        with contextlib.ExitStack() as stack:
            send = self.prepare(stack, subject)
            if self.case.serves:
                subject.settle()
            journal_before = subject.info("persistence")["aof_current_size"]
            must_commit = not subject.peer and self.case.effect is not Effect.READS and not self.case.blocks
            revision_before = subject.revision() if must_commit else 0
            subject.wait_until_asleep()
            cpu_before = subject.cpu_seconds()

            requests = send()
            writeback_seconds = self.finish(subject)

            cpu_seconds = subject.cpu_seconds() - cpu_before + writeback_seconds
            journal_bytes = subject.info("persistence")["aof_current_size"] - journal_before
            if must_commit:
                self.check_commits(subject.revision() - revision_before, requests)

        if self.case.blocks:
            wait_for_blocked_clients(subject, 0)
        if journal_bytes < 0:
            raise Failure("expected the journal to grow, found that a snapshot has shortened it; free some disk space")
        return Sample(cpu_seconds * 1e6 / requests, journal_bytes / requests)

    def check_commits(self, commits: int, requests: int) -> None:
        """Fails if most writes have changed nothing. Consecutive writes of one key can share a commit."""
        commits_min = math.ceil(requests / (self.case.depth if self.shape.keys == 1 else 1) / 2)
        if commits < commits_min:
            raise Failure(f"expected at least {commits_min} commits for {requests} writes, found {commits}")

    def finish(self, subject: Subject) -> float:
        """Waits for the work that the requests have deferred. Returns the CPU seconds that this process spent on it."""
        if self.case.effect is Effect.READS:
            subject.wait_until_asleep()
            return 0

        # These cases can release whole values, which kvd frees in its next maintenance pass.
        if self.case.effect in (Effect.PER_KEY, Effect.ONCE) and not subject.peer:
            time.sleep(self.budget.maintenance_seconds)
        subject.settle()
        return subject.start_writeback()


def wait_for_blocked_clients(subject: Subject, count: int) -> None:
    def are_blocked() -> bool:
        return subject.info("clients")["blocked_clients"] == count

    wait_until(f"{count} blocked clients", are_blocked, interval_s=POLL_INTERVAL_S)


def setup_requests(case: Case, shape: Shape) -> list[bytes]:
    if not case.setup:
        return []
    count = shape.keys * shape.size if "{member}" in case.setup else shape.keys
    return list(expand(case.setup, shape, count))


class Runner:
    """Runs cases on one data set, and restores the data when a case has used it up."""

    def __init__(self, dataset: Dataset, budget: Budget) -> None:
        self.dataset = dataset
        self.budget = budget
        self.fill_requests = dataset.requests() + [encode("SCRIPT", "LOAD", script) for script in SCRIPTS.values()]
        self.fill_requests.append(encode("FUNCTION", "LOAD", "REPLACE", LIBRARY))
        # The setup command that each server has run. A server is missing if it needs new data.
        self.setups: dict[Subject, str] = {}

    def run(self, case: Case, subjects: list[Subject], bystanders: Sequence[Subject] = ()) -> dict[str, Sample]:
        """Returns each subject's result. The `bystanders` are running servers that do not support the case."""
        self.restore(case, subjects)
        load = Load(case, self.dataset, self.budget)

        samples = {}
        for subject in subjects:
            with subject.running(f"{case}, {self.dataset}"), subject.alone([*subjects, *bystanders]):
                samples[subject.program.name] = load.measure(subject)
            if case.effect not in (Effect.READS, Effect.UPDATES):
                del self.setups[subject]
        return samples

    def restore(self, case: Case, subjects: list[Subject]) -> None:
        stale = [subject for subject in subjects if self.setups.get(subject) != case.setup]
        if not stale:
            return

        for subject in stale:
            subject.call("FLUSHALL", "SYNC")
        freed_at = time.monotonic() + self.budget.maintenance_seconds

        requests = self.fill_requests + setup_requests(case, self.dataset.shape)
        for subject in stale:
            with subject.running(f"the setup of {case}, {self.dataset}"):
                subject.load(requests)
            self.setups[subject] = case.setup

        time.sleep(max(0, freed_at - time.monotonic()))
        for subject in stale:
            subject.settle()
            subject.start_writeback()
