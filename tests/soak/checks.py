"""Assertions, and waits that have a deadline."""

import time
from collections.abc import Callable

# This timeout only detects a hang, so it is far longer than any step takes on a slow machine.
TIMEOUT_S = 120


class Failure(Exception):
    """kvd has broken a promise, or the test could not do what it set out to do."""


def expect(condition: bool, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def wait_until(find_problem: Callable[[], str | None], timeout_s: float = TIMEOUT_S) -> None:
    """Polls until `find_problem` returns None. Fails with the problem that remains after the timeout."""
    deadline = time.monotonic() + timeout_s

    while True:
        remaining_s = deadline - time.monotonic()
        problem = find_problem()
        if problem is None:
            return

        expect(remaining_s > 0, f"after {timeout_s:g} s, {problem}")
        time.sleep(min(0.25, remaining_s))
