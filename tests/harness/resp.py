"""A pipelining Redis client on top of hiredis. It never retries, so the caller sees the outcome of every attempt."""

import socket
from collections.abc import Sequence
from typing import Any, Self

import hiredis

from .checks import TIMEOUT_S, expect

Argument = str | int | bytes | memoryview
Command = tuple[Argument, ...]


def is_error(reply: object, prefix: str = "") -> bool:
    return isinstance(reply, hiredis.ReplyError) and str(reply).startswith(prefix)


class Connection:
    def __init__(self, port: int, address: str = "127.0.0.1") -> None:
        self._socket = socket.create_connection((address, port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = hiredis.Reader()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def send(self, commands: Sequence[Command]) -> None:
        # The annotations of hiredis wrongly allow only tuples of one element.
        self._socket.sendall(b"".join(map(hiredis.pack_command, commands)))  # type: ignore[arg-type]

    def receive(self) -> Any:
        """Returns the next reply. An error reply is returned, not raised."""
        while (reply := self._reader.gets()) is False:
            chunk = self._socket.recv(1 << 16)
            if not chunk:
                raise ConnectionError("the server closed the connection")
            self._reader.feed(chunk)

        return reply

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        self.send(commands)
        return [self.receive() for _ in commands]

    def call(self, *arguments: Argument) -> Any:
        """Executes one command, which must succeed."""
        [reply] = self.pipeline([arguments])
        expect(not is_error(reply), f"{arguments[0]!r} failed: {reply}")
        return reply
