"""Describes how one command is measured."""

import enum
from dataclasses import dataclass

from .datasets import REQUESTS_MAX, Shape

CONTAINERS = ("MEMORY", "OBJECT", "XGROUP", "XINFO")
DEPTH = 16


class Effect(enum.Enum):
    """What a request does to the data. This limits the number of requests, and decides whether the next case needs new data."""

    READS = enum.auto()
    # Leaves data that is as good as new for other cases.
    UPDATES = enum.auto()
    # Can be repeated, but leaves different data.
    ALTERS = enum.auto()
    # Adds a member, or uses one up.
    PER_MEMBER = enum.auto()
    # Works once for each key.
    PER_KEY = enum.auto()
    ONCE = enum.auto()


@dataclass(frozen=True)
class Case:
    # The request, with the placeholders of datasets.py.
    template: str
    effect: Effect = Effect.READS
    # Distinguishes the cases of one command.
    note: str = ""
    # A command that is not measured. It runs first for each key, or for each member if it contains {member}.
    setup: str = ""
    # Whether a request that has done its work can have a zero, a null or an empty array in its reply.
    allows_empty: bool = False
    # Whether the requests for one key must run in order.
    is_ordered: bool = False
    depth: int = DEPTH
    # The command with which other clients subscribe to the case's messages.
    subscription: str = ""
    # A blocking command that other clients have sent. Each request serves one of them.
    serves: str = ""
    # Whether the request blocks, so that each request needs its own connection.
    blocks: bool = False

    @property
    def commands(self) -> list[str]:
        commands = [command.split() for command in self.template.split(" ; ")]
        return [" ".join(words[:2]) if words[0] in CONTAINERS else words[0] for words in commands]

    def __str__(self) -> str:
        name = f"{' + '.join(self.commands)} {self.note}".strip()
        return f"{name}, not pipelined" if self.depth == 1 else name

    def requests_max(self, shape: Shape) -> int:
        """Returns how many requests can do real work. A collection grows or shrinks by at most half."""
        limits = {Effect.PER_MEMBER: shape.keys * shape.size // 2, Effect.PER_KEY: shape.keys, Effect.ONCE: 1}
        return min(limits.get(self.effect, REQUESTS_MAX), REQUESTS_MAX)
