"""Sends a case from many connections in one event loop. All clients share the same encoded requests."""

import asyncio
import gc
import json
import socket
import struct
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from enum import StrEnum

from harness import usage
from harness.checks import TIMEOUT_S, expect
from harness.resp import encode
from harness.server import Server

from .case import TRANSACTION_ID, Case, http_request
from .responses import HttpResponses, Responses, RespResponses
from .templates import expand

CHUNK_BYTES = 256 * 1024

# With a small receive buffer, the kernel cannot take the responses that the server should have to hold.
STALLED_RECEIVE_BUFFER_BYTES = 16 * 1024

# The number of times that a case's feed is sent while its clients are stalled.
STALLED_FEEDS = 150

# A load has settled if no bytes have moved and the servers have been nearly idle for one interval.
SETTLE_INTERVAL_S = 0.15
IDLE_CPU_SHARE = 0.25
SETTLE_MAX_S = 8

CLOSED = "the server closed the connection"


class Behaviour(StrEnum):
    READ = "read"
    NO_READ = "no-read"
    # The client reads its responses, but never sends the end of its last request.
    PARTIAL = "partial"


class Load:
    """The clients of one case. Their connections and transactions stay open until `cleanup` ends them."""

    def __init__(self, case: Case, entry: Server, nodes: Sequence[Server], cleanup: ExitStack) -> None:
        self.errors: set[str] = set()

        self._case = case
        self._entry = entry
        self._nodes = nodes
        self._cleanup = cleanup
        self._moved_bytes = 0

        # The garbage collector would scan all partly parsed replies again and again. The clients would then pause for seconds,
        # and the server would close their connections as stalled.
        gc.disable()
        cleanup.callback(gc.enable)

        requests = case.build()
        self._requests = b"".join(requests) * case.depth
        self._response_count = case.responses or len(requests) * case.depth
        self._needs_transaction = case.is_http and TRANSACTION_ID.encode() in self._requests

    async def read(self, clients: int) -> None:
        """Runs clients until each has all its responses, or has lost its connection."""
        tasks = [asyncio.create_task(self._run_client(Behaviour.READ)) for _ in range(clients)]
        if self._case.feed:

            def is_fed(count: int) -> bool:
                return count == self._case.feeds_max or all(task.done() for task in tasks[:clients])

            await self._settle()
            tasks.append(asyncio.create_task(self._feed(is_fed)))

        await self._wait_while_moving(tasks)

    async def stall(self, behaviour: Behaviour, probe: Callable[[], None]) -> None:
        """Runs clients until they are stuck, and then calls `probe`. The server is free to close their connections."""
        tasks = [asyncio.create_task(self._run_client(behaviour)) for _ in range(self._case.clients)]
        await self._settle()
        if self._case.feed:
            await self._wait_while_moving([asyncio.create_task(self._feed(lambda count: count == STALLED_FEEDS))])

        await asyncio.to_thread(probe)
        if self._case.stall_s:
            await asyncio.sleep(self._case.stall_s)
            await asyncio.to_thread(probe)

        for task in tasks:
            if task.done():
                task.result()

    async def _wait_while_moving(self, tasks: list[asyncio.Task[None]]) -> None:
        pending = set(tasks)
        # A feed moves bytes even if no client receives anything.
        deadline = time.monotonic() + (1 if self._case.feed else 5) * TIMEOUT_S

        while pending:
            moved_bytes = self._moved_bytes
            done, pending = await asyncio.wait(pending, timeout=TIMEOUT_S / 2, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()

            is_moving = self._moved_bytes > moved_bytes and time.monotonic() < deadline
            expect(is_moving or not pending, f"{len(pending)} clients that read still wait for their responses")

    async def _settle(self) -> None:
        def cpu_seconds() -> float:
            return sum(usage.thread_cpu_seconds(node.pid) for node in self._nodes if node.is_running())

        deadline = time.monotonic() + SETTLE_MAX_S
        while time.monotonic() < deadline:
            moved_bytes = self._moved_bytes
            cpu_before_s = cpu_seconds()
            await asyncio.sleep(SETTLE_INTERVAL_S)

            is_idle = cpu_seconds() - cpu_before_s < IDLE_CPU_SHARE * SETTLE_INTERVAL_S
            # On a busy machine, a server that has work may have had no CPU time.
            is_runnable = any(usage.is_busy(node.pid) for node in self._nodes if node.is_running())
            if self._moved_bytes == moved_bytes and is_idle and not is_runnable:
                return

    async def _run_client(self, behaviour: Behaviour) -> None:
        responses = self._new_responses()
        try:
            port = self._entry.http_port if self._case.is_http else self._entry.resp_port
            connection = await self._connect(port, behaviour)

            requests = self._requests
            if self._needs_transaction:
                requests = requests.replace(TRANSACTION_ID.encode(), await self._begin_transaction(connection))

            sent = memoryview(requests)[:-3] if behaviour is Behaviour.PARTIAL else memoryview(requests)
            if behaviour is Behaviour.NO_READ:
                await self._send(connection, sent)
            else:
                await asyncio.gather(self._send(connection, sent), self._receive(connection, responses, self._response_count))
        except ConnectionError:
            self.errors.add(CLOSED)

        self.errors |= responses.errors

    def _new_responses(self) -> Responses:
        if self._case.is_http:
            return HttpResponses(is_head=self._requests.startswith(b"HEAD"))
        return RespResponses(has_nested_errors="exec" in self._case.subjects, is_stream=self._case.responses is not None)

    async def _begin_transaction(self, connection: socket.socket) -> bytes:
        responses = HttpResponses()
        await self._send(connection, memoryview(http_request("POST", "/v1/tx", {"mode": "read-write"}, {})))
        await self._receive(connection, responses, 1)
        expect(not responses.errors, f"a client could not begin a transaction: {responses.errors}")

        transaction_id: str = json.loads(responses.body)["id"]
        self._cleanup.callback(self._abort_transaction, transaction_id)
        return transaction_id.encode()

    def _abort_transaction(self, transaction_id: str) -> None:
        # The case may have ended the transaction, or the cap may have killed the server.
        with suppress(ConnectionError):
            self._entry.exchange("DELETE", f"/v1/tx/{transaction_id}")

    async def _feed(self, is_done: Callable[[int], bool]) -> None:
        """Repeats the case's feed, and ignores its errors, because the store may be full."""
        assert self._case.feed is not None
        request = memoryview(encode(*expand(self._case.feed)))
        connection = await self._connect(self._entry.resp_port, Behaviour.READ)
        responses = RespResponses()

        while not is_done(responses.count):
            await self._send(connection, request)
            await self._receive(connection, responses, responses.count + 1)

    async def _connect(self, port: int, behaviour: Behaviour) -> socket.socket:
        connection = self._cleanup.enter_context(socket.socket())
        connection.setblocking(False)
        # Closing resets the connection, so the server does not execute the rest of the requests during the next case.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        if behaviour is Behaviour.NO_READ:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, STALLED_RECEIVE_BUFFER_BYTES)

        await asyncio.get_running_loop().sock_connect(connection, (self._entry.host.address, port))
        return connection

    async def _send(self, connection: socket.socket, requests: memoryview) -> None:
        # If the server closes the connection, the receiving side reports that, after any error that the server has sent.
        with suppress(ConnectionError):
            for start in range(0, len(requests), CHUNK_BYTES):
                chunk = requests[start : start + CHUNK_BYTES]
                await asyncio.get_running_loop().sock_sendall(connection, chunk)
                await self._record_progress(len(chunk))

    async def _receive(self, connection: socket.socket, responses: Responses, count: int) -> None:
        while responses.count < count and not responses.is_ended_by_error:
            received = await asyncio.get_running_loop().sock_recv(connection, CHUNK_BYTES)
            if not received:
                raise ConnectionError(CLOSED)

            responses.feed(received)
            await self._record_progress(len(received))

    async def _record_progress(self, size: int) -> None:
        self._moved_bytes += size
        # A socket that is ready does not suspend its task, so one client could otherwise make all others look stalled.
        await asyncio.sleep(0)
