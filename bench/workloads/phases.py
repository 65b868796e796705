"""Measures warm servers under the load of client programs, in phases with all connections busy or at a fixed rate."""

import contextlib
import json
import select
import signal
import statistics
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

import driver

from harness.checks import TIMEOUT_S, Failure
from harness.process import Process
from harness.usage import cpu_seconds, written_bytes

from .subject import MAINTENANCE_SECONDS, Sample, Subject


@dataclass(frozen=True)
class Phase:
    """A load that each server gets in several slices. The servers alternate, so that a change of speed affects all of them."""

    # The number of operations in each slice.
    operations: int
    # The operations per second. By default, each connection sends its next operation as soon as the previous one is complete.
    rate: int | None = None
    slices: int = 1

    def scaled(self, factor: float, depth: int = 1) -> Self:
        """Multiplies the operations, and rounds them to whole pipelines of `depth`."""
        return replace(self, operations=depth * max(1, round(self.operations * factor / depth)))


BUSY = Phase(10_000, slices=4)
WARM_UP = Phase(30_000)


class Client:
    """A program that loads one server. It has the interface of `kvd-bench load --phases`, and ends with the server's lab."""

    def __init__(self, server: Process, command: Sequence[object]) -> None:
        self.server = server
        self.operations = 0
        self._process = subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        server.lab.cleanup.enter_context(self._process)
        server.lab.cleanup.callback(self._process.kill)

    def run(self, phase: Phase) -> dict[str, float]:
        """Sends one slice, and returns the results that the program prints."""
        assert self._process.stdout is not None
        print(json.dumps({"requests": phase.operations, "rate": phase.rate}), file=self._process.stdin, flush=True)

        scheduled_seconds = phase.operations / phase.rate if phase.rate else 0
        is_ready = select.select([self._process.stdout], [], [], TIMEOUT_S + scheduled_seconds)[0]
        line = self._process.stdout.readline() if is_ready else ""
        if not line:
            raise Failure(f"expected {phase.operations} operations on {self.server.name}, but the client has failed or timed out")

        results: dict[str, float] = json.loads(line)
        driver.expect_equal(f"the operations on {self.server.name}", results["requests"], phase.operations)
        self.operations += phase.operations
        return results

    def settle(self) -> float:
        """Waits for the server's writes to the disk. Returns the CPU seconds that this process spent on them."""
        if not isinstance(self.server, Subject):
            return 0
        self.server.settle()
        return self.server.start_writeback()

    def measure(self, phase: Phase) -> Sample:
        """Resumes the server for one slice. Work that the server defers is charged to its next slice."""
        pid = self.server.pid
        self.server.set_paused(False)
        if phase.rate:
            # At a low rate, the work that is left from earlier slices would be a large part of the result.
            time.sleep(MAINTENANCE_SECONDS)
            self.settle()
        cpu_before = cpu_seconds(pid)
        bytes_before = written_bytes(pid)

        results = self.run(phase)
        load_seconds = cpu_seconds(pid) - cpu_before
        writeback_seconds = self.settle()
        total_seconds = cpu_seconds(pid) - cpu_before + writeback_seconds
        disk_bytes = written_bytes(pid) - bytes_before
        self.server.set_paused(True)

        return Sample(
            cpu_us=total_seconds * 1e6 / phase.operations,
            disk_bytes=disk_bytes / phase.operations,
            p50_us=results["p50_us"],
            p99_us=results["p99_us"],
            p999_us=results["p99_9_us"],
            cpu_percent=100 * load_seconds / results["seconds"],
        )


class ClientBesideLoad(Client):
    """A client whose slices run beside another load, which has the interface of `kvd-bench load --interactive`."""

    def __init__(self, server: Process, command: Sequence[object], load: Sequence[object]) -> None:
        super().__init__(server, command)
        self._load = subprocess.Popen(list(map(str, load)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        server.lab.cleanup.enter_context(self._load)
        server.lab.cleanup.callback(self._load.kill)

        assert self._load.stdout is not None
        driver.expect_equal(f"the first line of the load on {server.name}", self._load.stdout.readline(), "ready\n")
        self._load.send_signal(signal.SIGSTOP)

    def run(self, phase: Phase) -> dict[str, float]:
        self._load.send_signal(signal.SIGCONT)
        results = super().run(phase)
        self._load.send_signal(signal.SIGSTOP)
        return results


# Starts a server and its client. On exit, it checks that the server has done the work, and stops both.
Side = contextlib.AbstractContextManager[Client]


def kvd_bench_client(kvd_bench: Path, server: Process, port: int, *options: object) -> Client:
    return Client(server, [kvd_bench, "load", f"127.0.0.1:{port}", "--phases", *options])


def combine(slices: list[Sample]) -> Sample:
    """Returns the mean of the costs, which includes any snapshot or log rewrite, and the median of the other metrics."""
    metrics = {}
    for metric in vars(slices[0]):
        average = statistics.mean if metric in ("cpu_us", "disk_bytes") else statistics.median
        metrics[metric] = average([getattr(sample, metric) for sample in slices])
    return Sample(**metrics)


def measure_round(sides: Mapping[str, Side], warm_up: Phase, phases: Sequence[Phase]) -> list[dict[str, Sample]]:
    """Starts and warms up all sides. Returns each side's result for each phase. Only the measured server runs."""
    with contextlib.ExitStack() as stack:
        clients = {name: stack.enter_context(side) for name, side in sides.items()}
        for client in clients.values():
            client.run(warm_up)

        # A snapshot that the setup has made due must start before the measurement.
        time.sleep(2 * MAINTENANCE_SECONDS)
        for client in clients.values():
            client.settle()
            stack.callback(client.server.set_paused, False)
            client.server.set_paused(True)

        def measure(phase: Phase) -> dict[str, Sample]:
            slices = driver.alternate(phase.slices, list(clients), lambda name: clients[name].measure(phase))
            return {name: combine(samples) for name, samples in slices.items()}

        return [measure(phase) for phase in phases]
