"""Starts a server with the data and the client of a mix, and checks afterwards that the server has done the mix's work."""

import argparse
import contextlib
import json
import os
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import driver
from driver import CORES, Program

from harness.checks import expect
from harness.process import temporary_lab
from harness.programs import TESTS, program

from .mixes import MIXES, Mix
from .phases import Client, Phase, kvd_bench_client
from .store import check_commits
from .subject import Subject

# The least share of the writes that commit. An EXPIRE changes nothing if it repeats within a millisecond.
COMMIT_SHARE = 0.9

# This script is among the tests, because Node.js searches for packages in the parents of a script's directory.
BULLMQ_CLIENT = TESTS / "clients/bullmq_mix.mjs"
# The queue keeps this many completed jobs, and about this many events. A job adds at least four events.
COMPLETED_JOBS_MAX = 1_000
EVENTS_MAX = 10_000
BULLMQ_WARM_UP = Phase(3_000)


@contextlib.contextmanager
def new_subject(
    build: Program, options: argparse.Namespace, cores: Sequence[int] = CORES[:1], *, is_secure: bool = False
) -> Iterator[Subject]:
    """Yields a server for a client program, with snapshots and log rewrites on. kvd has a worker for each core."""
    bin_dir = build.path.parent if build.is_kvd else options.bin_dir
    with temporary_lab(bin_dir, options.work) as lab:
        yield Subject(lab, build, takes_snapshots=True, cores=cores, connections=0, is_secure=is_secure)


@contextlib.contextmanager
def serving(subject: Subject, mix: Mix) -> Iterator[None]:
    """Loads the data of a mix. Fails unless the server then commits and evicts as all the operations require."""
    subject.load(mix.setup)
    revision_before = 0 if subject.peer else subject.revision()
    yield

    stats = subject.info("stats")
    expect(stats["evicted_keys"] or not mix.evicts, f"expected evictions on {subject.name}, found none")
    if not subject.peer:
        writes = sum(operation.writes for operation in mix.operations)
        if any(operation.on_miss for operation in mix.operations):
            writes += stats["keyspace_misses"]
        check_commits(subject.revision() - revision_before, int(writes * COMMIT_SHARE))


def check(subject: Subject, mix: Mix) -> None:
    """Runs a mix on one connection, so that the check needs no build of kvd-bench."""
    connection = subject.control
    with serving(subject, mix):
        for operation in mix.operations:
            connection.send_encoded(operation.requests)
            replies = [connection.receive_result() for _ in range(operation.replies)]
            if None in replies:
                expect(operation.on_miss, f"expected a result of {operation.requests[:100]!r}, found a null")
                subject.load([operation.on_miss])


def replay_json(mix: Mix) -> bytes:
    """Returns the input of `kvd-bench load --replay`, which has each distinct operation once."""
    indexes: dict[bytes, int] = {}
    operations: list[dict[str, object]] = []

    def index(requests: bytes, replies: int, on_miss: bytes = b"") -> int:
        if requests not in indexes:
            follow_up = index(on_miss, 1) if on_miss else None
            indexes[requests] = len(operations)
            operations.append({"requests": requests.decode(), "replies": replies, "on_miss": follow_up})
        return indexes[requests]

    sequence = [index(operation.requests, operation.replies, operation.on_miss) for operation in mix.operations]
    return json.dumps({"operations": operations, "sequence": sequence}).encode()


@dataclass(frozen=True)
class Replay:
    """A mix, and the file from which kvd-bench sends its operations."""

    mix: Mix
    file: Path

    @contextlib.contextmanager
    def side(self, build: Program, options: argparse.Namespace, cores: Sequence[int] = CORES[:1]) -> Iterator[Client]:
        with new_subject(build, options, cores) as subject, serving(subject, self.mix):
            yield kvd_bench_client(options.kvd_bench, subject, subject.resp_port, "--protocol=resp", "--replay", self.file)


@contextlib.contextmanager
def new_replay(name: str, phases: Sequence[Phase]) -> Iterator[Replay]:
    """Generates the operations of all phases. Their file is in memory, so that writing it does not disturb the disk."""
    count = sum(phase.operations * phase.slices for phase in phases)
    mix = MIXES[name](random.Random(0), 1, count)

    with open(os.memfd_create(name), "wb") as file:
        file.write(replay_json(mix))
        file.flush()
        yield Replay(mix, Path(f"/proc/{os.getpid()}/fd/{file.fileno()}"))


@contextlib.contextmanager
def bullmq_side(build: Program, options: argparse.Namespace) -> Iterator[Client]:
    program("test-packages")
    with new_subject(build, options) as subject:
        client = Client(subject, [program("node"), BULLMQ_CLIENT, subject.resp_port])
        yield client

        driver.expect_equal("the completed jobs", subject.call("ZCARD", "bull:jobs:completed"), COMPLETED_JOBS_MAX)
        events = subject.call("XLEN", "bull:jobs:events")
        expect(EVENTS_MAX <= events < 4 * BULLMQ_WARM_UP.operations, f"expected a trimmed stream of events, found {events}")
        if not subject.peer:
            # Adding a job and completing it are separate commits.
            check_commits(subject.revision(), 2 * client.operations)
