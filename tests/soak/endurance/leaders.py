"""Transfers the leadership of a cluster while the load runs."""

from concurrent.futures import ThreadPoolExecutor

from harness.checks import wait_while

from ..store import Store
from .client import Client
from .plan import Phase


class Transfers:
    """Passes the leadership from node to node. With partitions, that is the leadership of the node group."""

    def __init__(self, store: Store, client: Client) -> None:
        self._store = store
        self._client = client
        self._count = 0
        self._unknown_outcomes = 0

    def transfer(self, phase: Phase) -> None:
        """Writes without a pause until the next node is the leader."""
        self._store.wait_until_synced()
        successor = self._successor()
        unknown_before = self._client.unknown

        with ThreadPoolExecutor(1) as pool:
            transferring = pool.submit(wait_while, lambda: self._try_transfer(successor))
            while not transferring.done():
                self._client.write(phase)
            transferring.result()

        self._count += 1
        self._unknown_outcomes += self._client.unknown - unknown_before

    def note_totals(self) -> None:
        # On a slow machine, a transfer can time out or coincide with an election, so an unknown outcome is not a failure.
        self._store.report.note(f"{self._count} leadership transfers left {self._unknown_outcomes} outcomes unknown")

    def _successor(self) -> str:
        """Returns the address of the member that follows the leader in the list of members."""
        members = self._store.nodes[-1].get_json("/v1/cluster")["members"]
        leader_index = next((index for index, member in enumerate(members) if member["role"] == "leader"), 0)
        return str(members[(leader_index + 1) % len(members)]["address"])

    def _try_transfer(self, successor: str) -> str | None:
        result = self._store.nodes[-1].kvcli("member", "lead", successor)
        return f"{successor} has not become the leader: {result.stderr.strip()}" if result.returncode else None
