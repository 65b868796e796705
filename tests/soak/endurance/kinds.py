"""Maps every value type to one abstraction: a sequence of items that grows at its end and is trimmed at its start."""

from collections.abc import Sequence
from enum import Enum
from itertools import chain
from typing import Any, NamedTuple

from harness.resp import Command

from ..values import value


class Item(NamedTuple):
    number: int
    size: int

    def content(self) -> memoryview:
        return value(self.size, self.number)


class Kind(Enum):
    STRING = "string"
    APPENDED = "appended"
    HASH = "hash"
    SET = "set"
    LIST = "list"
    SORTED_SET = "sorted"
    STREAM = "stream"


# A command on these kinds can write only one item.
SINGLE_ITEM = (Kind.STRING, Kind.APPENDED, Kind.STREAM)


def add_command(kind: Kind, key: str, items: Sequence[Item]) -> Command:
    contents = [item.content() for item in items]
    pairs: list[Command] = [(item.number, item.content()) for item in items]

    match kind:
        case Kind.STRING:
            return ("SET", key, *contents)
        case Kind.APPENDED:
            return ("APPEND", key, *contents)
        case Kind.HASH:
            return ("HSET", key, *chain.from_iterable(pairs))
        case Kind.SET:
            return ("SADD", key, *contents)
        case Kind.LIST:
            return ("RPUSH", key, *contents)
        case Kind.SORTED_SET:
            return ("ZADD", key, *chain.from_iterable(pairs))
        case Kind.STREAM:
            return ("XADD", key, f"{items[0].number}-1", "field", *contents)


def trim_command(kind: Kind, key: str, removed: Sequence[Item], kept: int) -> Command:
    """Returns a command that removes the oldest items, and leaves the others even if the oldest items were evicted before."""
    match kind:
        case Kind.HASH:
            return ("HDEL", key, *(item.number for item in removed))
        case Kind.SET:
            return ("SREM", key, *(item.content() for item in removed))
        case Kind.LIST:
            return ("LTRIM", key, -kept, -1)
        case Kind.SORTED_SET:
            return ("ZREMRANGEBYSCORE", key, 0, removed[-1].number)
        case Kind.STREAM:
            return ("XTRIM", key, "MAXLEN", kept)
        case Kind.STRING | Kind.APPENDED:
            raise ValueError("a string cannot be trimmed")


def read_command(kind: Kind, key: str) -> Command:
    match kind:
        case Kind.STRING | Kind.APPENDED:
            return ("GET", key)
        case Kind.HASH:
            return ("HVALS", key)
        case Kind.SET:
            return ("SMEMBERS", key)
        case Kind.LIST:
            return ("LRANGE", key, 0, -1)
        case Kind.SORTED_SET:
            return ("ZRANGE", key, 0, -1)
        case Kind.STREAM:
            return ("XRANGE", key, "-", "+")


def found_bytes(kind: Kind, reply: Any) -> bytes:
    """Converts the reply to `read_command` to the form of `expected_bytes`."""
    if kind in (Kind.STRING, Kind.APPENDED):
        return reply or b""

    if kind is Kind.STREAM:
        return concatenate(kind, [content for _, (_, content) in reply])

    return concatenate(kind, reply)


def expected_bytes(kind: Kind, items: Sequence[Item]) -> bytes:
    return concatenate(kind, [bytes(item.content()) for item in items])


def concatenate(kind: Kind, contents: list[bytes]) -> bytes:
    unordered = kind in (Kind.HASH, Kind.SET)
    return b"".join(sorted(contents) if unordered else contents)
