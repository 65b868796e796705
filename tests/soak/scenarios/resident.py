"""Loads that drive resident memory above the memory that kvd counts. The watchdog makes the main assertion."""

import itertools
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack

from harness.bounds import MIB, RELEASE_S, disk_bound, mib
from harness.checks import expect, wait_while
from harness.commands import describe
from harness.resp import Command

from ..store import Store
from ..values import value
from .writes import fill, pushes, strings, wait_until_writable, write, write_with_retries

MSET_KEYS = 250

# This is the default of limits.value_bytes_max.
VALUE_BYTES_MAX = 64 * MIB


def expect_well_filled(store: Store) -> None:
    """Checks that the store does not meet its bound by leaving most of its memory unused."""
    data = store.leader().metrics()["kvd_value_bytes"]
    expect(data > store.memory_max / 2, f"the full store has only {mib(data)} of values")


def awkward_strings(count: int) -> Iterator[Command]:
    """Yields MSETs of records that are just above 1,024 bytes. A hash tag keeps each MSET in one partition."""
    for first in range(0, count, MSET_KEYS):
        pairs: list[Command] = [(f"{{{first:09}}}:{index:020}", value(1000, first + index)) for index in range(MSET_KEYS)]
        yield ("MSET", *itertools.chain.from_iterable(pairs))


