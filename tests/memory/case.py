"""A case is the requests that each of many clients sends. The functions here build cases for both protocols."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypedDict, Unpack

from harness.resp import encode

from .datasets import Dataset
from .templates import expand

# A client opens a REST transaction first if its requests contain this text, and replaces the text with the ID.
TRANSACTION_ID = "TRANSACTION-ID"


@dataclass(frozen=True)
class Case:
    name: str
    # The first words of each Redis command, or the method and the path of a route as openapi.json has them.
    subjects: tuple[str, ...]
    # Returns the encoded requests. They are built on demand, because all cases together would need gigabytes.
    build: Callable[[], list[bytes]]
    is_http: bool
    # The default makes requests or responses of 4 MB add up to more than the bound leaves free.
    clients: int = 32
    # The number of times that each client repeats the requests in its pipeline.
    depth: int = 1
    # The number of responses that a client waits for, if it is not one for each request. An event of a watch counts as one.
    responses: int | None = None
    # A pattern for the errors that are correct, such as those of documented limits. The errors of a full store need no entry.
    errors: str | None = None
    # A Redis command that runs once before the clients start.
    setup: str | None = None
    # A Redis command that another client repeats, to give subscribers, watches or blocked clients something to receive.
    feed: str | None = None
    # The most times that clients which read are fed. A watch that falls behind by more than its backlog ends, as documented.
    feeds_max: int | None = None
    dataset: Dataset = Dataset.COMMON
    # Stalled clients stay connected for at least this long.
    stall_s: float = 0


class Options(TypedDict, total=False):
    clients: int
    depth: int
    responses: int
    errors: str
    setup: str
    feed: str
    feeds_max: int
    dataset: Dataset
    stall_s: float


def redis(name: str, *templates: str, **options: Unpack[Options]) -> Case:
    def build() -> list[bytes]:
        encoded = {template: encode(*expand(template)) for template in set(templates)}
        return [encoded[template] for template in templates]

    subjects = tuple(dict.fromkeys(" ".join(template.split()[:2]) for template in templates))
    return Case(name, subjects, build, is_http=False, **options)


def rest(
    name: str,
    route: str,
    target: str | None = None,
    body: Callable[[], object] = bytes,
    headers: Mapping[str, str] | None = None,
    **options: Unpack[Options],
) -> Case:
    """Returns a case for a route such as `GET /v1/keys/{key}`. A body other than bytes is sent as JSON, or as CBOR."""
    method, path = route.split()

    def build() -> list[bytes]:
        return [http_request(method, target or path, body(), headers or {})]

    return Case(name, (route,), build, is_http=True, **options)


def http_request(method: str, target: str, body: object, headers: Mapping[str, str]) -> bytes:
    fields = {"Host": "127.0.0.1", **headers}
    if isinstance(body, bytes):
        content = body
    elif fields.setdefault("Content-Type", "application/json") == "application/cbor":
        content = cbor(body)
    else:
        content = json.dumps(body, separators=(",", ":")).encode()

    if content or method in ("POST", "PUT"):
        fields["Content-Length"] = str(len(content))
    lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
    return "\r\n".join(lines).encode() + content


def cbor(item: object) -> bytes:
    """Encodes the types that the cases use, as RFC 8949 describes. kvd expects keys and values as byte strings."""

    def head(major_type: int, length: int) -> bytes:
        return bytes([major_type << 5 | length]) if length < 24 else bytes([major_type << 5 | 26]) + length.to_bytes(4)

    match item:
        case bytes():
            return head(2, len(item)) + item
        case str():
            return head(3, len(item.encode())) + item.encode()
        case list():
            return head(4, len(item)) + b"".join(map(cbor, item))
        case dict():
            return head(5, len(item)) + b"".join(cbor(name) + cbor(value) for name, value in item.items())
    raise TypeError(f"expected bytes, a string, a list or a dictionary, found {type(item)}")
