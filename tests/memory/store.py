"""A nearly full store under a memory cap, which can restore its data after a case."""

from contextlib import closing
from enum import StrEnum
from functools import partial
from http.client import HTTPConnection
from typing import Any
from urllib.parse import quote

from harness.bounds import MIB, memory_bound, mib
from harness.checks import TIMEOUT_S, expect, wait_while
from harness.cluster import Mode, new_cluster
from harness.process import Lab
from harness.resp import is_error
from harness.server import Server

from .cap import Cap
from .datasets import NEW_PREFIX, Dataset
from .templates import MACROS, expand, key

# The filler is written in batches of about 1 MB. FILLER_KEY is the first key of the first batch.
FILLER_BATCH = "mset [filler:{}:# " + "KILOBYTE" * 8 + "]125"
FILLER_KEY = "filler:0:0"

# After a case, `memory.buffers` must fall to within this amount of its level before the first case.
BUFFERS_SLACK = 4 * MIB

POLL_INTERVAL_S = 0.02


class Topology(StrEnum):
    """A mode of the store, together with the node to which the clients connect."""

    STANDALONE = "standalone"
    LEADER = "leader"
    FOLLOWER = "follower"
    # The clients connect to a node that does not lead the partition of the tagged keys, but leads others.
    PARTITIONS = "partitions"

    @property
    def mode(self) -> Mode:
        return Mode.CLUSTER if self in (Topology.LEADER, Topology.FOLLOWER) else Mode(self.value)


