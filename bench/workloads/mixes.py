"""The requests of four typical applications. Every server gets the same seeded sequence of operations."""

import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass

from harness.resp import Argument, encode

from .datasets import key_name, member_name
from .scripts import TOKEN_BUCKET, sha

ZIPF_EXPONENT = 0.99


@dataclass(frozen=True)
class Operation:
    """The commands that an application sends together."""

    requests: bytes
    replies: int
    # For a cache lookup, the request that stores the value after a miss.
    on_miss: bytes = b""
    # Whether `requests` change a key.
    writes: bool = False


@dataclass(frozen=True)
class Mix:
    setup: list[bytes]
    operations: list[Operation]
    # Whether the memory is limited, so that the operations must cause evictions.
    evicts: bool = False


def reading(*requests: bytes) -> Operation:
    return Operation(b"".join(requests), len(requests))


def writing(*requests: bytes) -> Operation:
    return Operation(b"".join(requests), len(requests), writes=True)


def zipf(generator: random.Random, keys: int, count: int) -> list[int]:
    weights = itertools.accumulate(rank**-ZIPF_EXPONENT for rank in range(1, keys + 1))
    return generator.choices(range(keys), cum_weights=list(weights), k=count)


def sessions(generator: random.Random, scale: float, count: int) -> Mix:
    """Reads a session and extends its expiry. One operation in ten stores the session instead of extending it."""
    sizes = generator.choices([256, 1_024, 4_096], k=int(5_000 * scale))
    stores = [encode("SET", key_name(key), "s" * size, "EX", 1_800) for key, size in enumerate(sizes)]

    operations = []
    for key in generator.choices(range(len(sizes)), k=count):
        write = stores[key] if generator.random() < 0.1 else encode("EXPIRE", key_name(key), 1_800)
        operations.append(writing(encode("GET", key_name(key)), write))
    return Mix(stores, operations)


def cache(generator: random.Random, scale: float, count: int) -> Mix:
    """Looks up a key, and stores it after a miss. The memory limit is the size of a fifth of the values."""
    sizes = generator.choices([100, 1_000, 10_000, 50_000], weights=[60, 33, 6, 1], k=int(100_000 * scale))
    cached = range(len(sizes) // 5)
    lookups = zipf(generator, len(sizes), count)
    stores = {key: encode("SET", key_name(key), "c" * sizes[key], "EX", 3_600) for key in {*cached, *lookups}}

    operations = [Operation(encode("GET", key_name(key)), 1, on_miss=stores[key]) for key in lookups]
    setup = [stores[key] for key in reversed(cached)]
    limit = encode("CONFIG", "SET", "maxmemory", sum(map(len, setup)), "maxmemory-policy", "allkeys-lfu")
    return Mix([limit, *setup], operations, evicts=True)


def limiter(generator: random.Random, scale: float, count: int) -> Mix:
    """Limits half of the users with a token bucket in Lua, and the others with a fixed window in a transaction."""
    script = sha(TOKEN_BUCKET)

    operations = []
    for time_ms, user in enumerate(zipf(generator, int(20_000 * scale), count)):
        key = key_name(user)
        if user % 2 == 0:
            operations.append(writing(encode("EVALSHA", script, 1, key, 100, 10, time_ms)))
        else:
            operations.append(writing(encode("MULTI"), encode("INCR", key), encode("EXPIRE", key, 60, "NX"), encode("EXEC")))
    return Mix([encode("SCRIPT", "LOAD", TOKEN_BUCKET)], operations)


def leaderboard(generator: random.Random, scale: float, count: int) -> Mix:
    """Raises a score (50%), reads a player's rank and score (30%), or lists the best ten players (20%)."""
    players = [member_name(player) for player in range(int(100_000 * scale))]
    scores: list[Argument] = [word for player in players for word in (generator.randrange(100_000), player)]

    operations = []
    for player in generator.choices(players, k=count):
        choice = generator.random()
        if choice < 0.5:
            operations.append(writing(encode("ZINCRBY", "board", generator.randint(1, 100), player)))
        elif choice < 0.8:
            operations.append(reading(encode("ZREVRANK", "board", player), encode("ZSCORE", "board", player)))
        else:
            operations.append(reading(encode("ZREVRANGE", "board", 0, 9, "WITHSCORES")))
    return Mix([encode("ZADD", "board", *scores)], operations)


# Each function takes a factor for the number of keys, and the number of operations.
MIXES: dict[str, Callable[[random.Random, float, int], Mix]] = {
    "sessions": sessions,
    "cache": cache,
    "limiter": limiter,
    "leaderboard": leaderboard,
}

# BullMQ generates its own load.
MIX_NAMES = [*MIXES, "bullmq"]
