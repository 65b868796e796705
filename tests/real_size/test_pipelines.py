"""Long pipelines and transactions. Each starts with an INCR, whose result shows if the client has sent it again."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from harness.checks import wait_until
from harness.server import Server
from real_size.ioredis import run_ioredis
from real_size.stores import Fill, Store, client, stores


def load(server: Server, name: str = "load", distinct_keys: int = 100_000) -> list[Any]:
    pipeline = client(server).pipeline(transaction=False)
    pipeline.incr(f"runs:{name}")
    for number in range(100_000):
        pipeline.set(f"{name}:{number % distinct_keys}", f"{number:500}")
    return pipeline.execute()


def overwrites(server: Server) -> list[Any]:
    return load(server, distinct_keys=100)


def gets(server: Server) -> list[Any]:
    # With long keys, the requests exceed the kernel's buffers on any machine. A follower serves these reads itself.
    keys = [f"{number:100}" for number in range(100)]
    client(server).mset({key: key * 5 for key in keys})

    pipeline = client(server).pipeline(transaction=False)
    for number in range(100_000):
        pipeline.get(keys[number % len(keys)])
    return pipeline.execute()


def pairs(server: Server, count: int = 1_000, value_bytes: int = 10_000) -> list[Any]:
    pipeline = client(server).pipeline(transaction=False)
    pipeline.incr("runs:pairs")
    for number in range(count):
        pipeline.set("pair", f"{number:{value_bytes}}")
        pipeline.get("pair")
    return pipeline.execute()


def large_pairs(server: Server) -> list[Any]:
    return pairs(server, count=100, value_bytes=100_000)


def check_waiting_commands(server: Server) -> None:
    """Valkey sometimes makes redis-py time out and resend this pipeline, so it cannot supply the results."""
    pipeline = client(server).pipeline(transaction=False)
    pipeline.incr("runs:waiting")
    expected: list[Any] = [1]
    for number in range(1_000):
        element = b"%10000d" % number
        pipeline.rpush("queue", element)
        pipeline.blpop(["queue"], 1)
        expected += [1, [b"queue", element]]
        if number % 100 == 50:
            pipeline.keys("runs:waiting")
            pipeline.blpop(["queue"], 0.01)
            expected += [[b"runs:waiting"], None]

    replies = [list(reply) if isinstance(reply, tuple) else reply for reply in pipeline.execute()]
    expect_same("the waiting commands", replies, expected)


def appends(server: Server) -> list[Any]:
    transaction = client(server).pipeline()
    for _ in range(2_000):
        transaction.append("appended", "a" * 100)
    return transaction.execute()


def ioredis_pipeline(server: Server) -> list[Any]:
    return list(run_ioredis("pipeline", server))


def stream_that_changes_its_type(server: Server) -> list[Any]:
    writer = client(server)
    with ThreadPoolExecutor() as threads:
        reading = threads.submit(client(server).xread, {"stream": 0}, block=4_000)
        wait_until("XREAD to block", lambda: writer.info("clients")["blocked_clients"] or reading.done())

        writer.set("stream", "text")
        writer.delete("stream")
        writer.xadd("stream", {"field": "value"}, id="1-1")
        return [reading.result()]


# These jobs store little, so they also work in a full store.
JOBS: list[Callable[[Server], list[Any]]] = [
    overwrites,
    gets,
    pairs,
    large_pairs,
    appends,
    ioredis_pipeline,
    stream_that_changes_its_type,
]


def expect_same(name: str, replies: list[Any], expected: list[Any]) -> None:
    """Reports only the first difference, because pytest would take minutes to compare the lists."""
    for index, (reply, expected_reply) in enumerate(zip(replies, expected, strict=True)):
        if reply != expected_reply:
            pytest.fail(f"reply {index} of {name} is {reply!r:.200}, but should be {expected_reply!r:.200}")


@pytest.mark.needs("test-packages")
@stores(Fill.UNLIMITED, Fill.FULL, sample="standalone-full")
def test_pipelines_give_the_results_of_valkey(store: Store, valkey: Server) -> None:
    store.fill()
    check_waiting_commands(store.entry)
    for job in JOBS:
        expect_same(job.__name__, job(store.entry), job(valkey))
        store.expect_undisturbed()


@stores(Fill.UNLIMITED, Fill.CACHE, sample="standalone-cache")
def test_a_bulk_load_completes(store: Store, valkey: Server) -> None:
    store.fill()
    expect_same("load", load(store.entry), load(valkey))
    store.expect_undisturbed()