class Store:
    def __init__(self, lab: Lab, topology: Topology, dataset: Dataset, kill: bool, code_allowance: int) -> None:
        self.topology = topology
        self.dataset = dataset
        self.cluster = new_cluster(lab, topology.mode, {"memory.max": dataset.memory_max}).start_and_wait()
        self.cluster.wait_until_balanced()

        # The store has few partitions, so it does not get the margin that 64 partitions need.
        bound = memory_bound(dataset.memory_max, clustered=topology.mode is not Mode.STANDALONE, partitioned=False)
        self.cap = Cap(self.cluster.nodes, bound + code_allowance, kill)
        lab.cleanup.callback(self.cap.stop)

        self._contents = dict(dataset.contents)
        self._etags: dict[str, str | None] = {}
        self._leader = self.cluster.leader(key(""))
        self._key_count = 0
        # The statistics of each node before the first case.
        self._filled: dict[Server, Any] = {}

    def entry(self) -> Server:
        self._leader = self.cluster.leader(key(""))
        return self.cluster.follower(key("")) if self.topology in (Topology.FOLLOWER, Topology.PARTITIONS) else self._leader

    def fill(self) -> None:
        """Writes the dataset and the filler, unless an earlier case has done that."""
        if self._filled:
            return

        for name in self._contents:
            self._create(name)

        filler: list[str] = []
        while self._used_bytes() < self.dataset.fullness * self.dataset.memory_max - MIB / 2:
            filler.append(FILLER_BATCH.format(len(filler)))
            self._write(filler[-1:])
        self._contents[FILLER_KEY] = filler
        self._etags[FILLER_KEY] = self._etag(FILLER_KEY)

        self.cluster.wait_until_synced()
        self._key_count = self._leader.call("DBSIZE")
        self._filled = {node: stats(node) for node in self.cluster.nodes}

    def restore(self) -> None:
        """Removes the keys that a case has created, and rewrites the keys that it has changed."""
        self._leader = self.cluster.leader(key(""))
        changed = [name for name in self._contents if self._etag(name) != self._etags[name]]
        if changed or self._leader.call("DBSIZE") != self._key_count:
            self._leader.request("DELETE", f"/v1/keys?prefix={NEW_PREFIX}")

        with self._leader.connect() as connection:
            connection.call("SCRIPT", "FLUSH")
            for name in changed:
                connection.call("DEL", name)
            connection.call("SELECT", 1)
            if connection.call("DBSIZE"):
                connection.call("FLUSHDB")

        for name in changed:
            self._create(name)

        wait_while(self._delete_late_keys)

    def probe(self, node: Server) -> None:
        """Checks that small requests of a new client succeed. The SET may fail only if the case has filled the store."""
        with node.connect() as connection:
            connection.call("PING")
            connection.call("GET", "k1")
            [reply] = connection.pipeline([("SET", key(NEW_PREFIX + "-probe"), "v")])
            # In a small store, a large response that is not read counts towards `memory.max`, and fills it.
            may_be_full = self.dataset is Dataset.SMALL
            is_full = is_error(reply, "OOM") and (may_be_full or data_bytes(stats(node)) > data_bytes(self._filled[node]))
            expect(not is_error(reply) or is_full, f"a small SET failed while other clients stalled: {reply}")
            connection.call("DEL", key(NEW_PREFIX + "-probe"))

        node.get_json("/v1/health")

    def wait_until_released(self) -> None:
        """Waits until each node has noticed that the clients have left, and has released their buffers."""

        def find_problem() -> str | None:
            for node, before in self._filled.items():
                buffers = client_buffer_bytes(stats(node))
                if buffers > client_buffer_bytes(before) + BUFFERS_SLACK:
                    return f"{node.name} still has {mib(buffers)} of buffers"
            return None

        wait_while(find_problem, interval_s=POLL_INTERVAL_S)

    def expect_large_read(self, node: Server) -> None:
        if key("paged") in self._contents:
            found = len(node.call("GET", key("paged")))
            expect(found == len(MACROS["VALUE"]), f"after the load, a large value has {found} bytes")
        else:
            expect(node.call("ECHO", MACROS["VALUE"]) == MACROS["VALUE"].encode(), "after the load, a large ECHO differs")

    def _delete_late_keys(self) -> str | None:
        """Reports a wrong number of keys. A request that was sent completely can still create keys after its client has left."""
        key_count = self._leader.call("DBSIZE")
        if key_count == self._key_count:
            return None

        self._leader.request("DELETE", f"/v1/keys?prefix={NEW_PREFIX}")
        return f"expected {self._key_count} keys after restoring the data, found {key_count}"

    def _used_bytes(self) -> int:
        """Returns the memory that counts towards the limit, without the memory that is about to be freed."""
        memory = stats(self._leader)["memory"]
        return int(memory["used"] - memory["retired"])

    def _create(self, name: str) -> None:
        def find_problem() -> str | None:
            self._leader.call("DEL", name)
            return self._try_write(self._contents[name])

        wait_while(find_problem)
        self._etags[name] = self._etag(name)

    def _write(self, templates: list[str]) -> None:
        wait_while(partial(self._try_write, templates))

    def _try_write(self, templates: list[str]) -> str | None:
        """Returns the first error. A write can fail while the memory of deleted keys is not free yet."""
        with self._leader.connect() as connection:
            for start in range(0, len(templates), 100):
                replies = connection.pipeline([tuple(expand(template)) for template in templates[start : start + 100]])
                if error := next(filter(is_error, replies), None):
                    return f"writing the data fails: {error}"
        return None

    def _etag(self, name: str) -> str | None:
        with closing(HTTPConnection(self._leader.host.address, self._leader.http_port, timeout=TIMEOUT_S)) as connection:
            connection.request("HEAD", f"/v1/keys/{quote(name)}")
            return connection.getresponse().getheader("ETag")


def stats(node: Server) -> Any:
    return node.get_json("/v1/stats")


def client_buffer_bytes(node_stats: Any) -> int:
    """Leaves out the changes that are retained for watches, which stay when the clients have left."""
    charged = sum(node_stats["client_memory"][f"{purpose}_bytes"] for purpose in ("connection", "forwarded", "transaction"))
    return int(max(charged, node_stats["memory"]["buffers"] - node_stats["watch"]["retained_bytes"]))


def data_bytes(node_stats: Any) -> int:
    return int(node_stats["key_bytes"] + node_stats["value_bytes"])
