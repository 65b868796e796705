"""Tests a redis-py lock, a `limits` rate limiter and a coredis subscriber. libraries/run.py runs their full test suites."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Literal

import coredis
import limits
import pytest
import redis
from limits.strategies import FixedWindowRateLimiter, RateLimiter, SlidingWindowCounterRateLimiter

from harness.checks import TIMEOUT_S
from harness.server import Server


@pytest.fixture
def url(server: Server) -> str:
    """Returns the URL of a database other than the default."""
    return f"redis://{server.resp_address}/1"


@pytest.fixture
def client(url: str) -> redis.Redis:
    return redis.Redis.from_url(url, socket_timeout=TIMEOUT_S)


def in_threads(count: int, call: Callable[[], object]) -> list[object]:
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(lambda _: call(), range(count)))


def test_a_lock_is_held_extended_and_released(client: redis.Redis) -> None:
    with client.lock("lock", timeout=1_000) as held:
        assert not client.lock("lock").acquire(blocking=False)
        held.extend(1_000)
        assert client.ttl("lock") > 1_000
    assert not client.exists("lock")


def test_a_lock_excludes_other_threads(client: redis.Redis) -> None:
    def increment() -> None:
        with client.lock("lock", sleep=0.001, blocking_timeout=TIMEOUT_S):
            client.set("sum", int(client.get("sum") or 0) + 1)

    in_threads(100, increment)
    assert client.get("sum") == b"100"


@pytest.mark.parametrize("strategy", [FixedWindowRateLimiter, SlidingWindowCounterRateLimiter])
def test_a_rate_limiter_allows_exactly_its_limit(url: str, strategy: type[RateLimiter]) -> None:
    storage = limits.storage.storage_from_string(url, socket_timeout=TIMEOUT_S)
    limiter = strategy(storage)
    limit = limits.parse("50/day")

    assert in_threads(200, lambda: limiter.hit(limit, "user")).count(True) == 50

    storage.reset()
    assert limiter.test(limit, "user")


@pytest.mark.filterwarnings("ignore:Support for RESP2 will be removed")
@pytest.mark.parametrize("protocol", [2, 3])
def test_a_subscriber_gets_messages_in_order(url: str, client: redis.Redis, protocol: Literal[2, 3]) -> None:
    async def publish_and_receive() -> list[object]:
        async with coredis.Redis.from_url(url, protocol_version=protocol).pubsub(channels=["news"]) as messages:
            assert (await anext(messages))["type"] == "subscribe"

            assert client.publish("news", "command") == 1
            with client.pipeline() as transaction:
                transaction.publish("news", "transaction")
                transaction.execute()
            client.eval("redis.call('publish', ARGV[1], 'script')", 0, "news")
            return [(await anext(messages))["data"] for _ in range(3)]

    assert asyncio.run(asyncio.wait_for(publish_and_receive(), TIMEOUT_S)) == [b"command", b"transaction", b"script"]
