"""Checks that the settings in docs/from-redis.md let kvd handle values of Redis's sizes."""

import random
import re
import tomllib
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from harness.cluster import Mode, new_cluster
from harness.process import Lab
from harness.server import Settings

MANUAL = Path(__file__).parents[2] / "docs/from-redis.md"

MB = 1_000_000
STRING_BYTES_MAX = 512 << 20
LAST_BIT = 8 * STRING_BYTES_MAX - 1

# With partitions, OTHER_KEY is in another partition than KEY, and NEIGHBOUR_KEY is in the same.
KEY = "a"
OTHER_KEY = "b"
NEIGHBOUR_KEY = "{a}renamed"

# Three nodes on one machine can take longer than redis-py's default of 5 s to store a large value.
CLUSTER_TIMEOUT_S = 120

ROUTES = [
    (Mode.STANDALONE, "leader"),
    (Mode.CLUSTER, "leader"),
    (Mode.CLUSTER, "follower"),
    (Mode.PARTITIONS, "leader"),
    (Mode.PARTITIONS, "follower"),
]

pytestmark = [pytest.mark.long, pytest.mark.parametrize(("mode", "role"), ROUTES)]


def documented_settings() -> Settings:
    [block] = re.findall(r"```toml\n(\[limits\]\n.*?)```", MANUAL.read_text(), re.DOTALL)
    return {f"limits.{name}": value for name, value in tomllib.loads(block)["limits"].items()}


@pytest.fixture
def client(lab: Lab, mode: Mode, role: str) -> Iterator[redis.Redis]:
    """Yields a client of the node that has `role` for KEY. The store must be healthy after the test."""
    cluster = new_cluster(lab, mode, documented_settings()).start_and_wait()
    cluster.wait_until_balanced()
    node = cluster.leader(KEY) if role == "leader" else cluster.follower(KEY)

    options: dict[str, Any] = {} if mode is Mode.STANDALONE else {"socket_timeout": CLUSTER_TIMEOUT_S}
    with redis.Redis("127.0.0.1", node.resp_port, **options) as connected:
        yield connected
        cluster.wait_until_synced()
        assert connected.set(KEY, "small")


def checksum(value: object) -> int:
    """Returns a number to compare instead of a large value, which pytest would print."""
    assert isinstance(value, bytes)
    return zlib.crc32(value)


def test_a_value_of_100_mb_is_stored(client: redis.Redis) -> None:
    value = random.randbytes(100 * MB)

    assert client.set(KEY, value)

    assert checksum(client.get(KEY)) == checksum(value)


def test_the_last_bit_of_a_bitmap_is_set(client: redis.Redis) -> None:
    assert client.setbit(KEY, LAST_BIT, 1) == 0

    assert client.getbit(KEY, LAST_BIT) == 1
    assert client.bitcount(KEY) == 1
    with pytest.raises(redis.ResponseError, match="maximum allowed size"):
        client.append(KEY, "x")
    assert client.strlen(KEY) == STRING_BYTES_MAX


def test_a_string_of_150_mb_is_renamed(client: redis.Redis) -> None:
    value = random.randbytes(150 * MB)
    client.set(KEY, value)

    assert client.rename(KEY, OTHER_KEY)

    assert not client.exists(KEY)
    assert checksum(client.get(OTHER_KEY)) == checksum(value)


def test_a_list_of_150_mb_is_renamed(client: redis.Redis, mode: Mode) -> None:
    elements = [random.randbytes(1_000) for _ in range(1_000)]
    for _ in range(150):
        client.rpush(KEY, *elements)

    if mode is Mode.PARTITIONS:
        with pytest.raises(redis.exceptions.ClusterCrossSlotError):
            client.rename(KEY, OTHER_KEY)
    assert client.rename(KEY, NEIGHBOUR_KEY)

    assert not client.exists(KEY)
    assert client.llen(NEIGHBOUR_KEY) == 150 * len(elements)
    assert client.lrange(NEIGHBOUR_KEY, -len(elements), -1) == elements
