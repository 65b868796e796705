"""The servers of one store, in any of kvd's modes."""

import binascii
import secrets
from collections import Counter
from collections.abc import Sequence
from enum import StrEnum
from typing import Generic, Self, TypeVar

from .checks import TIMEOUT_S, wait_until, wait_while
from .network import LOOPBACK, Host
from .process import Lab
from .server import UNAVAILABLE, Server, Settings

# The number of replicas that a cluster keeps by default.
COPIES = 3
SLOTS = 16_384

Node = TypeVar("Node", bound=Server)


class Mode(StrEnum):
    STANDALONE = "standalone"
    CLUSTER = "cluster"
    PARTITIONS = "partitions"


CLUSTER_MODES = [Mode.CLUSTER, Mode.PARTITIONS]


def slot_of(key: str) -> int:
    """Returns the hash slot of a key, or of its hash tag if it has one."""
    tag, closing_brace, _ = key.partition("{")[2].partition("}")
    hashed = tag if tag and closing_brace else key
    return binascii.crc_hqx(hashed.encode(), 0) % SLOTS


class Cluster(Generic[Node]):
    """Makes one store of servers that are not started yet. A standalone store has only one server."""

    def __init__(self, nodes: Sequence[Node], mode: Mode, partitions: int = 6) -> None:
        self.nodes = list(nodes)
        self.mode = mode
        if mode is Mode.STANDALONE:
            return

        secret = self.nodes[0].config.with_suffix(".secret")
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(32))

        settings: Settings = {"cluster.nodes": [node.cluster_address for node in nodes], "cluster.secret_file": str(secret)}
        if mode is Mode.PARTITIONS:
            settings["cluster.partitions"] = partitions
        for node in nodes:
            node.configure(settings | {"cluster.listen": node.cluster_address})

    def start_and_wait(self) -> Self:
        """Starts all nodes, and waits until they have formed the cluster."""
        for node in self.nodes:
            node.start()

        self.wait_until_synced(3 * TIMEOUT_S)
        return self

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.should_run and not node.paused]

    def leader(self, key: str = "") -> Node:
        """Waits until the running nodes agree that one of them leads the partition of `key`, and returns that node."""
        leaders: list[Node] = []

        def agree() -> bool:
            running = self.running()
            views = {self.leader_seen_by(node, key) for node in running}
            leaders.extend(node for node in running if views == {node})
            return bool(leaders)

        wait_until("the nodes to agree on a leader", agree)
        return leaders[0]

    def follower(self, key: str = "") -> Node:
        leader = self.leader(key)
        return [node for node in self.running() if node is not leader][-1]

    def leader_seen_by(self, node: Node, key: str = "") -> Node | None:
        """Returns the leader of the partition of `key`, if `node` responds and knows it."""
        if self.mode is Mode.STANDALONE:
            return node

        try:
            members = node.get_json("/v1/cluster")["members"]
            if self.mode is Mode.PARTITIONS:
                slot = slot_of(key)
                partitions = node.get_json("/v1/partitions")["partitions"]
                ids = [each.get("leader") for each in partitions if each["slots"][0] <= slot <= each["slots"][1]]
            else:
                ids = [member["id"] for member in members if member["role"] == "leader"]
        except UNAVAILABLE:
            return None

        addresses = [member["address"] for member in members if member["id"] in ids]
        return next((other for other in self.nodes if other.cluster_address in addresses), None)

    def wait_until_synced(self, timeout_s: float = TIMEOUT_S) -> None:
        """Waits until every running node is ready and every replica is up to date. The store's memory may be full."""
        wait_while(self._find_unsynced, timeout_s)

    def _find_unsynced(self) -> str | None:
        for node in self.running():
            node.expect_running()

        for node in self.running():
            try:
                health = node.get_json("/v1/health")
                alarms = Counter(alarm["code"] for alarm in health["alarms"])
                if alarms or health["copies"] < min(COPIES, len(self.nodes)):
                    return f"{node.name} reports {health['copies']} up-to-date copies and the alarms {dict(alarms)}"

                node.request("GET", "/readyz?synced")
            except UNAVAILABLE as error:
                return f"{node.name} is unavailable: {error}"

        return None

    def wait_until_balanced(self, timeout_s: float = TIMEOUT_S) -> None:
        """Waits until each partition has its preferred leader. Until then, leaders move, which can fail a request."""

        def is_balanced() -> bool:
            try:
                partitions = self.running()[0].get_json("/v1/partitions")["partitions"]
            except UNAVAILABLE:
                return False
            return all(each.get("leader") == each["wanted"][0] for each in partitions)

        if self.mode is Mode.PARTITIONS:
            wait_until("the preferred leaders", is_balanced, timeout_s)


def new_cluster(
    lab: Lab,
    mode: Mode,
    settings: Settings | None = None,
    *,
    name: str = "node",
    size: int = 3,
    partitions: int = 6,
    token: str = "",
    hosts: Sequence[Host] = (),
    cpus: Sequence[int] = (),
) -> Cluster[Server]:
    """Returns a store that is not started. Its nodes are named NAME1, NAME2 and so on, and run on `hosts` or on loopback."""
    hosts = hosts or [LOOPBACK] * (1 if mode is Mode.STANDALONE else size)
    nodes = [Server(lab, f"{name}{number}", settings, token=token, host=host, cpus=cpus) for number, host in enumerate(hosts, 1)]
    return Cluster(nodes, mode, partitions)
