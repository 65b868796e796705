"""Watches the nodes of a store in the background, and records every breach of the bounds on memory and disk.

The watchdog reads the kernel's figures ten times a second. The sampler adds kvd's metrics once a second. They are separate
threads, so that a node that responds slowly cannot delay the watchdog.
"""

import os
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from harness.bounds import disk_bound, mib
from harness.server import UNAVAILABLE

from .node import Node
from .usage import read_usage


@dataclass(frozen=True)
class Sample:
    """One node's state. Sizes are in bytes, and `disk` is the peak since the node's previous sample."""

    seconds: float
    node: str
    resident: int
    memory_bound: int
    used: int
    data: int
    disk: int
    disk_bound: int
    descriptors: int
    threads: int


class Monitor:
    def __init__(self, nodes: list[Node], memory_bound: int, disk_grace_s: float, kill: bool, history: bool) -> None:
        self.samples: list[Sample] = []
        self.metric_peaks: dict[str, float] = {}
        # Only the first breach of each kind is kept.
        self.breaches: dict[str, str] = {}

        self._nodes = nodes
        self._memory_bound = memory_bound
        self._disk_grace_s = disk_grace_s
        self._kill = kill
        self._history = history
        self._started = time.monotonic()
        self._resident_peaks = dict.fromkeys(nodes, 0)
        self._disk_peaks = dict.fromkeys(nodes, 0)
        self._disk_peaks_lock = threading.Lock()
        self._recent_data: deque[tuple[float, int]] = deque()

        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._repeat, args=(self._guard, 0.1)),
            threading.Thread(target=self._repeat, args=(self._sample, 1)),
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def seconds(self) -> float:
        return time.monotonic() - self._started

    def figures(self, node: Node) -> str:
        peak = f"{node.name}: peak RSS {mib(self._resident_peaks[node])} of {mib(self._memory_bound)}"
        samples = [sample for sample in self.samples if sample.node == node.name]
        if not samples:
            return peak

        last = samples[-1]
        used_peak = max(sample.used for sample in samples)
        disk_peak = max(sample.disk for sample in samples)
        disk_share = max(sample.disk / sample.disk_bound for sample in samples)
        return (
            f"{peak}, peak used {mib(used_peak)}, peak disk {mib(disk_peak)} (at most {disk_share:.0%} of its bound); "
            f"last RSS {mib(last.resident)}, used {mib(last.used)}, data {mib(last.data)}"
        )

    def _repeat(self, step: Callable[[Node], None], period_s: float) -> None:
        """Runs `step` for each node periodically, and once more when the monitor stops."""
        try:
            stopped = False
            while not stopped:
                stopped = self._stopped.wait(period_s)
                for node in self._nodes:
                    step(node)
        except Exception as error:
            self._record("monitor", f"the monitor failed: {error!r}")
            raise

    def _record(self, kind: str, problem: str) -> None:
        self.breaches.setdefault(kind, f"at {self.seconds():.0f} s, {problem}")

    def _guard(self, node: Node) -> None:
        with self._disk_peaks_lock:
            self._disk_peaks[node] = max(self._disk_peaks[node], node.disk.used())

        usage = read_usage(node)
        if usage is None:
            return

        self._resident_peaks[node] = max(self._resident_peaks[node], usage.resident_peak)
        if usage.resident_peak <= self._memory_bound:
            return

        self._record("memory", f"{node.name} had {mib(usage.resident_peak)} resident, above {mib(self._memory_bound)}")
        if self._kill:
            # Unlike `kill`, this leaves the node marked as one that should run, so the test notices its death.
            os.kill(node.pid, signal.SIGKILL)

    def _sample(self, node: Node) -> None:
        usage = read_usage(node)
        if usage is None or node.paused:
            return

        try:
            metrics = node.metrics(timeout_s=5)
        except UNAVAILABLE:
            # A node has no metrics while it starts or stops. Its next sample includes the disk's peak during that time.
            return

        with self._disk_peaks_lock:
            disk = self._disk_peaks[node]
            self._disk_peaks[node] = node.disk.used()

        for name, value in metrics.items():
            self.metric_peaks[name] = max(value, self.metric_peaks.get(name, value))

        data = int(metrics["kvd_key_bytes"] + metrics["kvd_value_bytes"])
        if self._history:
            data += int(metrics["kvd_memory_history_bytes"])

        bound = disk_bound(self._largest_recent_data(data))
        if disk > bound:
            self._record("disk", f"{node.name} used {mib(disk)} of disk for {mib(data)} of data, above {mib(bound)}")

        sample = Sample(
            seconds=round(self.seconds(), 1),
            node=node.name,
            resident=usage.resident,
            memory_bound=self._memory_bound,
            used=int(metrics["kvd_memory_used_bytes"]),
            data=data,
            disk=disk,
            disk_bound=bound,
            descriptors=usage.descriptors,
            threads=usage.threads,
        )
        self.samples.append(sample)

    def _largest_recent_data(self, data: int) -> int:
        """Records a node's data size, and returns the largest size within the grace period.

        The result covers all nodes, because a node that is catching up has data on its disk that it does not report yet.
        """
        now = self.seconds()
        self._recent_data.append((now, data))
        largest = max(size for _, size in self._recent_data)

        while self._recent_data[0][0] < now - self._disk_grace_s:
            self._recent_data.popleft()

        return largest
