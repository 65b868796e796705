"""The stores on which the work runs, and the checks that follow all work."""

from collections.abc import Iterator
from enum import StrEnum
from itertools import product

import pytest
import redis

from harness.bounds import MIB, memory_bound
from harness.cluster import Mode, new_cluster
from harness.process import Lab
from harness.server import Server, Settings
from memory.cap import Cap
from memory.store import Topology

# A full store uses this much of its limit, like 245 of 256 MiB.
FULLNESS = 0.955

FILLER = "f" * 8000


class Fill(StrEnum):
    """The state of a store's memory. All but the first have `memory.max`."""

    UNLIMITED = "unlimited"
    EMPTY = "empty"
    FULL = "full"
    # A full store that evicts keys.
    CACHE = "cache"


def stores(*fills: Fill, sample: str = "") -> pytest.MarkDecorator:
    """Runs a test in each topology with each fill. CI runs the combinations in `sample`, such as `follower-full`."""

    def combinations() -> Iterator[object]:
        for topology, fill in product(Topology, fills):
            yield pytest.param(topology, fill, marks=() if f"{topology}-{fill}" in sample.split() else pytest.mark.long)

    return pytest.mark.parametrize(("mode", "fill"), list(combinations()))


def client(server: Server) -> redis.Redis:
    """Returns a client with redis-py's defaults, which resends its commands after a timeout or a closed connection."""
    return redis.Redis(port=server.resp_port)


class Store:
    """A running store without data. The clients connect to `entry`."""

    def __init__(self, lab: Lab, topology: Topology, fill: Fill, memory_max: int, code_allowance: int) -> None:
        self._fill = fill
        self._memory_max = memory_max

        settings: Settings = {} if fill is Fill.UNLIMITED else {"memory.max": memory_max}
        if fill is Fill.CACHE:
            settings["memory.policy"] = "evict"
        self.cluster = new_cluster(lab, topology.mode, settings).start_and_wait()
        self.cluster.wait_until_balanced()

        self.leader = self.cluster.leader()
        self.entry = self.cluster.follower() if topology is Topology.FOLLOWER else self.leader

        bound = memory_bound(memory_max, clustered=topology.mode is not Mode.STANDALONE, partitioned=False)
        self._cap = None if fill is Fill.UNLIMITED else Cap(self.cluster.nodes, bound + code_allowance, kill=False)
        if self._cap:
            lab.cleanup.callback(self._cap.stop)

    def fill(self) -> None:
        """Adds filler keys to the test's own data, if the store should be full."""
        batch = 0
        while self._fill in (Fill.FULL, Fill.CACHE) and self._used_bytes() < FULLNESS * self._memory_max - MIB / 2:
            with self.leader.connect() as connection:
                connection.pipeline([("SET", f"filler:{batch}:{number}", FILLER) for number in range(60)])

            batch += 1
            assert batch < 4 * self._memory_max / MIB, "the store does not fill up"

    def _used_bytes(self) -> int:
        memory = self.leader.get_json("/v1/stats")["memory"]
        return int(memory["used"] - memory["retired"])

    def closings(self) -> dict[str, int]:
        """Returns how many connections the nodes have closed for each reason that has occurred."""
        totals: dict[str, int] = {}
        for node in self.cluster.nodes:
            for name, count in node.metrics().items():
                if name.startswith("kvd_connections_closed_total") and count:
                    reason = name.split('"')[1]
                    totals[reason] = totals.get(reason, 0) + int(count)
        return totals

    def expect_within_bound(self) -> None:
        assert not (self._cap and self._cap.is_exceeded()), self._cap and self._cap.describe()

    def expect_undisturbed(self) -> None:
        assert self.closings() == {}
        self.expect_within_bound()
