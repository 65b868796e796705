"""Measures a mix in two phases: its cost with all connections busy, and then its latency at a fixed rate."""

import collections
import json
import select
import statistics
import subprocess
import time
from collections.abc import Callable

from harness.checks import TIMEOUT_S, Failure
from harness.programs import TESTS, program
from harness.resp import Connection
from harness.usage import written_bytes

from .mixes import Mix, Operation
from .store import check_commits
from .subject import MAINTENANCE_SECONDS, Sample, Subject

# The rates of the latency phase, per second.
OPERATION_RATE = 5_000
JOB_RATE = 250
# The cost phase has this many operations for each operation of the latency phase.
COST_FACTOR = 3
# The least share of the writes that commit. An EXPIRE changes nothing if it repeats within a millisecond.
COMMIT_SHARE = 0.9

# This script is among the tests, because Node.js searches for packages in the parents of a script's directory.
BULLMQ_CLIENT = TESTS / "clients/bullmq_mix.mjs"


def receive(connection: Connection, operation: Operation) -> Operation | None:
    """Reads the replies of an operation, and returns the operation that must follow, if any."""
    if not operation.on_miss:
        connection.skip(operation.replies)
    elif connection.receive_result() is None:
        return Operation(operation.on_miss, 1)
    return None


def saturate(subject: Subject, operations: list[Operation]) -> None:
    """Sends an operation on each connection and then reads all replies, repeatedly."""
    queue = collections.deque(operations)
    while queue:
        wave = [(connection, queue.popleft()) for connection in subject.connections[: len(queue)]]
        for connection, operation in wave:
            connection.send_encoded(operation.requests)

        for connection, operation in reversed(wave):
            if following := receive(connection, operation):
                queue.appendleft(following)


def pace(subject: Subject, operations: list[Operation]) -> list[float]:
    """Sends operations in an open loop, and returns their latencies in microseconds.

    A latency starts at the operation's scheduled time, so it includes any wait for a free connection. The loop spins, because
    waking from a sleep takes longer than a request.
    """
    idle = collections.deque(subject.connections)
    in_flight: dict[int, tuple[Connection, Operation, float]] = {}
    latencies_us: list[float] = []
    sent = 0

    with select.epoll() as poller:
        for connection in idle:
            poller.register(connection, select.EPOLLIN)
        started = time.perf_counter()

        while len(latencies_us) < len(operations):
            due = started + sent / OPERATION_RATE
            delay = time.perf_counter() - due
            if delay > TIMEOUT_S:
                raise Failure(f"expected {OPERATION_RATE} operations per second, found a delay of {delay:.0f} seconds")
            if delay >= 0 and idle and sent < len(operations):
                connection = idle.popleft()
                connection.send_encoded(operations[sent].requests)
                in_flight[connection.fileno()] = (connection, operations[sent], due)
                sent += 1

            for descriptor, _ in poller.poll(0):
                if descriptor not in in_flight:
                    raise Failure("expected an idle connection, found it closed or readable")
                connection, operation, scheduled = in_flight.pop(descriptor)
                if following := receive(connection, operation):
                    connection.send_encoded(following.requests)
                    in_flight[descriptor] = (connection, following, scheduled)
                else:
                    latencies_us.append((time.perf_counter() - scheduled) * 1e6)
                    idle.append(connection)
    return latencies_us


def measure(subject: Subject, count: int, cost_phase: Callable[[], object], latency_phase: Callable[[], list[float]]) -> Sample:
    """Runs both phases. `count` is the number of operations in the cost phase."""
    # A snapshot that the setup has made due must start before the measurement.
    time.sleep(2 * MAINTENANCE_SECONDS)
    subject.settle()
    subject.start_writeback()
    cpu_before = subject.cpu_seconds()
    bytes_before = written_bytes(subject.pid)

    cost_phase()
    subject.settle()
    writeback_seconds = subject.start_writeback()
    cpu_seconds = subject.cpu_seconds() - cpu_before + writeback_seconds
    disk_bytes = written_bytes(subject.pid) - bytes_before

    permilles = statistics.quantiles(latency_phase(), n=1_000, method="inclusive")
    return Sample(cpu_seconds * 1e6 / count, disk_bytes / count, p99_us=permilles[989], p999_us=permilles[998])


def operation_count(seconds: float) -> int:
    """Returns the number of operations in both phases, if the latency phase lasts `seconds`."""
    return int(OPERATION_RATE * seconds) * (COST_FACTOR + 1)


def run_mix(subject: Subject, mix: Mix) -> Sample:
    count = len(mix.operations) * COST_FACTOR // (COST_FACTOR + 1)
    subject.load(mix.setup)
    is_kvd = not subject.peer
    revision_before = subject.revision() if is_kvd else 0

    sample = measure(
        subject, count, lambda: saturate(subject, mix.operations[:count]), lambda: pace(subject, mix.operations[count:])
    )

    stats = subject.info("stats")
    if mix.evicts and not stats["evicted_keys"]:
        raise Failure("expected evictions, found none")
    if is_kvd:
        writes = sum(operation.writes for operation in mix.operations)
        if any(operation.on_miss for operation in mix.operations):
            writes += stats["keyspace_misses"]
        check_commits(subject.revision() - revision_before, int(writes * COMMIT_SHARE))
    return sample


def run_bullmq(subject: Subject, seconds: float) -> Sample:
    program("test-packages")
    command = [str(program("node")), str(BULLMQ_CLIENT), str(subject.resp_port)]
    client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    subject.lab.cleanup.enter_context(client)
    subject.lab.cleanup.callback(client.kill)

    def run_jobs(count: int, rate: int | None = None) -> list[float]:
        assert client.stdout is not None
        print(json.dumps({"count": count, "rate": rate}), file=client.stdin, flush=True)

        is_ready = select.select([client.stdout], [], [], TIMEOUT_S + count / JOB_RATE)[0]
        line = client.stdout.readline() if is_ready else ""
        if not line:
            raise Failure(f"expected {count} completed jobs, but the BullMQ client has failed or timed out")
        return list(json.loads(line))

    # The first jobs load the scripts, and warm up the JIT compiler of Node.js.
    run_jobs(200)
    jobs = int(JOB_RATE * seconds)
    # Adding a job and completing it are separate commits.
    with subject.committing(2 * jobs * (COST_FACTOR + 1)):
        return measure(subject, jobs * COST_FACTOR, lambda: run_jobs(jobs * COST_FACTOR), lambda: run_jobs(jobs, JOB_RATE))
