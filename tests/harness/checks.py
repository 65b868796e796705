"""Assertions, and waits that have a deadline."""

import time
from collections.abc import Callable

# This timeout only detects a hang, so it is far longer than any step takes on a slow machine.
TIMEOUT_S = 120

POLL_INTERVAL_S = 0.1


class Failure(Exception):
    """kvd has broken a promise, or the test could not do what it set out to do."""


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def wait_while(find_problem: Callable[[], str | None], timeout_s: float = TIMEOUT_S, interval_s: float = POLL_INTERVAL_S) -> None:
    """Polls until `find_problem` returns None. Fails with the problem that remains after the timeout."""
    deadline = time.monotonic() + timeout_s

    while True:
        remaining_s = deadline - time.monotonic()
        problem = find_problem()
        if problem is None:
            return

        expect(remaining_s > 0, f"after {timeout_s:g} s, {problem}")
        time.sleep(min(interval_s, remaining_s))


def wait_until(
    what: str, is_done: Callable[[], object], timeout_s: float = TIMEOUT_S, interval_s: float = POLL_INTERVAL_S
) -> None:
    """Polls until `is_done` returns a true value. `what` completes the message "still waiting for ..."."""
    wait_while(lambda: None if is_done() else f"still waiting for {what}", timeout_s, interval_s)
