"""Drives one store through the cycles of a run, and injects its faults."""

import threading
import time
from contextlib import ExitStack, closing

from harness.bounds import mib
from harness.checks import expect, wait_while
from harness.cluster import Mode

from ..node import Node
from ..options import Options
from ..store import Store, running_store
from .client import Client
from .leaders import Transfers
from .levels import WINDOW_CYCLES, check_levels
from .mirror import Mirror
from .plan import CYCLE_S, LARGE, MEDIUM, PHASES, SMALL, TINY, Feature, Length, Phase, data_share, setup_for_copy
from .restores import check_restore
from .watcher import watching
from .workload import Workload

# These metrics prove that a feature has had an effect.
EVIDENCE = {
    Feature.EVICTION: "kvd_evicted_total",
    Feature.HISTORY: "kvd_memory_history_bytes",
    Feature.EXPIRY: "kvd_expired_total",
}


# This share of each phase follows the phase's faults. The backup for a restore starts with it.
FINAL_SHARE = 0.3


class Run:
    def __init__(
        self, options: Options, store: Store, length: Length, features: list[Feature], cancelled: threading.Event
    ) -> None:
        self._options = options
        self._store = store
        self._length = length
        self._features = features
        self._cancelled = cancelled
        self._disk_size = store.nodes[0].disk.size

        self._workload = Workload(options.seed, int(data_share(features) * store.memory_max), Feature.EXPIRY in features)
        self._client = Client(store, self._workload, eviction=store.setup.evict)

        self._transfers: Transfers | None = None
        self._mirror: Mirror | None = None
        self._restore_target: Store | None = None

        # Each store's monitor has its own clock.
        self._cycle_ends: dict[Store, list[float]] = {store: []}
        self._due = time.monotonic()
        self._deadline = self._due + length.timeout_s

    def execute(self) -> None:
        with ExitStack() as cleanup:
            cleanup.callback(self._note_totals)
            cleanup.enter_context(closing(self._client))
            self._start_features(cleanup)

            for cycle in range(self._length.cycles):
                cycle_started = time.time()
                self._cycle(cycle)

            self._store.wait_until_synced()
            for _ in self._store.nodes:
                self._client.close()
                self._client.verify_all()

        required_bytes = self._length.required_share * self._length.cycles * self._disk_size
        expect(self._client.written_bytes >= required_bytes, f"the load wrote less than {mib(required_bytes)}")
        self._expect_evidence(cycle_started)

        if self._length.cycles > 2 * WINDOW_CYCLES:
            for store, cycle_ends in self._cycle_ends.items():
                # The target of restores writes too little to reach its steady use of the disk within one run.
                checks_disk = store is not self._restore_target
                for node in store.nodes:
                    check_levels(node.name, store.monitor.samples, cycle_ends, store.report, checks_disk)

    def _start_features(self, cleanup: ExitStack) -> None:
        if Feature.WATCHES in self._features:
            cleanup.enter_context(watching(self._store.nodes[-1], self._store.report))

        if Feature.TRANSFERS in self._features:
            self._transfers = Transfers(self._store, self._client)
            cleanup.callback(self._transfers.note_totals)

        if Feature.RESTORES in self._features:
            self._restore_target = self._start_server("restored", cleanup)

        if Feature.MIRROR in self._features:
            standby = self._start_server("standby", cleanup)
            self._mirror = Mirror(self._store, standby)
            cleanup.callback(self._mirror.close)
            self._mirror.wait_until_started()

    def _start_server(self, name: str, cleanup: ExitStack) -> Store:
        """Starts a server for a copy of the data, and applies the checks of memory and disk to it."""
        setup = setup_for_copy(name, self._store.setup)
        store = cleanup.enter_context(running_store(self._options, setup, self._store.report))
        self._cycle_ends[store] = []
        return store

    def _cycle(self, cycle: int) -> None:
        for phase in PHASES:
            self._phase(cycle, phase)

        if self._mirror is not None:
            self._mirror.check(self._workload)

        for store, cycle_ends in self._cycle_ends.items():
            cycle_ends.append(store.monitor.seconds())
        self._store.report.note(f"cycle {cycle + 1} of {self._length.cycles} ended at {self._store.monitor.seconds():.0f} s")

    def _phase(self, cycle: int, phase: Phase) -> None:
        if self._transfers is not None:
            self._transfers.transfer(phase)

        self._load_with_faults(cycle, phase, 1 - FINAL_SHARE)

        if self._restore_target is not None and phase is PHASES[-1]:
            check_restore(self._store, self._restore_target, self._workload, lambda: self._load(phase, FINAL_SHARE))
        else:
            self._load(phase, FINAL_SHARE)

        self._client.close()
        self._client.verify_all()

    def _load_with_faults(self, cycle: int, phase: Phase, share: float) -> None:
        # A long lag needs a snapshot to catch up, and a short lag can use the log.
        lagging_phase = LARGE if cycle % 2 == 0 else MEDIUM

        # A node transfers the leadership of its partitions when it stops, and gets it back after its start.
        moves_partitions = Feature.TRANSFERS in self._features and self._store.setup.mode is Mode.PARTITIONS

        if Feature.RESTARTS in self._features and phase is SMALL:
            self._load(phase, share / 2)
            # With the default fsync policy, a standalone server may lose its last writes when it is killed.
            self._restart(cycle, phase, kill=self._store.clustered and cycle % 2 == 0)
            self._load(phase, share / 2)
        elif moves_partitions and phase is TINY:
            self._load(phase, share / 2)
            self._restart(cycle, phase, kill=False)
            self._load(phase, share / 2)
        elif Feature.LAG in self._features and phase is lagging_phase:
            follower = self._pause_follower()
            self._load(phase, share)
            follower.set_paused(False)
        else:
            self._load(phase, share)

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

    def _restart(self, cycle: int, phase: Phase, kill: bool) -> None:
        self._store.wait_until_synced()
        victims = self._victims()
        node = victims[cycle % len(victims)]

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
        wait_while(lambda: None if peaks.get(name, 0) > above else f"no node has reported {name} above {above:.0f}")

    def _note_totals(self) -> None:
        client = self._client
        self._store.report.note(
            f"wrote {mib(client.written_bytes)}, {client.written_bytes / self._disk_size:.2f} times the disk, in "
            f"{client.acknowledged} writes; {client.unknown} outcomes were unknown; verified {client.verified} values"
        )
