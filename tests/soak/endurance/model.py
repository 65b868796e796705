"""Decides whether a key's contents agree with the acknowledged writes.

- Normally, a key must have exactly the items of its last acknowledged write.
- A key with a TTL may also be missing, once the TTL has passed since the write was sent.
- Eviction removes a whole key, and later writes create it again. A cache may therefore have any suffix of the items. The check
  still detects stale values and gaps, but it cannot tell a lost key from an evicted key.
- After a write with an unknown outcome, the key may be in its state before or after that write. The write could also take effect
  later, so the load never uses that key's name again.
"""

import math
import time
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from harness.checks import expect
from harness.resp import Command

from .kinds import Item, Kind, expected_bytes, found_bytes


@dataclass(frozen=True)
class State:
    key: str
    kind: Kind
    items: tuple[Item, ...] = ()
    # This is the earliest time of expiry, on the monotonic clock.
    expires_at: float = math.inf

    @cached_property
    def size(self) -> int:
        return sum(item.size for item in self.items)

    def allows(self, found: bytes, eviction: bool) -> bool:
        if not found and time.monotonic() >= self.expires_at:
            return True

        first = 0
        size = self.size
        while eviction and size > len(found):
            size -= self.items[first].size
            first += 1

        return found == expected_bytes(self.kind, self.items[first:])


@dataclass(frozen=True)
class Write:
    slot: int
    command: Command
    before: State
    after: State
    value_bytes: int = 0


def check(reply: Any, candidates: list[State], eviction: bool) -> bool:
    """Checks that a key is in one of the candidate states. Returns whether the key exists."""
    found = found_bytes(candidates[0].kind, reply)
    allowed = any(state.allows(found, eviction) for state in candidates)

    sizes = " or ".join(str(state.size) for state in candidates)
    expect(allowed, f"an acknowledged write to {candidates[0].key} is lost: expected {sizes} bytes, found {len(found)} others")
    return bool(found)
