"""The memory cap. As in the soak test, a watchdog kills a node whose peak resident memory (VmHWM) passes the bound.

The kernel records the peak, so a short spike between two polls still fails the test.
"""

import os
import signal
import threading
from collections.abc import Sequence
from contextlib import suppress

from harness import usage
from harness.bounds import mib
from harness.server import Server

POLL_INTERVAL_S = 0.02

# Even with --no-kill, a node is killed at this multiple of its bound, to protect the machine.
NO_KILL_FACTOR = 10


class Cap:
    def __init__(self, nodes: Sequence[Server], bound: int, kill: bool) -> None:
        self._bound = bound
        self._kill_above = bound if kill else NO_KILL_FACTOR * bound
        self._peaks = dict.fromkeys(nodes, 0)
        self._lock = threading.Lock()

        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def reset(self) -> None:
        with self._lock:
            for node in self._peaks:
                usage.reset_peak_resident_bytes(node.pid)
                self._peaks[node] = 0

    def is_exceeded(self, share: float = 1) -> bool:
        """Returns whether a node has used more than this share of the bound."""
        self._poll()
        return max(self._peaks.values()) > share * self._bound

    def describe(self) -> str:
        node, peak = max(self._peaks.items(), key=lambda item: item[1])
        killed = ", and was killed" if peak > self._kill_above else ""
        return f"{node.name} peaked at {mib(peak)} with a bound of {mib(self._bound)}{killed}"

    def _watch(self) -> None:
        while not self._stopped.wait(POLL_INTERVAL_S):
            self._poll()

    def _poll(self) -> None:
        with self._lock:
            for node in self._peaks:
                if not node.is_running():
                    continue

                with suppress(FileNotFoundError, ProcessLookupError):
                    self._peaks[node] = max(self._peaks[node], usage.peak_resident_bytes(node.pid))
                    if self._peaks[node] > self._kill_above:
                        os.kill(node.pid, signal.SIGKILL)
