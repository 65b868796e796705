"""A standalone server or a cluster under test."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from harness.bounds import DISK_GRACE_S, MIB, disk_bound, memory_bound
from harness.checks import expect, wait_until
from harness.cluster import Cluster, Mode
from harness.process import Lab
from harness.server import Settings

from .monitor import Monitor
from .node import Node
from .options import Options
from .report import Report

PARTITIONS = 64


@dataclass(frozen=True)
class Setup:
    mode: Mode
    memory_mib: int
    evict: bool = False
    cluster_size: int = 3
    # The nodes' names start with this word, which must be unique among the stores of a test.
    name: str = "node"
    disk_grace_s: float = DISK_GRACE_S
    # The memory bound is higher by this many bytes, for the code of a build that is not optimised.
    code_allowance: int = 0
    settings: Settings = field(default_factory=dict)


class Store(Cluster[Node]):
    def __init__(self, options: Options, setup: Setup, report: Report, cleanup: ExitStack) -> None:
        self.setup = setup
        self.report = report
        self.clustered = setup.mode is not Mode.STANDALONE
        self.partitioned = setup.mode is Mode.PARTITIONS
        self.memory_max = setup.memory_mib * MIB

        self.lab = Lab(options.bin_dir, report.directory, cleanup)
        settings: Settings = {"memory.max": self.memory_max}
        if setup.evict:
            settings["memory.policy"] = "evict"

        names = [f"{setup.name}{number + 1}" for number in range(setup.cluster_size if self.clustered else 1)]
        disk_size = disk_bound(self.memory_max) + 16 * MIB
        nodes = [Node(self.lab, name, settings, disk_size, options.file_system) for name in names]
        super().__init__(nodes, setup.mode, PARTITIONS)

        # A setup's own settings come last, because they can replace the number of partitions.
        for node in nodes:
            node.configure(setup.settings)

        bound = memory_bound(self.memory_max, self.clustered, self.partitioned) + setup.code_allowance
        history = "history.versions" in setup.settings
        self.monitor = Monitor(self.nodes, bound, setup.disk_grace_s, kill=options.kill, history=history)

    def leader(self, key: str = "") -> Node:
        """Returns the leader of an unpartitioned cluster, and otherwise the first running node.

        This method does not wait for all nodes to agree, because scenarios write while a follower is impaired.
        """
        if self.mode is not Mode.CLUSTER:
            return self.running()[0]

        leaders: list[Node] = []

        def find_leaders() -> list[Node]:
            leaders.extend(node for node in self.running() if node.metrics()["kvd_cluster_leads"])
            return leaders

        wait_until("a leader", find_leaders)
        return leaders[0]


@contextmanager
def running_store(options: Options, setup: Setup, report: Report) -> Iterator[Store]:
    """Starts a store. Afterwards, adds its figures and its breaches to the report, even if the test has failed."""
    with ExitStack() as cleanup:
        store = Store(options, setup, report, cleanup)
        try:
            yield store.start_and_wait()

            for node in store.running():
                node.expect_running()
        finally:
            store.monitor.stop()
            for node in store.nodes:
                report.note(store.monitor.figures(node))
            for breach in store.monitor.breaches.values():
                report.fail(breach)

    sampled = {sample.node for sample in store.monitor.samples}
    expect(len(sampled) == len(store.nodes), "a node never served its metrics, so its disk was not checked")
