"""A job is the heavy work of one client, with the data that it needs and a check of its result."""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import KW_ONLY, dataclass

from driver import expect_equal

from harness.checks import expect
from memory.case import http_request
from memory.responses import HttpResponses

from .client import LAST_HTTP_REQUEST, encode_pipeline, exchange, execute, parse_replies
from .store import Store

# The header of an HTTP chunk can be in the middle of a JSON record.
CHUNK_HEADER = re.compile(rb"\r\n[0-9a-fA-F]+\r\n")


class Unsupported(Exception):
    """Valkey lacks a request of the job."""


@dataclass(frozen=True)
class Run:
    """One execution of a job. Only `send` is measured."""

    send: Callable[[], None]
    check: Callable[[], None]


@dataclass(frozen=True)
class Job(ABC):
    name: str

    @abstractmethod
    def prepare(self, store: Store, cleanup: ExitStack) -> Run:
        """Loads the data, and encodes the requests."""


@dataclass(frozen=True, kw_only=True)
class NamedJob(Job):
    """Commands are separated by semicolons, and use the notation of `encode_pipeline`."""

    # The commands that load the data.
    data: str = ""
    is_read_only: bool = False
    # A command that runs after the job, and its expected reply.
    effect: tuple[str, object] | None = None

    def load(self, store: Store) -> None:
        if store.loaded != self.data:
            store.reset()
            if self.data:
                execute(store.entry, *self.data.split(";"))
        store.loaded = self.data if self.is_read_only else None

    def check_effect(self, store: Store) -> None:
        if self.effect:
            command, expected = self.effect
            expect_equal(f"`{command}` after the job", execute(store.entry, command), [expected])


@dataclass(frozen=True)
class RespJob(NamedJob):
    commands: str
    # The expected `weight` of all replies.
    result: int | range

    def prepare(self, store: Store, cleanup: ExitStack) -> Run:
        self.load(store)
        requests = encode_pipeline(*self.commands.split(";"))
        chunks: list[bytes] = []

        def check() -> None:
            found = weight(parse_replies(chunks))
            is_expected = found in self.result if isinstance(self.result, range) else found == self.result
            expect(is_expected, f"expected replies with a weight of {self.result}, found {found}")
            self.check_effect(store)

        return Run(lambda: chunks.extend(exchange(store.entry.resp_port, requests)), check)


@dataclass(frozen=True)
class RestJob(NamedJob):
    # The method and the target.
    request: str
    # Bytes are sent as NDJSON, and any other body as JSON.
    body: Callable[[], object] = bytes
    _: KW_ONLY
    # A text, and the number of times that the response must contain it.
    contains: tuple[bytes, int] | None = None

    def prepare(self, store: Store, cleanup: ExitStack) -> Run:
        if store.entry.peer:
            raise Unsupported

        self.load(store)
        method, target = self.request.split()
        body = self.body()
        headers = {"Content-Type": "application/x-ndjson"} if body and isinstance(body, bytes) else {}
        requests = http_request(method, target, body, headers) + LAST_HTTP_REQUEST
        chunks: list[bytes] = []

        def check() -> None:
            received = b"".join(chunks)
            responses = HttpResponses()
            responses.feed(received)
            expect(not responses.errors, f"expected a result, found {sorted(responses.errors)[:1]}")
            expect_equal("the responses to the job and to the final request", responses.count, 2)

            if self.contains:
                text, count = self.contains
                expect_equal(f"the occurrences of {text.decode()}", CHUNK_HEADER.sub(b"", received).count(text), count)
            self.check_effect(store)

        return Run(lambda: chunks.extend(exchange(store.entry.http_port, requests)), check)


def weight(reply: object) -> int:
    """Sums up a reply. An integer counts as its value, a string as its whole kilobytes but at least 1, and a null as 0."""
    if isinstance(reply, bytes):
        return len(reply) // 1000 or 1
    if isinstance(reply, list):
        return sum(map(weight, reply))
    if isinstance(reply, int):
        return reply

    expect(reply is None, f"expected a result, found {reply}")
    return 0
