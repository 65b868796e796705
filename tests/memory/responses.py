"""Incremental parsers that count complete responses and collect the errors, for RESP and for HTTP."""

import re
from collections.abc import Generator

import hiredis

ERROR_LENGTH_MAX = 300

CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: (\d+)")
# The routes for Redis pipelines report the errors of commands with status 200.
COMMAND_ERROR = re.compile(rb'\{"error":"([^"]*)')


class Responses:
    def __init__(self) -> None:
        self.count = 0
        self.errors: set[str] = set()
        # No further response follows a rejected subscription, or an HTTP error that closes the connection.
        self.is_ended_by_error = False

    def feed(self, received: bytes) -> None:
        raise NotImplementedError


class RespResponses(Responses):
    def __init__(self, has_nested_errors: bool = False, is_stream: bool = False) -> None:
        super().__init__()
        self._is_stream = is_stream
        self._has_nested_errors = has_nested_errors
        self._reader = hiredis.Reader(notEnoughData=self)

    def feed(self, received: bytes) -> None:
        self._reader.feed(received)

        while (reply := self._reader.gets()) is not self:
            self.count += 1
            for part in reply if self._has_nested_errors and isinstance(reply, list) else (reply,):
                if isinstance(part, hiredis.ReplyError):
                    self.errors.add(str(part)[:ERROR_LENGTH_MAX])
                    self.is_ended_by_error = self._is_stream


class HttpResponses(Responses):
    """An error starts with its status. The generators yield whenever they need more input."""

    def __init__(self, is_head: bool = False) -> None:
        super().__init__()
        # The body of the last response that had a Content-Length.
        self.body = b""
        self._is_head = is_head
        self._buffer = bytearray()
        self._parser = self._parse_responses()

    def feed(self, received: bytes) -> None:
        self._buffer += received
        next(self._parser)

    def _parse_responses(self) -> Generator[None, None, None]:
        while True:
            head = (yield from self._take_until(b"\r\n\r\n")).lower()
            status = int(head[9:12])
            if status < 200:
                continue

            self.body = b""
            if not self._is_head and b"\r\ntransfer-encoding: chunked" in head:
                yield from self._parse_chunks(has_events=b"text/event-stream" in head)
            elif not self._is_head and (length := CONTENT_LENGTH.search(head)):
                self.body = yield from self._take(int(length[1]))

            if status >= 400:
                self.errors.add(f"{status} {self._describe_problem()}")
                self.is_ended_by_error = b"\r\nconnection: close" in head
            else:
                self._collect_command_errors(self.body)
            self.count += 1

    def _parse_chunks(self, has_events: bool) -> Generator[None, None, None]:
        tail = b""
        while size := int((yield from self._take_until(b"\r\n")), 16):
            # The end of an event can straddle two chunks.
            chunk = tail + (yield from self._take(size + 2))[:-2]
            tail = chunk[-2:]

            if not has_events:
                self._collect_command_errors(chunk)
            elif b"event: lagged" in chunk:
                self.errors.add("the watch has lagged")
            else:
                # The data of a commit is an object, and the published messages end with an `l`.
                self.count += chunk.count(b"}\n\n") + chunk.count(b"l\n\n")

        yield from self._take_until(b"\r\n")

    def _collect_command_errors(self, body: bytes) -> None:
        self.errors.update(error[:ERROR_LENGTH_MAX].decode(errors="replace") for error in COMMAND_ERROR.findall(body))

    def _describe_problem(self) -> str:
        """Leaves out the request ID, so that equal errors have equal descriptions."""
        fields = re.findall(rb'"(?:code|detail)":"((?:[^"\\]|\\.)*)', self.body[:2000])
        return b": ".join(fields)[:ERROR_LENGTH_MAX].decode(errors="replace")

    def _take_until(self, delimiter: bytes) -> Generator[None, None, bytes]:
        while (end := self._buffer.find(delimiter)) < 0:
            yield
        return (yield from self._take(end + len(delimiter)))

    def _take(self, size: int) -> Generator[None, None, bytes]:
        while len(self._buffer) < size:
            yield

        taken = bytes(memoryview(self._buffer)[:size])
        del self._buffer[:size]
        return taken
