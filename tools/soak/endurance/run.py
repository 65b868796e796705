"""Drives one store through the cycles of a run, and injects its faults."""

import threading
import time
from contextlib import ExitStack, closing

from ..bounds import mib
from ..checks import expect, wait_until
from ..node import Node
from ..store import Store
from .client import Client
from .levels import WINDOW_CYCLES, check_levels
from .plan import CYCLE_S, LARGE, MEDIUM, PHASES, SMALL, Feature, Length, Phase, data_share
from .watcher import watching
from .workload import Workload

# These metrics prove that a feature has had an effect.
EVIDENCE = {
    Feature.EVICTION: "kvd_evicted_total",
    Feature.HISTORY: "kvd_memory_history_bytes",
    Feature.EXPIRY: "kvd_expired_total",
}


class Run:
    def __init__(self, store: Store, length: Length, features: list[Feature], seed: int, cancelled: threading.Event) -> None:
        self._store = store
        self._length = length
        self._features = features
        self._cancelled = cancelled
        self._disk_size = store.nodes[0].disk.size

        workload = Workload(seed, int(data_share(features) * store.memory_max), Feature.EXPIRY in features)
        self._client = Client(store, workload)

        self._due = time.monotonic()
        self._deadline = self._due + length.timeout_s

    def execute(self) -> None:
        cycle_ends = []

        with ExitStack() as cleanup:
            cleanup.callback(self._note_totals)
            cleanup.enter_context(closing(self._client))
            if Feature.WATCHES in self._features:
                cleanup.enter_context(watching(self._store.nodes[-1], self._store.report))

            for cycle in range(self._length.cycles):
                cycle_started = time.time()
                for phase in PHASES:
                    self._phase(cycle, phase)

                cycle_ends.append(self._store.monitor.seconds())
                self._store.report.note(f"cycle {cycle + 1} of {self._length.cycles} ended at {cycle_ends[-1]:.0f} s")

            self._store.wait_until_synced()
            for _ in self._store.nodes:
                self._client.close()
                self._client.verify_all()

        required_bytes = self._length.required_share * self._length.cycles * self._disk_size
        expect(self._client.written_bytes >= required_bytes, f"the load wrote less than {mib(required_bytes)}")
        self._expect_evidence(cycle_started)

        if len(cycle_ends) > 2 * WINDOW_CYCLES:
            for node in self._store.nodes:
                check_levels(node.name, self._store.monitor.samples, cycle_ends, self._store.report)

    def _phase(self, cycle: int, phase: Phase) -> None:
        # A long lag needs a snapshot to catch up, and a short lag can use the log.
        lagging_phase = LARGE if cycle % 2 == 0 else MEDIUM

        if Feature.RESTARTS in self._features and phase is SMALL:
            self._load(phase, 0.5)
            self._restart(cycle, phase)
            self._load(phase, 0.5)
        elif Feature.LAG in self._features and phase is lagging_phase:
            follower = self._pause_follower()
            self._load(phase, 0.7)
            follower.set_paused(False)
            self._load(phase, 0.3)
        else:
            self._load(phase, 1)

        self._client.close()
        self._client.verify_all()

    def _load(self, phase: Phase, share: float) -> None:
        """Writes a share of the phase's volume at an even pace. After a delay, the load runs at full speed to catch up."""
        volume = share * phase.volume_share * self._disk_size
        duration_s = share * phase.time_share * CYCLE_S
        started = time.monotonic()
        start_bytes = self._client.written_bytes

        while (progress := (self._client.written_bytes - start_bytes) / volume) < 1:
            late = time.monotonic() > started + duration_s
            if late and progress >= self._length.required_share:
                break

            delay_s = self._due + progress * duration_s - time.monotonic()
            cancelled = self._cancelled.wait(max(0, delay_s))
            expect(not cancelled, "the run was interrupted")
            expect(time.monotonic() < self._deadline, f"the load did not complete in {self._length.timeout_s} s")

            self._client.write(phase)

        self._due += duration_s

    def _victims(self) -> list[Node]:
        """Returns the nodes that faults may affect. A cluster's last node is spared, because a restart would hide its leaks."""
        return self._store.nodes[:2]

    def _restart(self, cycle: int, phase: Phase) -> None:
        self._store.wait_until_synced()
        victims = self._victims()
        node = victims[cycle % len(victims)]

        # With the default fsync policy, a standalone server may lose its last writes when it is killed.
        kill = self._store.clustered and cycle % 2 == 0

        def restart() -> None:
            if kill:
                node.kill()
            else:
                node.stop()
            node.start()

        self._client.write(phase, interruption=restart)
        self._client.verify_all()

    def _pause_follower(self) -> Node:
        self._store.wait_until_synced()
        leader = self._store.leader()
        follower = next(node for node in self._victims() if node is not leader)

        self._client.close()
        follower.set_paused(True)
        return follower

    def _expect_evidence(self, last_cycle_started: float) -> None:
        for feature in self._features:
            if feature in EVIDENCE:
                self._wait_for_metric(EVIDENCE[feature], above=0)

        if Feature.BACKUPS in self._features:
            self._wait_for_metric("kvd_backup_last_success_timestamp_seconds", above=last_cycle_started)

    def _wait_for_metric(self, name: str, above: float) -> None:
        peaks = self._store.monitor.metric_peaks
        wait_until(lambda: None if peaks.get(name, 0) > above else f"no node has reported {name} above {above:.0f}")

    def _note_totals(self) -> None:
        client = self._client
        self._store.report.note(
            f"wrote {mib(client.written_bytes)}, {client.written_bytes / self._disk_size:.2f} times the disk, in "
            f"{client.acknowledged} writes; {client.unknown} outcomes were unknown; verified {client.verified} values"
        )
