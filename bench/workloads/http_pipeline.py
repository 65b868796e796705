"""An HTTP/1.1 client that pipelines encoded requests, which Python's own client cannot do."""

import socket
from collections.abc import Iterable, Sequence
from contextlib import ExitStack

from harness.checks import TIMEOUT_S, Failure, expect
from harness.server import Server


def encode_http(line: str, body: str = "", content_type: str = "application/json") -> bytes:
    """Encodes a request, such as `GET /v1/stats`, without a token."""
    headers = f"Content-Type: {content_type}\r\nContent-Length: {len(body)}\r\n" if body else ""
    return f"{line} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n{body}".encode()


class HttpPipeline:
    """One connection, which adds the server's token to each request. Closing `stack` closes it."""

    def __init__(self, stack: ExitStack, server: Server) -> None:
        self._socket = stack.enter_context(socket.create_connection((server.host.address, server.http_port), TIMEOUT_S))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = stack.enter_context(self._socket.makefile("rb"))
        self._authorization = f"Authorization: Bearer {server.token}\r\n".encode() if server.token else b""

    def exchange(self, requests: Sequence[bytes]) -> list[bytes]:
        """Sends requests that must succeed in one write, and returns the bodies of the responses."""
        self.send(requests)
        return [self.receive() for _ in requests]

    def send(self, requests: Sequence[bytes]) -> None:
        self._socket.sendall(b"".join(request.replace(b"\r\n", b"\r\n" + self._authorization, 1) for request in requests))

    def receive(self, expected: int | None = None) -> bytes:
        """Returns the body of the next response, which must have the expected status, or by default be a success."""
        status, *headers = self._head()
        lengths = [int(header.split(b":")[1]) for header in headers if header.lower().startswith(b"content-length:")]
        body = self._reader.read(sum(lengths))

        if not status.startswith(f"HTTP/1.1 {expected or 2}".encode()):
            raise Failure(f"expected {expected or 'a success'}, found {status.decode().strip()} {body.decode()}")
        return body

    def _head(self) -> Iterable[bytes]:
        while (line := self._reader.readline()) != b"\r\n":
            expect(line, "expected a response, found a closed connection")
            yield line
