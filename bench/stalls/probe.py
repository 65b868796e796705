"""A process that sends small requests at a fixed rate, and records the longest response times.

Each connection sends one kind of request, so a stalled SET delays no GET. A connection skips its turns while it waits for a
response. The longest response time can therefore be up to INTERVAL_S shorter than the stall that caused it.
"""

import gc
import itertools
import multiprocessing
import select
import socket
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum
from multiprocessing.connection import Connection as Pipe

from harness.checks import TIMEOUT_S
from harness.resp import Connection, encode
from harness.server import Server
from memory.responses import HttpResponses, RespResponses

INTERVAL_S = 0.002

# These keys are spread over the buckets and partitions.
READ_KEYS = [f"probe:read:{number}" for number in range(64)]
WRITTEN_KEYS = [f"probe:write:{number}" for number in range(256)]

IDLE_CONNECTIONS_PER_WORKER = 8


class Kind(Enum):
    RESP_GET = "RESP GET"
    REST_GET = "REST GET"
    SET = "SET"


REQUESTS = {
    Kind.RESP_GET: [encode("GET", key) for key in READ_KEYS],
    Kind.REST_GET: [f"GET /v1/keys/{key} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode() for key in READ_KEYS],
    Kind.SET: [encode("SET", key, "v") for key in WRITTEN_KEYS],
}


@dataclass
class Delays:
    longest_s: dict[Kind, float] = field(default_factory=dict)
    errors: set[str] = field(default_factory=set)

    @property
    def get_s(self) -> float:
        return max(seconds for kind, seconds in self.longest_s.items() if kind is not Kind.SET)


class Probe:
    """Controls the process, which ends with `cleanup`."""

    def __init__(self, cleanup: ExitStack) -> None:
        # A forked process would share the encoded jobs, and cause copy-on-write faults in both processes.
        context = multiprocessing.get_context("spawn")
        self._pipe, child_pipe = context.Pipe()
        process = context.Process(target=serve, args=(child_pipe,))
        process.start()
        child_pipe.close()

        cleanup.callback(process.join)
        cleanup.callback(process.kill)

    def start(self, server: Server, workers: int) -> None:
        """Returns when all connections are open."""
        ports = {Kind.RESP_GET: server.resp_port, Kind.SET: server.resp_port}
        if not server.peer:
            ports[Kind.REST_GET] = server.http_port

        self._pipe.send((ports, workers))
        self._receive()

    def stop(self) -> Delays:
        """Waits for the outstanding responses, and returns the delays since `start`."""
        self._pipe.send(None)
        return self._receive()

    def _receive(self) -> Delays:
        if not self._pipe.poll(TIMEOUT_S):
            raise TimeoutError(f"a probe has had no response for {TIMEOUT_S} s")

        result: Delays | OSError = self._pipe.recv()
        if isinstance(result, OSError):
            raise result
        return result


class ProbeConnection:
    def __init__(self, kind: Kind, port: int, cleanup: ExitStack) -> None:
        self.socket = cleanup.enter_context(socket.create_connection(("127.0.0.1", port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.is_waiting = False

        self._kind = kind
        self._requests = itertools.cycle(REQUESTS[kind])
        self._responses = HttpResponses() if kind is Kind.REST_GET else RespResponses()
        self._sent_at = 0.0

    def send(self) -> None:
        self.is_waiting = True
        self._sent_at = time.monotonic()
        self.socket.sendall(next(self._requests))

    def receive(self, delays: Delays) -> None:
        received = self.socket.recv(4096)
        elapsed_s = time.monotonic() - self._sent_at
        if not received:
            raise ConnectionError(f"the server closed the connection of the {self._kind.value} probe")

        count_before = self._responses.count
        self._responses.feed(received)
        self.is_waiting = self._responses.count == count_before
        delays.longest_s[self._kind] = max(elapsed_s, delays.longest_s.get(self._kind, 0))

        while self._responses.errors:
            error = self._responses.errors.pop()
            # A job such as FLUSHALL removes the keys of the probes.
            if not error.startswith("404"):
                delays.errors.add(f"{self._kind.value} probe: {error}")


def serve(pipe: Pipe) -> None:
    gc.disable()
    gc.freeze()

    while True:
        ports, workers = pipe.recv()
        try:
            with ExitStack() as cleanup:
                delays = send_until_stopped(connect(ports, workers, cleanup), pipe)
            pipe.send(delays)
        except OSError as error:
            pipe.send(error)
            return
        gc.collect()


def connect(ports: dict[Kind, int], workers: int, cleanup: ExitStack) -> list[ProbeConnection]:
    """Opens a connection of each kind to each worker.

    kvd assigns a connection to a random worker among those that have the fewest. Idle connections first even out the counts. Any
    `2 * workers - 1` consecutive connections then reach every worker. A request on each ensures that they are accepted in order.
    """
    for _ in range(IDLE_CONNECTIONS_PER_WORKER * workers):
        cleanup.enter_context(Connection(ports[Kind.RESP_GET])).pipeline([("PING",)])

    connections = []
    for kind, port in ports.items():
        for _ in range(2 * workers - 1):
            connection = ProbeConnection(kind, port, cleanup)
            connection.send()
            while connection.is_waiting:
                connection.receive(Delays())
            connections.append(connection)
    return connections


def send_until_stopped(connections: list[ProbeConnection], pipe: Pipe) -> Delays:
    by_descriptor = {connection.socket.fileno(): connection for connection in connections}
    descriptors = [*by_descriptor, pipe.fileno()]
    delays = Delays()
    pipe.send(delays)

    next_turn = time.monotonic()
    is_stopping = False
    while not is_stopping or any(connection.is_waiting for connection in connections):
        now = time.monotonic()
        if now >= next_turn:
            next_turn = now + INTERVAL_S - (now - next_turn) % INTERVAL_S
            for connection in connections:
                if not connection.is_waiting and not is_stopping:
                    connection.send()

        readable, _, _ = select.select(descriptors, [], [], max(0, next_turn - time.monotonic()))
        for descriptor in readable:
            if descriptor in by_descriptor:
                by_descriptor[descriptor].receive(delays)
            else:
                pipe.recv()
                is_stopping = True

    return delays
