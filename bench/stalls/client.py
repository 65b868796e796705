"""Sends encoded requests, and stores the responses unparsed, so that the client takes little CPU time from the server."""

import functools
import select
import socket
from typing import Any

import hiredis

from harness.checks import TIMEOUT_S, Failure, expect
from harness.resp import encode
from harness.server import Server
from memory.templates import expand

CHUNK_BYTES = 256 * 1024

# The response to one of these requests marks the end of a pipeline.
LAST_COMMAND = encode("ECHO", "end-of-job")
LAST_REPLY = b"$10\r\nend-of-job\r\n"
LAST_HTTP_REQUEST = b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n"


@functools.lru_cache(maxsize=24)
def encode_pipeline(*templates: str) -> bytes:
    """Encodes commands in the notation of tests/memory/templates.py, followed by LAST_COMMAND.

    A template can start with a count, as in `100 get k%`. The command is then repeated, with its number in place of each `%`.
    """
    commands = []
    for template in templates:
        words = expand(template)
        if not words[0].isdecimal():
            commands.append(encode(*words))
            continue

        for number in map(str, range(int(words[0]))):
            commands.append(encode(*[word.replace("%", number) for word in words[1:]]))
    return b"".join([*commands, LAST_COMMAND])


def exchange(port: int, requests: bytes) -> list[bytes]:
    """Sends and receives concurrently, until LAST_REPLY arrives or the server closes the connection."""
    unsent = memoryview(requests)
    chunks = []
    tail = b""

    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setblocking(False)

        while tail != LAST_REPLY:
            readable, writable, _ = select.select([connection], [connection] if unsent else [], [], TIMEOUT_S)
            expect(readable or writable, f"the server has neither read nor responded for {TIMEOUT_S} s")

            if readable:
                chunk = connection.recv(CHUNK_BYTES)
                if not chunk:
                    break
                chunks.append(chunk)
                tail = (tail + chunk[-len(LAST_REPLY) :])[-len(LAST_REPLY) :]
            if writable:
                unsent = unsent[connection.send(unsent[:CHUNK_BYTES]) :]

    return chunks


def parse_replies(chunks: list[bytes]) -> list[Any]:
    """Returns the replies before LAST_REPLY. Fails if a reply is an error."""
    received = b"".join(chunks)
    reader = hiredis.Reader()
    reader.feed(received)

    replies = []
    while (reply := reader.gets()) is not False:
        if isinstance(reply, hiredis.ReplyError):
            raise Failure(f"expected a result, found {reply}")
        replies.append(reply)

    expect(received.endswith(LAST_REPLY), f"the server closed the connection after {len(replies)} replies")
    return replies[:-1]


def execute(server: Server, *templates: str) -> list[Any]:
    return parse_replies(exchange(server.resp_port, encode_pipeline(*templates)))
