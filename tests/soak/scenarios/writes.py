"""Bulk writes for the scenarios."""

import itertools
import time
from collections.abc import Iterable, Iterator
from functools import partial

from harness.checks import Failure, expect, wait_while
from harness.resp import Command, is_error

from ..node import Node
from ..values import value

PIPELINE_COMMANDS_MAX = 2000
PIPELINE_BYTES_MAX = 1_000_000
LOAD_TIMEOUT_S = 600


def strings(prefix: str, size: int, total_bytes: int) -> Iterator[Command]:
    """Yields SETs of distinct keys."""
    for number in range(total_bytes // size):
        yield ("SET", f"{prefix}:{number}", value(size, number))


def overwrites(total_bytes: int) -> Iterator[Command]:
    """Yields SETs of 50 KB that keep the data at 10 MB."""
    for number in range(total_bytes // 50_000):
        yield ("SET", f"overwritten:{number % 200}", value(50_000, number))


def pushes(key: str, size: int, total_bytes: int) -> Iterator[Command]:
    for number in range(total_bytes // size):
        yield ("RPUSH", key, value(size, number))


def pipelines(commands: Iterable[Command], depth: int) -> Iterator[list[Command]]:
    remaining = iter(commands)

    for first in remaining:
        size = sum(len(argument) if isinstance(argument, memoryview) else 10 for argument in first)
        length = min(depth, PIPELINE_BYTES_MAX // size + 1)
        yield [first, *itertools.islice(remaining, length - 1)]


def write_until_error(node: Node, commands: Iterable[Command], depth: int = PIPELINE_COMMANDS_MAX) -> tuple[int, str | None]:
    """Stops after the first pipeline that has an error. Returns the number of successful writes, and that error."""
    deadline = time.monotonic() + LOAD_TIMEOUT_S
    written = 0

    with node.connect() as connection:
        for pipeline in pipelines(commands, depth):
            expect(time.monotonic() < deadline, f"only {written} writes completed in {LOAD_TIMEOUT_S} s")

            errors = [reply for reply in connection.pipeline(pipeline) if is_error(reply)]
            written += len(pipeline) - len(errors)
            if errors:
                return written, str(errors[0])

    return written, None


def write(node: Node, commands: Iterable[Command], depth: int = PIPELINE_COMMANDS_MAX) -> None:
    """Executes commands that must all succeed."""
    written, error = write_until_error(node, commands, depth)
    expect(error is None, f"a write was refused after {written} writes: {error}")


def fill(node: Node, commands: Iterable[Command]) -> int:
    """Writes until the memory is full, and returns the number of successful writes."""
    written, error = write_until_error(node, commands)
    if error is None or not error.startswith("OOM"):
        raise Failure(f"expected an OOM error, found {error or 'no error'} after {written} writes")

    return written


def write_with_retries(node: Node, commands: Iterable[Command]) -> None:
    """Repeats each pipeline until it succeeds. The commands must be idempotent."""

    def find_problem(pipeline: list[Command]) -> str | None:
        try:
            _, error = write_until_error(node, pipeline)
        except ConnectionError as closed:
            error = str(closed)
        return None if error is None else f"writes still fail: {error}"

    for pipeline in pipelines(commands, PIPELINE_COMMANDS_MAX):
        wait_while(partial(find_problem, pipeline))


def wait_until_writable(node: Node) -> None:
    """Waits until small writes succeed, on enough keys to reach every partition."""
    write_with_retries(node, strings("probe", 10, 5000))
