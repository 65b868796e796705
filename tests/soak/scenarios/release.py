"""Deleted data must free its memory promptly."""

import time

from harness.bounds import MIB, RELEASE_S, memory_bound, mib
from harness.checks import expect
from harness.resp import is_error

from ..store import Store
from ..usage import read_usage
from ..values import value
from .writes import pipelines, pushes, strings, write


def expect_released(store: Store, action: str) -> None:
    """Checks the memory of a store that has just become empty. No request wakes the store in the meantime."""
    time.sleep(RELEASE_S)
    usages = [read_usage(node) for node in store.nodes]

    for node, usage in zip(store.nodes, usages, strict=True):
        node.expect_running()
        assert usage is not None

        metrics = node.metrics()
        used = int(metrics["kvd_memory_used_bytes"])
        figures = f"{RELEASE_S} s after {action}, {node.name} uses {mib(used)} and has {mib(usage.resident)} resident"

        # The commits that are retained for watches can take an eighth of the limit, and the empty index takes a little.
        retained = min(int(metrics["kvd_memory_buffers_bytes"]), store.memory_max // 8)
        used_max = retained + MIB + store.memory_max // 50
        resident_max = memory_bound(used_max, store.clustered, store.partitioned)

        if used > used_max or usage.resident > resident_max:
            store.report.fail(f"{figures}; expected at most {mib(used_max)} and {mib(resident_max)}")
        else:
            store.report.note(figures)


def idle_worker(store: Store) -> None:
    """Deletes a list on another connection than the one that wrote it, while that connection stays open and idle."""
    node = store.leader()

    # The test cannot choose the worker threads of its connections, so it tries several times.
    for _ in range(4):
        with node.connect() as producer, node.connect() as deleter:
            for pipeline in pipelines(pushes("list", 1000, 11_000_000), depth=20):
                errors = [reply for reply in producer.pipeline(pipeline) if is_error(reply)]
                expect(not errors, f"a push that fits was refused: {errors[:1]}")

            deleter.call("DEL", "list")
            expect_released(store, "DEL")


def delete(store: Store) -> None:
    """Empties a store that is more than half full, in three ways."""
    node = store.leader()
    data = store.memory_max * 6 // 10

    write(node, strings("key", 2000, data))
    write(node, (("DEL", key) for _, key, _ in strings("key", 2000, data)))
    expect_released(store, "DEL of strings")

    write(node, (("HSET", f"hash:{number // 40}", number, value(2000, number)) for number in range(data // 2000)))
    write(node, (("DEL", f"hash:{number}") for number in range(data // 2000 // 40 + 1)))
    expect_released(store, "DEL of hashes")

    write(node, strings("key", 20_000, data))
    write(node, [("FLUSHALL",)])
    expect_released(store, "FLUSHALL")
