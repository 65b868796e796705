"""Incompressible values that cost no copy, because they are slices of one buffer."""

import random

VALUE_BYTES_MAX = 200_000
OFFSETS = 1_000_003
NOISE = memoryview(random.Random(0).randbytes(OFFSETS + VALUE_BYTES_MAX))


def value(size: int, number: int) -> memoryview:
    """Returns `size` bytes that depend on `number`."""
    assert size <= VALUE_BYTES_MAX
    offset = number * 7919 % OFFSETS
    return NOISE[offset : offset + size]
