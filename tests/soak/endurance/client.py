"""Sends the workload to a store whose nodes come and go, and compares what it reads with the model."""

from collections.abc import Callable, Sequence
from typing import Any

from harness.checks import expect, wait_while
from harness.resp import Command, Connection, is_error

from ..store import Store
from .kinds import read_command
from .model import State, check
from .plan import Phase
from .workload import Workload

READS_PER_PIPELINE = 64

# An error with one of these phrases reports a failover or a restart. Every other error fails the test.
TRANSIENT = ("CLUSTERDOWN", "TRYAGAIN", "LOADING", "leader", "may or may not", "the store is closed")


class Client:
    def __init__(self, store: Store, workload: Workload, eviction: bool) -> None:
        """`eviction` says whether the store is a cache or a copy of a cache."""
        self.written_bytes = 0
        self.acknowledged = 0
        self.unknown = 0
        self.verified = 0

        self._store = store
        self._workload = workload
        self._eviction = eviction
        self._connection: Connection | None = None
        self._connections = 0

    def close(self) -> None:
        """Closes the connection. The next request connects to the next node."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def write(self, phase: Phase, interruption: Callable[[], None] | None = None) -> None:
        """Sends one pipeline of writes, and calls `interruption` while they are in flight."""
        writes = self._workload.next_pipeline(phase)

        # A HyperLogLog cannot return its members, so it is part of the load but not of the model.
        self._send([*(write.command for write in writes), ("PFADD", "distinct", self.acknowledged)])
        if interruption is not None:
            interruption()
        replies = self._receive(len(writes) + 1)

        unknown = []
        for write, reply in zip(writes, replies[:-1], strict=True):
            if isinstance(reply, Exception):
                self._workload.abandon(write)
                unknown.append(write)
            else:
                self._workload.acknowledge(write)
                self.acknowledged += 1
                self.written_bytes += write.value_bytes

        if unknown:
            self.unknown += len(unknown)
            self.verify([[write.before, write.after] for write in unknown])
            self._repeat_until_done([("DEL", write.before.key) for write in unknown])

    def verify_all(self) -> None:
        """Reads every key, including the deleted keys."""
        existing = self.verify([[state] for state in self._workload.states.values()])
        expect(existing > 0, "the store has lost or evicted every key")

    def verify(self, keys: list[list[State]]) -> int:
        """Compares each key with its candidate states, and returns the number of keys that exist."""
        existing = 0

        for start in range(0, len(keys), READS_PER_PIPELINE):
            batch = keys[start : start + READS_PER_PIPELINE]
            replies = self._repeat_until_done([read_command(states[0].kind, states[0].key) for states in batch])
            for states, reply in zip(batch, replies, strict=True):
                existing += check(reply, states, self._eviction)

        self.verified += existing
        return existing

    def _repeat_until_done(self, commands: Sequence[Command]) -> list[Any]:
        replies: list[Any] = []

        def find_problem() -> str | None:
            self._send(commands)
            replies[:] = self._receive(len(commands))
            return next((f"requests still fail: {reply}" for reply in replies if isinstance(reply, Exception)), None)

        wait_while(find_problem)
        return replies

    def _send(self, commands: Sequence[Command]) -> None:
        nodes = self._store.running()
        for node in nodes:
            node.expect_running()

        try:
            if self._connection is None:
                self._connections += 1
                self._connection = nodes[self._connections % len(nodes)].connect()
            self._connection.send(commands)
        except ConnectionError:
            # `_receive` reports the missing connection as an unknown outcome of every command.
            self.close()

    def _receive(self, count: int) -> list[Any]:
        """Returns `count` replies, with an exception in place of each reply whose outcome is unknown."""
        if self._connection is None:
            return [ConnectionError("the node refused or closed the connection")] * count

        replies: list[Any] = []
        try:
            while len(replies) < count:
                replies.append(self._connection.receive())
        except ConnectionError as error:
            self.close()
            replies += [error] * (count - len(replies))

        for error_text in (str(reply) for reply in replies if is_error(reply)):
            refused = error_text.startswith("OOM") or "full" in error_text
            transient = any(phrase in error_text for phrase in TRANSIENT)
            expect(transient and not refused, f"a request was refused: {error_text}")

            unknown_outcome = self._store.clustered and "may or may not" in error_text
            expect(not unknown_outcome, f"expected a cluster to close the connection, found the error {error_text}")

        return replies
