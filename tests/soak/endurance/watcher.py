"""Keeps a watch open in the background."""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException

from harness.checks import expect
from harness.server import UNAVAILABLE

from ..node import Node
from ..report import Report

# The prefix matches keys of every type, and about a tenth of the writes.
PATH = "/v1/watch?prefix=3"


class Watcher:
    def __init__(self, node: Node) -> None:
        self.commits = 0
        self.last_error: Exception | None = None

        self._node = node
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        """Starts a new watch whenever a watch ends, which happens if it lags or if its node restarts."""
        while not self._stopped.wait(0.5):
            try:
                self._watch()
            except UNAVAILABLE as error:
                self.last_error = error

    def _watch(self) -> None:
        with closing(HTTPConnection("127.0.0.1", self._node.http_port, timeout=10)) as connection:
            connection.request("GET", PATH)
            response = connection.getresponse()
            if response.status != 200:
                raise HTTPException(f"GET {PATH} returned {response.status}")

            while not self._stopped.is_set() and (chunk := response.read1(1 << 18)):
                self.commits += chunk.count(b"event: commit")


@contextmanager
def watching(node: Node, report: Report) -> Iterator[None]:
    with closing(Watcher(node)) as watcher:
        yield

    expect(watcher.commits > 0, f"the watch received no commit; its last error was {watcher.last_error}")
    report.note(f"the watch received {watcher.commits} commits")
