"""Tests a redis-py lock, a `limits` rate limiter and a coredis subscriber against a running kvd.
Usage: three_libraries.py URL. The full test suites, which take minutes, are in libraries/."""

import asyncio
import faulthandler
import sys
from concurrent.futures import ThreadPoolExecutor

import coredis
import limits
import redis

URL = sys.argv[1] + "/1"


def in_threads(count, call):
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(lambda _: call(), range(count)))


def lock(client):
    with client.lock("lock", timeout=1_000) as held:
        assert not client.lock("lock").acquire(blocking=False), "a lock was acquired twice"
        held.extend(1_000)
        assert client.ttl("lock") > 1_000, "a lock was not extended"
    assert not client.exists("lock"), "a lock was not released"

    def add():
        with client.lock("lock", sleep=0.001):
            client.set("sum", int(client.get("sum") or 0) + 1)

    in_threads(100, add)
    assert client.get("sum") == b"100", f"100 increments under a lock resulted in {client.get('sum')}"


def limiter():
    storage, limit = limits.storage.storage_from_string(URL), limits.parse("50/day")
    for strategy in (limits.strategies.FixedWindowRateLimiter, limits.strategies.SlidingWindowCounterRateLimiter):
        allowed = sum(in_threads(200, lambda: strategy(storage).hit(limit, "user")))
        assert allowed == 50, f"{strategy.__name__} allowed {allowed} of 200 requests, expected 50"
        storage.reset()
        assert strategy(storage).test(limit, "user"), "a limit was not reset"


async def subscriber(publisher, protocol):
    channel = f"news:{protocol}"
    async with coredis.Redis.from_url(URL, protocol_version=protocol).pubsub(channels=[channel]) as messages:
        assert (await anext(messages))["type"] == "subscribe"
        assert publisher.publish(channel, "command") == 1
        publisher.pipeline().publish(channel, "transaction").execute()
        publisher.eval("redis.call('publish', ARGV[1], 'script')", 0, channel)
        heard = [(await anext(messages))["data"] for _ in range(3)]
        assert heard == [b"command", b"transaction", b"script"], heard


def main():
    # Without a timeout, a lost message would hang the test.
    faulthandler.dump_traceback_later(120, exit=True)
    client = redis.Redis.from_url(URL)
    client.flushdb()
    lock(client)
    limiter()
    for protocol in (2, 3):
        asyncio.run(subscriber(client, protocol))
    print("the redis-py lock, the limits rate limiter and the coredis subscriber work")


main()
