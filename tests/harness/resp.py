"""A pipelining Redis client on top of hiredis. It never retries, so the caller sees the outcome of every attempt."""

import re
import socket
import ssl
from collections.abc import Sequence
from typing import Any, Self

import hiredis

from .checks import TIMEOUT_S, Failure, expect

Argument = str | int | bytes | memoryview
Command = tuple[Argument, ...]

ARRAY_LENGTH = re.compile(rb"\n\*(\d+)")
ERROR = re.compile(rb"\n(-.*)\r")
# Also matches the replies of a command that found nothing to do: nulls, empty arrays, and integers below 1.
ERROR_OR_EMPTY = re.compile(rb"\n(-.*|[:$*]-\d|[:*]0)\r")


def encode(*arguments: Argument) -> bytes:
    # The annotations of hiredis wrongly allow only tuples of one element.
    encoded: bytes = hiredis.pack_command(arguments)  # type: ignore[arg-type]
    return encoded


def is_error(reply: object, prefix: str = "") -> bool:
    return isinstance(reply, hiredis.ReplyError) and str(reply).startswith(prefix)


class Connection:
    def __init__(self, port: int, address: str = "127.0.0.1", *, tls: ssl.SSLContext | None = None) -> None:
        self._socket = socket.create_connection((address, port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self._socket = tls.wrap_socket(self._socket)
        self._reader = hiredis.Reader()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, commands: Sequence[Command]) -> None:
        self.send_encoded(b"".join(encode(*command) for command in commands))

    def send_encoded(self, commands: bytes) -> None:
        self._socket.sendall(commands)

    def receive(self) -> Any:
        """Returns the next reply. An error reply is returned, not raised."""
        while (reply := self._reader.gets()) is False:
            self._reader.feed(self._receive_chunk())

        return reply

    def receive_result(self) -> Any:
        """Returns the next reply. Fails if it is an error, or an array with an error, as EXEC can return."""
        reply = self.receive()
        for part in reply if isinstance(reply, list) else [reply]:
            if isinstance(part, hiredis.ReplyError):
                raise Failure(f"expected a result, found {part}")
        return reply

    def skip(self, replies: int, forbidden: re.Pattern[bytes] = ERROR) -> None:
        """Discards all outstanding replies, none of which `receive` may have seen. Fails if a line matches `forbidden`.

        Counting lines is faster than parsing them, so one Python thread can keep a server busy. It requires RESP2, and that no
        string contains a line break or starts with `$`, `*`, `:` or `-`.
        """
        missing_lines = replies
        unfinished = b"\n"

        while missing_lines:
            received = unfinished + self._receive_chunk()
            last_break = received.rfind(b"\n")
            unfinished = received[last_break:]
            # Each of these lines is complete, and follows a line break.
            lines = received[: last_break + 1]
            if match := forbidden.search(lines):
                raise Failure(f"expected a result, found {match[1].decode()}")

            missing_lines -= lines.count(b"\n") - 1
            if b"$" in lines:
                missing_lines += lines.count(b"\n$") - lines.count(b"\n$-")
            if b"*" in lines:
                missing_lines += sum(map(int, ARRAY_LENGTH.findall(lines)))

    def _receive_chunk(self) -> bytes:
        chunk = self._socket.recv(1 << 16)
        if not chunk:
            raise ConnectionError("the server closed the connection")
        return chunk

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        self.send(commands)
        return [self.receive() for _ in commands]

    def call(self, *arguments: Argument) -> Any:
        """Executes one command, which must succeed."""
        [reply] = self.pipeline([arguments])
        expect(not is_error(reply), f"{arguments[0]!r} failed: {reply}")
        return reply
