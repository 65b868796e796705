"""The data that the cases run on, and the placeholders with which their requests refer to it."""

import functools
import itertools
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from harness.rdb import string_payload
from harness.resp import encode

from .scripts import SCRIPTS, sha

REQUESTS_MAX = 32_000
BLOCK_REQUESTS = 500
# Multiplying by a prime that divides no size visits every key or member once, in a scattered order.
STRIDE = 7_919
TOMORROW = int(time.time()) + 86_400


def key_name(key: int) -> str:
    return f"key:{key:012}"


def member_name(member: int) -> str:
    return f"m:{member:012}"


def longitude(point: int) -> str:
    return f"{13 + point % 50 / 100:.2f}"


def latitude(point: int) -> str:
    return f"{52 + point // 50 / 100:.2f}"


@dataclass(frozen=True)
class Shape:
    keys: int
    # The bytes of each string, or the members of each collection.
    size: int

    def members(self, key: int) -> range:
        """Returns the members of a key. Neighbouring keys share half of them, so intersections and differences have results."""
        first = 1 + key % 2 * self.size // 2
        return range(first, first + self.size)

    def key(self, request: int) -> int:
        return request * STRIDE % self.keys

    def index(self, request: int) -> int:
        """Returns a position in the request's key. A position repeats only after all others have been used."""
        return (request // self.keys * STRIDE + self.key(request)) % self.size

    def member(self, request: int) -> int:
        return self.members(self.key(request))[self.index(request)]


# The placeholders that depend on the number of the request.
VARIABLES: dict[str, Callable[[Shape, int], object]] = {
    "{key}": lambda shape, request: key_name(shape.key(request)),
    "{neighbour}": lambda shape, request: key_name(shape.key(request) ^ 1),
    "{destination}": lambda shape, request: f"new:{shape.key(request):012}",
    "{member}": lambda shape, request: member_name(shape.member(request)),
    "{lex}": lambda shape, request: "[" + member_name(shape.member(request)),
    # The score of {member} in a sorted set, which is also its ID in a stream.
    "{score}": Shape.member,
    "{index}": Shape.index,
    # A bit that is set in the initial value of a string.
    "{bit}": lambda shape, request: shape.index(request) * 8 + 1,
    "{shorter}": lambda shape, request: shape.size - 1 - request // shape.keys,
    "{unique}": lambda _, request: f"u:{request * STRIDE % REQUESTS_MAX:012}",
    "{number}": lambda _, request: 1_000_000 + request,
    "{new_score}": lambda shape, request: f"{request * 31 % shape.size}.{request // shape.keys}5",
    "{unix_s}": lambda _, request: TOMORROW + request,
    "{unix_ms}": lambda _, request: (TOMORROW + request) * 1_000,
    "{longitude}": lambda shape, request: longitude(shape.member(request)),
    "{latitude}": lambda shape, request: latitude(shape.member(request)),
}


def bulk(word: object) -> bytes:
    text = word if isinstance(word, bytes) else str(word).encode()
    return b"$%d\r\n%s\r\n" % (len(text), text)


@functools.cache
def block(shape: Shape, variable: str, first: int) -> list[bytes]:
    return [bulk(VARIABLES[variable](shape, request)) for request in range(first, first + BLOCK_REQUESTS)]


def column(shape: Shape, variable: str, count: int) -> Iterator[bytes]:
    """Returns the encoded values of a variable. They are encoded on first use, and shared by all cases and servers."""
    blocks = (block(shape, variable, first) for first in range(0, count, BLOCK_REQUESTS))
    return itertools.islice(itertools.chain.from_iterable(blocks), count)


def expand(template: str, shape: Shape, count: int) -> Iterator[bytes]:
    """Returns `count` encoded requests. In the template, ` ; ` separates the commands of one request."""
    constants = {"{value}": "v" * shape.size, "{new_value}": "w" * shape.size, "{shared_member}": member_name(shape.size)}
    for name, script in SCRIPTS.items():
        constants[f"{{{name}}}"] = script
        constants[f"{{{name}_sha}}"] = sha(script)

    pattern = b""
    columns = []
    for command in template.split(" ; "):
        words = command.split()
        pattern += b"*%d\r\n" % len(words)
        for word in words:
            if word in VARIABLES:
                pattern += b"%s"
                columns.append(column(shape, word, count))
            elif word == "{payload}":
                pattern += bulk(string_payload(b"v" * shape.size)).replace(b"%", b"%%")
            else:
                pattern += bulk(constants[word] if word.startswith("{") else word).replace(b"%", b"%%")

    rows = zip(*columns, strict=True) if columns else itertools.repeat((), count)
    return (pattern % row for row in rows)


# The command that creates each kind of collection, and its arguments for one member.
COLLECTIONS: dict[str, tuple[str, Callable[[int], list[object]]]] = {
    "hash": ("HSET", lambda member: [member_name(member), 10**13 + member]),
    "list": ("RPUSH", lambda member: [member_name(member)]),
    "set": ("SADD", lambda member: [member_name(member)]),
    "zset": ("ZADD", lambda member: [member, member_name(member)]),
    "lexical zset": ("ZADD", lambda member: [0, member_name(member)]),
    "geo set": ("GEOADD", lambda member: [longitude(member), latitude(member), member_name(member)]),
    "HyperLogLog": ("PFADD", lambda member: [member_name(member)]),
}


@functools.cache
def member_arguments(kind: str, members: range) -> list[bytes]:
    _, arguments = COLLECTIONS[kind]
    return [bulk(word) for member in members for word in arguments(member)]


@dataclass(frozen=True)
class Dataset:
    kind: str
    shape: Shape

    def __str__(self) -> str:
        unit = {"string": " B", "counter": " digits"}.get(self.kind, "")
        return f"{self.shape.keys:,} x {self.kind} of {self.shape.size:,}{unit}"

    def requests(self) -> list[bytes]:
        """Returns the encoded requests that create the data."""
        return [request for key in range(self.shape.keys) for request in self.create(key)]

    def create(self, key: int) -> Iterator[bytes]:
        name = key_name(key)
        members = self.shape.members(key)
        if self.kind == "string":
            yield encode("SET", name, "v" * self.shape.size)
        elif self.kind == "counter":
            yield encode("SET", name, "5" * self.shape.size)
        elif self.kind == "stream":
            for member in members:
                yield encode("XADD", name, member, "field", member_name(member))
            yield encode("XGROUP", "CREATE", name, "group", 0)
        else:
            arguments = member_arguments(self.kind, members)
            words = [bulk(COLLECTIONS[self.kind][0]), bulk(name), *arguments]
            yield b"*%d\r\n" % len(words) + b"".join(words)
