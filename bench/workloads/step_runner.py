"""Measures one kind of work at sizes on both sides of a threshold, and formats the results."""

import itertools
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import driver

from harness.resp import Command, Connection, encode
from harness.usage import thread_cpu_seconds

from . import report
from .subject import Sample, Subject

CONNECTIONS = 8
# This client is slower than the server in some cases. They end after this multiple of their CPU time has elapsed.
ELAPSED_FACTOR_MAX = 3

# A command and its expected reply. A set stands for an array in any order.
Exchange = tuple[Command, object]


@dataclass(frozen=True)
class Work:
    setup: Sequence[Exchange]
    # Returns the commands of one request, from the number of the connection and the number of its earlier requests.
    request: Callable[[int, int], Sequence[Exchange]]
    # The number of requests that each connection needs to send before the work repeats.
    period: int = 1


@dataclass(frozen=True)
class Step:
    name: str
    # Describes the work, with a placeholder for the size.
    title: str
    sizes: Sequence[int]
    work: Callable[[int], Work]

    def row_title(self, size: int) -> str:
        return self.title.format(f"{size:,}")


def check_replies(connection: Connection, exchanges: Sequence[Exchange]) -> None:
    for command, expected in exchanges:
        reply = connection.receive_result()
        found = set(reply) if isinstance(expected, set) else reply
        driver.expect_equal(f"the reply to {command[0]!r}", found, expected)


class Load:
    """The requests of one work for one server. Creating it runs the setup."""

    def __init__(self, work: Work, subject: Subject) -> None:
        self.work = work
        self.subject = subject
        self.turns = itertools.count()

        subject.control.send([command for command, _ in work.setup])
        check_replies(subject.control, work.setup)

    def send_wave(self) -> None:
        """Sends a request on each connection, and then checks all replies."""
        turn = next(self.turns)
        connections = self.subject.connections
        requests = [self.work.request(number, turn) for number in range(len(connections))]
        encoded = [b"".join(encode(*command) for command, _ in request) for request in requests]

        for connection, request_bytes in zip(connections, encoded, strict=True):
            connection.send_encoded(request_bytes)
        # Waiting for the last reply first spares the server from waking this process for each reply.
        for connection, request in zip(reversed(connections), reversed(requests), strict=True):
            check_replies(connection, request)

    def send(self, cpu_seconds: float) -> int:
        """Sends whole periods until the server has used this much CPU time. Returns the number of requests."""
        cpu_deadline = thread_cpu_seconds(self.subject.pid) + cpu_seconds
        deadline = time.monotonic() + ELAPSED_FACTOR_MAX * cpu_seconds
        requests = 0
        while not requests or (thread_cpu_seconds(self.subject.pid) < cpu_deadline and time.monotonic() < deadline):
            for _ in range(self.work.period):
                self.send_wave()
            requests += self.work.period * len(self.subject.connections)
        return requests

    def measure(self, cpu_seconds: float) -> Sample:
        """Warms the server up, so that the result excludes work that is done only once, such as compiling a script."""
        subject = self.subject
        self.send(cpu_seconds / 2)
        subject.settle()
        subject.start_writeback()
        journal_before = subject.info("persistence")["aof_current_size"]
        cpu_before = subject.cpu_seconds()

        requests = self.send(cpu_seconds)
        subject.settle()
        used_seconds = subject.start_writeback() + subject.cpu_seconds() - cpu_before

        journal_bytes = subject.info("persistence")["aof_current_size"] - journal_before
        return Sample(used_seconds * 1e6 / requests, journal_bytes / requests)


def table(steps: Sequence[Step], part: driver.Part) -> str:
    """Returns a row for each measured size. Its step is its ratio to Valkey, divided by that of the previous size."""
    rows = report.from_json(part)
    servers = list(part["versions"])
    lines = []

    for step in steps:
        previous = driver.Ratio([])
        for title in filter(rows.__contains__, map(step.row_title, step.sizes)):
            ratio = rows[title].ratio("cpu_us")
            medians = [driver.median_cell(rows[title].values(server, "cpu_us")) for server in servers]
            rise = f"{ratio.median / previous.median:.2f}" if previous.rounds else ""
            lines.append([f"`{step.name}`", title, *medians, ratio, rise])
            previous = ratio

    header = ["Case", "Request", *(f"{server}, us" for server in servers), "kvd / Valkey", "Step"]
    return driver.table(header, lines, text_columns=2)
