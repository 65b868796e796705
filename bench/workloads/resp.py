"""A RESP2 client that costs little CPU time, so that one Python thread can keep a server busy."""

import io
import re
import socket
from typing import Any

TIMEOUT_SECONDS = 60
ARRAY_LENGTH = re.compile(rb"\n\*(\d+)")
ERROR = re.compile(rb"\n(-.*)\r")
# Also matches the replies of a command that found nothing to do: nulls, empty arrays, and integers below 1.
ERROR_OR_EMPTY = re.compile(rb"\n(-.*|[:$*]-\d|[:*]0)\r")


class BenchmarkError(Exception):
    """A server did not do the work that was to be measured."""


class Connection:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = io.BufferedReader(self.socket.makefile("rb", buffering=0), 1 << 16)

    def close(self) -> None:
        self.reader.close()
        self.socket.close()

    def send(self, requests: bytes) -> None:
        self.socket.sendall(requests)

    def read(self) -> Any:
        """Parses one reply, and fails if it contains an error."""
        line = self.reader.readline()
        kind = line[:1]
        if kind == b"+":
            return line[1:-2]
        if kind not in (b":", b"$", b"*"):
            raise BenchmarkError(f"expected a result, found {line.decode().strip() or 'a closed connection'}")

        number = int(line[1:])
        if kind == b":":
            return number
        if number < 0:
            return None
        if kind == b"$":
            return self.reader.read(number + 2)[:-2]
        return [self.read() for _ in range(number)]

    def skip(self, replies: int, forbidden: re.Pattern[bytes] = ERROR) -> None:
        """Discards all outstanding replies, and fails if a line matches `forbidden`.

        Counting lines is much faster than parsing them. It requires that no string contains a line break, or starts with `$`,
        `*`, `:` or `-`.
        """
        missing_lines = replies
        while missing_lines:
            chunk = self.reader.read1(1 << 16)
            if not chunk:
                raise BenchmarkError("expected a result, found a closed connection")
            if not chunk.endswith(b"\n"):
                chunk += self.reader.readline()

            lines = b"\n" + chunk
            if match := forbidden.search(lines):
                raise BenchmarkError(f"expected a result, found {match[1].decode()}")

            missing_lines -= chunk.count(b"\n")
            if b"$" in chunk:
                missing_lines += lines.count(b"\n$") - lines.count(b"\n$-")
            if b"*" in chunk:
                missing_lines += sum(map(int, ARRAY_LENGTH.findall(lines)))
