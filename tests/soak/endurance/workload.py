"""Generates the writes, and keeps the state that each key should have.

Keys are drawn from numbered slots. A pipeline has at most one write for each key, so that an interrupted pipeline leaves only two
possible states for each key.
"""

import itertools
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from harness.bounds import MIB

from .kinds import SINGLE_ITEM, Item, Kind, add_command, trim_command
from .model import State, Write
from .plan import Phase

KINDS = [Kind.STRING, Kind.STRING, *Kind]

# Every pipeline writes to the hot key, which is a queue. It grows to several times a partition's equal share of the memory.
HOT_SLOT = -1
HOT_BYTES_MAX = 3 * MIB

PIPELINE_WRITES_MAX = 64
PIPELINE_BYTES_MAX = 600_000

# This is an estimate of the memory that an item needs in addition to its content.
ITEM_OVERHEAD = 64

# A TTL starts at the cluster's time, which can be slightly behind the time at which the write was sent.
CLOCK_TOLERANCE_S = 1


def weight(state: State) -> int:
    return state.size + ITEM_OVERHEAD * len(state.items)


class Workload:
    def __init__(self, seed: int, data_bytes_max: int, expiry: bool) -> None:
        self.states: dict[int, State] = {}
        self._rng = random.Random(seed)
        self._numbers = itertools.count(1)
        self._data_bytes = 0
        self._data_bytes_max = data_bytes_max
        self._expiry = expiry
        self._histories: dict[str, list[State]] | None = None

    @contextmanager
    def recording(self) -> Iterator[dict[str, list[State]]]:
        """Collects all states that each key may have while the body runs."""
        self._histories = {state.key: [state] for state in self.states.values()}
        try:
            yield self._histories
        finally:
            self._histories = None

    def next_pipeline(self, phase: Phase) -> list[Write]:
        writes = {write.slot: write for write in self._deletes()}
        value_bytes = 0

        for slot in (HOT_SLOT, *self._rng.sample(range(phase.keys), PIPELINE_WRITES_MAX)):
            if slot not in writes and value_bytes < PIPELINE_BYTES_MAX:
                writes[slot] = self._change(slot, phase)
                value_bytes += writes[slot].value_bytes

        return list(writes.values())

    def acknowledge(self, write: Write) -> None:
        self.states[write.slot] = write.after
        self._data_bytes += weight(write.after) - weight(write.before)
        self._record(write.before, write.after)

    def abandon(self, write: Write) -> None:
        """Forgets the key of a write whose outcome is unknown. The slot's next write uses a new key."""
        self.states.pop(write.slot, None)
        self._data_bytes -= weight(write.before)

        # The client deletes the key, and the write can still take effect after that.
        deleted = State(write.before.key, write.before.kind)
        added = tuple(item for item in write.after.items if item not in write.before.items)
        self._record(write.before, write.after, deleted, replace(write.after, items=added))

    def _record(self, before: State, *later: State) -> None:
        if self._histories is not None:
            self._histories.setdefault(before.key, [before]).extend(later)

    def _deletes(self) -> list[Write]:
        """Deletes random keys until the data is within its limit."""
        excess = self._data_bytes - self._data_bytes_max
        if excess <= 0:
            return []

        slots = [slot for slot, state in self.states.items() if state.items and slot != HOT_SLOT]
        writes = []
        while excess > 0:
            write = self._delete(slots.pop(self._rng.randrange(len(slots))))
            writes.append(write)
            excess -= weight(write.before)

        return writes

    def _change(self, slot: int, phase: Phase) -> Write:
        if slot not in self.states:
            kind = Kind.LIST if slot == HOT_SLOT else KINDS[slot % len(KINDS)]
            self.states[slot] = State(f"{slot}:{kind.value}:{next(self._numbers)}", kind)

        state = self.states[slot]
        full = state.size > HOT_BYTES_MAX if slot == HOT_SLOT else len(state.items) >= phase.members_max
        if not full:
            return self._add(slot, phase)

        return self._delete(slot) if state.kind is Kind.APPENDED else self._trim(slot)

    def _add(self, slot: int, phase: Phase) -> Write:
        before = self.states[slot]
        count = 1 if before.kind in SINGLE_ITEM else phase.members_per_write
        items = tuple(Item(next(self._numbers), self._rng.choice(phase.value_bytes)) for _ in range(count))
        command = add_command(before.kind, before.key, items)

        if before.kind is not Kind.STRING:
            after = State(before.key, before.kind, before.items + items)
        elif self._expiry and self._rng.random() < 0.5:
            ttl_s = self._rng.choice((1, 5, 60))
            command += ("EX", ttl_s)
            after = State(before.key, before.kind, items, time.monotonic() + ttl_s - CLOCK_TOLERANCE_S)
        else:
            after = State(before.key, before.kind, items)

        return Write(slot, command, before, after, sum(item.size for item in items))

    def _trim(self, slot: int) -> Write:
        """Removes the oldest items, so that at most half of the bytes or a single item remains."""
        before = self.states[slot]
        sizes = itertools.accumulate(item.size for item in reversed(before.items))
        kept = max(1, sum(size <= before.size // 2 for size in sizes))

        command = trim_command(before.kind, before.key, before.items[:-kept], kept)
        return Write(slot, command, before, State(before.key, before.kind, before.items[-kept:]))

    def _delete(self, slot: int) -> Write:
        before = self.states[slot]
        return Write(slot, ("DEL", before.key), before, State(before.key, before.kind))
