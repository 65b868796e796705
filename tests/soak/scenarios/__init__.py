"""Short tests of situations that the long run does not reliably produce. Each scenario gets a new, monitored store."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from harness.cluster import CLUSTER_MODES, Mode

from ..options import Options
from ..report import Report
from ..store import Setup, Store, running_store
from . import capacity, disks, refusals, release, resident


@dataclass(frozen=True)
class Scenario:
    name: str
    test: Callable[[Store], None]
    setup: Setup

    def run(self, options: Options) -> Report:
        report = Report(options.work, self.name)
        with report.verdict(), running_store(options, self.setup, report) as store:
            self.test(store)

        return report


def in_modes(
    name: str, test: Callable[[Store], None], memory_mib: int, modes: Iterable[Mode] = Mode, evict: bool = False
) -> list[Scenario]:
    return [Scenario(f"{name}-{mode.value}", test, Setup(mode, memory_mib, evict)) for mode in modes]


UNPARTITIONED = (Mode.STANDALONE, Mode.CLUSTER)

SCENARIOS = [
    *in_modes("rounding", resident.rounding, 768, UNPARTITIONED),
    # At this size, the fixed part of the memory bound is too small to hide a wrong factor.
    *in_modes("gibibyte", resident.gibibyte, 1024, [Mode.STANDALONE]),
    *in_modes("collection-cache", resident.collection_cache, 128, [Mode.STANDALONE], evict=True),
    *in_modes("shifting-cache", resident.shifting_cache, 256, [Mode.STANDALONE], evict=True),
    *in_modes("fragmentation", resident.fragmentation, 256, UNPARTITIONED),
    *in_modes("replay", resident.replay, 192, UNPARTITIONED),
    *in_modes("slow-readers", resident.slow_readers, 64),
    *in_modes("catch-up", resident.catch_up, 192, CLUSTER_MODES),
    *in_modes("huge-values", resident.huge_values, 256),
    *in_modes("backup", resident.backup, 192),
    *in_modes("idle-worker", release.idle_worker, 16, UNPARTITIONED),
    *in_modes("delete", release.delete, 256),
    *in_modes("concurrent-eviction", capacity.concurrent_eviction, 32, evict=True),
    *in_modes("cache-and-queue", capacity.cache_and_queue, 128),
    *in_modes("json-scripts", capacity.json_scripts, 128),
    *in_modes("one-queue-reject", capacity.one_queue, 768, [Mode.PARTITIONS]),
    *in_modes("one-queue-evict", capacity.one_queue, 768, [Mode.PARTITIONS], evict=True),
    *in_modes("competing-queues", capacity.competing_queues, 192, [Mode.PARTITIONS]),
    Scenario(
        "reloading-replica-partitions",
        capacity.reloading_replica,
        Setup(Mode.PARTITIONS, 48, settings={"cluster.partitions": 8}),
    ),
    Scenario("shrink-partitions", capacity.shrink, Setup(Mode.PARTITIONS, 100, cluster_size=5)),
    *in_modes("disk-growth", disks.growth, 64),
    *in_modes("disk-shrinkage", disks.shrinkage, 256),
    *in_modes("disk-full-quorum", disks.full_quorum, 256, CLUSTER_MODES),
    *in_modes("disk-full-restart", disks.full_restart, 256, CLUSTER_MODES),
    *in_modes("refusals-memory", refusals.memory, 32),
    *in_modes("refusals-disk", refusals.disk, 256),
]