def fill_with_strings(store: Store) -> int:
    keys = MSET_KEYS * fill(store.leader(), awkward_strings(store.memory_max // 500))
    store.report.note(f"full at {keys} values of 1,000 bytes")
    expect_well_filled(store)
    return keys


def rounding(store: Store) -> None:
    """Fills the store with records that are just above one of the allocator's size classes."""
    fill_with_strings(store)
    store.wait_until_synced()


def gibibyte(store: Store) -> None:
    """Fills a large store, and then overwrites, reads, snapshots and reloads it while it is nearly full."""
    node = store.leader()
    write(node, pushes("list", 1000, 12_000_000))
    write(node, strings("spare", 50_000, store.memory_max // 20))
    keys = fill_with_strings(store)
    node.request("DELETE", "/v1/keys?prefix=spare:")

    with ExitStack() as cleanup:
        for _ in range(30):
            cleanup.enter_context(node.connect()).send([("LRANGE", "list", 0, -1)])

        node.request("POST", "/v1/admin/snapshot")
        write_with_retries(node, awkward_strings(keys // 2))
    store.report.note(f"before the restart, {store.monitor.figures(node)}")

    keys_before = node.call("DBSIZE")
    node.stop()
    node.start_and_wait()
    keys_after = node.call("DBSIZE")
    expect(keys_after == keys_before, f"expected {keys_before} keys after the restart, found {keys_after}")


def collection_cache(store: Store) -> None:
    """Lets lists displace hashes in a cache."""
    rng = random.Random(0)
    node = store.leader()

    write(node, (("HSET", f"hash:{rng.randrange(5000)}", number, value(500, number)) for number in range(300_000)))
    write(node, (("RPUSH", f"list:{rng.randrange(5000)}", value(3000, number)) for number in range(80_000)))

    expect_well_filled(store)


def shifting_cache(store: Store) -> None:
    """Replaces the contents of a cache several times, each time with values of another size."""
    for size in (200, 3000, 200_000, 700, 40_000):
        write(store.leader(), strings(f"size{size}", size, store.memory_max))
        store.report.note(f"after values of {size} bytes, {store.monitor.figures(store.leader())}")

    expect_well_filled(store)


def small_item(number: int) -> tuple[Command, Command]:
    """Returns the commands that write and delete a small string or a small member of a collection."""
    item = value(100 + number % 199, number)
    group = number // 400

    match number % 6:
        case 0:
            return ("HSET", f"hash:{group}", number, item), ("HDEL", f"hash:{group}", number)
        case 1:
            return ("SADD", f"set:{group}", item), ("SREM", f"set:{group}", item)
        case 2:
            return ("ZADD", f"sorted:{group}", number, item), ("ZREM", f"sorted:{group}", item)
        case _:
            return ("SET", f"string:{number}", item), ("DEL", f"string:{number}")


def fragmentation(store: Store) -> None:
    """Leaves a few small items on every page of the allocator, and then needs the free memory for large values."""
    node = store.leader()

    count = fill(node, (small_item(number)[0] for number in range(store.memory_max // 100)))
    store.report.note(f"full at {count} small items, {store.monitor.figures(node)}")

    deleted = random.Random(0).sample(range(count), count * 3 // 4)
    write(node, (small_item(number)[1] for number in deleted))
    time.sleep(RELEASE_S)
    store.report.note(f"after the deletes, {store.monitor.figures(node)}")

    count = fill(node, strings("large", 50_000, 2 * store.memory_max))
    store.report.note(f"full again at {count} values of 50 KB")
    expect_well_filled(store)


def scattered_members(count: int) -> Iterator[Command]:
    rng = random.Random(0)

    for first in range(0, count, 1000):
        pairs = ((str(rng.randrange(10**9)), f"member:{number:033}") for number in range(first, first + 1000))
        yield ("ZADD", "ranking", *itertools.chain.from_iterable(pairs))


def replay(store: Store) -> None:
    """Restarts a node whose journal has hundreds of large changes to one large sorted set."""
    write(store.leader(), scattered_members(800_000), depth=4)
    store.wait_until_synced()

    node = store.follower() if store.clustered else store.leader()
    store.report.note(f"before the restart, {store.monitor.figures(node)}")
    node.stop()
    node.start()
    store.wait_until_synced()

    members = node.call("ZCARD", "ranking")
    expect(members == 800_000, f"expected 800000 members after the restart, found {members}")


def slow_readers(store: Store) -> None:
    """Requests a list of 12 MB on 30 connections that never read."""
    node = store.leader()
    write(node, pushes("list", 1000, 12_000_000))

    with ExitStack() as cleanup:
        readers = [cleanup.enter_context(node.connect()) for _ in range(30)]
        for reader in readers:
            reader.send([("LRANGE", "list", 0, -1)])
        time.sleep(8)

    length = len(node.call("LRANGE", "list", 0, -1))
    expect(length == 12_000, f"expected 12000 elements, found {length}")


def catch_up(store: Store) -> None:
    """Makes a follower replace almost a full store with the leader's snapshot."""
    leader = store.leader()
    follower = store.follower()
    data = store.memory_max * 7 // 10
    write(leader, strings("key", 50_000, data))
    store.wait_until_synced()

    follower.stop()
    wait_until_writable(leader)

    # A log that still had all these writes would break the disk bound, so the follower needs a snapshot.
    for _ in range(disk_bound(data) // data + 1):
        write_with_retries(leader, strings("key", 50_000, data))
    fill(leader, strings("rest", 50_000, store.memory_max))

    log_start = len(follower.log.read_text())
    follower.start()
    store.wait_until_synced()

    downloaded = "downloading the leader's snapshot" in follower.log.read_text()[log_start:]
    expect(downloaded, f"{follower.name} caught up without a snapshot")
    wait_while(lambda: None if follower.metrics()["kvd_keys"] == leader.metrics()["kvd_keys"] else "the follower lacks keys")


def huge_values(store: Store) -> None:
    """Overwrites a huge value in a store that is half full, while a node restarts and catches up."""
    write(store.leader(), strings("key", 50_000, store.memory_max // 2 if store.clustered else store.memory_max * 2 // 5))

    # In a cluster, the bound covers values of up to an eighth of the limit.
    huge_value = random.Random(0).randbytes(store.memory_max // 8 if store.clustered else VALUE_BYTES_MAX)

    def overwrite(step: str) -> None:
        for _ in range(4):
            write_with_retries(store.leader(), [("SET", "huge", huge_value)])
        for node in store.nodes:
            store.report.note(f"{step}, {store.monitor.figures(node)}")

    overwrite("at first")

    restarted = store.follower() if store.clustered else store.leader()
    restarted.stop()
    if store.clustered:
        overwrite("without a follower")
    restarted.start()
    store.wait_until_synced()
    overwrite("after the restart")

    for node in store.nodes:
        expect(node.call("GET", "huge") == huge_value, f"{node.name} returns a different value")


def backup(store: Store) -> None:
    """Takes a backup and a snapshot of a full store, and then restarts all nodes."""
    keys = fill_with_strings(store)

    with tempfile.TemporaryDirectory(dir=store.report.directory) as location:
        for action in ("create", "verify"):
            result = store.leader().kvcli("backup", action, location)
            expect(result.returncode == 0, describe(result))

    for node in store.nodes:
        node.request("POST", "/v1/admin/snapshot?wait=true")

    for node in store.nodes:
        node.stop()
    for node in store.nodes:
        node.start()
    store.wait_until_synced()

    found = store.leader().call("DBSIZE")
    expect(found == keys, f"expected {keys} keys after the restart, found {found}")
