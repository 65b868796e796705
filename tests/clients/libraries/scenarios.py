"""Concurrency scenarios that the Python libraries' own tests do not cover. run.py starts the server and runs them."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from redis.cache import CacheConfig

URL = os.environ["SERVER_URL"] + "/1"


def in_threads(count, call):
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(lambda _: call(), range(count)))


class TestDjangoRedis:
    def test_concurrent_increments_count_800_of_800(self):
        from django.conf import settings
        from django.core.cache import cache

        settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}})
        cache.set("count", 0)
        assert sorted(in_threads(800, lambda: cache.incr("count"))) == list(range(1, 801))
        assert cache.get("count") == 800


class TestRedisPy:
    def test_a_lock_excludes_other_threads_and_is_released(self):
        client = redis.Redis.from_url(URL)
        client.set("sum", 0)

        def add():
            with client.lock("lock", sleep=0.001, blocking_timeout=30):
                client.set("sum", int(client.get("sum")) + 1)

        # Run on one thread first, which fails immediately if a lock is never released.
        add()
        in_threads(199, add)
        assert client.mget("sum", "lock") == [b"200", None]

    def test_the_cache_follows_writes_of_scripts(self):
        writer = redis.Redis.from_url(URL)
        server = writer.info("server")
        if "kvd_version" not in server and [int(n) for n in server["redis_version"].split(".")] < [7, 4]:
            pytest.skip("redis-py refuses to cache for a redis-server before 7.4")
        reader = redis.Redis.from_url(URL, protocol=3, cache_config=CacheConfig())
        for _ in range(50):
            count = writer.eval("return redis.call('incr', KEYS[1])", 1, "cached")
            while int(reader.get("cached")) != count:
                pass
        hits = writer.info("stats")["keyspace_hits"]
        assert [reader.get("cached") for _ in range(100)] == [b"50"] * 100
        # An invalidation may still be in flight for each write.
        assert writer.info("stats")["keyspace_hits"] - hits <= 50
