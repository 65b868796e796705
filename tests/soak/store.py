"""A standalone server or a cluster under test."""

import json
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

from .bounds import DISK_GRACE_S, MIB, disk_bound, memory_bound
from .checks import TIMEOUT_S, expect, wait_until
from .monitor import Monitor
from .node import UNAVAILABLE, Node, Settings
from .options import Options
from .report import Report

PARTITIONS = 64


class Mode(Enum):
    STANDALONE = "standalone"
    CLUSTER = "cluster"
    PARTITIONS = "partitions"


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


class Store:
    def __init__(self, options: Options, setup: Setup, report: Report, cleanup: ExitStack) -> None:
        self.setup = setup
        self.report = report
        self.clustered = setup.mode is not Mode.STANDALONE
        self.memory_max = setup.memory_mib * MIB

        self.partitioned = setup.mode is Mode.PARTITIONS
        count = setup.cluster_size if self.clustered else 1
        disk_size = disk_bound(self.memory_max) + 16 * MIB
        paths = [report.directory / f"{setup.name}{number + 1}" for number in range(count)]
        self.nodes = [Node(options, path, disk_size, cleanup) for path in paths]

        secret = report.directory / f"{setup.name}.secret"
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(32))
        for node in self.nodes:
            node.configure(self._settings(node, secret))

        bound = memory_bound(self.memory_max, self.clustered, self.partitioned) + setup.code_allowance
        history = "history.versions" in setup.settings
        self.monitor = Monitor(self.nodes, bound, setup.disk_grace_s, kill=options.kill, history=history)

    def _settings(self, node: Node, secret: Path) -> Settings:
        settings: Settings = {"memory.max": self.memory_max}
        if self.setup.evict:
            settings["memory.policy"] = "evict"

        if self.clustered:
            settings["cluster.nodes"] = [peer.peer_address for peer in self.nodes]
            settings["cluster.listen"] = node.peer_address
            settings["cluster.secret_file"] = str(secret)

        if self.setup.mode is Mode.PARTITIONS:
            settings["cluster.partitions"] = PARTITIONS

        return settings | self.setup.settings

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.should_run and not node.paused]

    def leader(self) -> Node:
        """Returns the leader of an unpartitioned cluster, and otherwise the first running node."""
        if self.setup.mode is not Mode.CLUSTER:
            return self.running()[0]

        leaders: list[Node] = []

        def find_problem() -> str | None:
            leaders.extend(node for node in self.running() if node.metrics()["kvd_cluster_leads"])
            return None if leaders else "the cluster has no leader"

        wait_until(find_problem)
        return leaders[0]

    def follower(self) -> Node:
        leader = self.leader()
        return [node for node in self.running() if node is not leader][-1]

    def wait_until_synced(self, timeout_s: float = TIMEOUT_S) -> None:
        """Waits until every node is ready and every replica is up to date. The store's memory may be full."""
        wait_until(self._find_unsynced, timeout_s)

    def _find_unsynced(self) -> str | None:
        for node in self.running():
            node.expect_running()

        for node in self.running():
            try:
                health = json.loads(node.request("GET", "/v1/health"))
                alarms = [alarm["code"] for alarm in health["alarms"]]
                if alarms or health["copies"] < min(3, len(self.nodes)):
                    counts = {code: alarms.count(code) for code in alarms}
                    return f"{node.name} reports {health['copies']} up-to-date copies and the alarms {counts}"

                node.request("GET", "/readyz?synced")
            except UNAVAILABLE as error:
                return f"{node.name} is unavailable: {error}"

        return None


@contextmanager
def running_store(options: Options, setup: Setup, report: Report) -> Iterator[Store]:
    """Starts a store. Afterwards, adds its figures and its breaches to the report, even if the test has failed."""
    with ExitStack() as cleanup:
        store = Store(options, setup, report, cleanup)
        try:
            for node in store.nodes:
                node.start()
            store.wait_until_synced(3 * TIMEOUT_S)

            yield store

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
