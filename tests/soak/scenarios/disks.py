"""Disks must not fill by themselves, and a store must recover when another program has filled them."""

import time
from collections.abc import Iterator
from http.client import HTTPException

from harness.bounds import DISK_GRACE_S, MIB
from harness.checks import expect, wait_while
from harness.resp import Command

from ..store import Store
from .writes import overwrites, strings, wait_until_writable, write, write_with_retries

RECOVERY_TIMEOUT_S = 60


def growth(store: Store) -> None:
    """Overwrites 10 MB of data until more than the disk's size has been written."""
    node = store.leader()
    write(node, overwrites(node.disk.size + 64 * MIB))


def shrinkage(store: Store) -> None:
    """Deletes all data, and then leaves the store idle until the monitor applies the bound of an empty store."""
    node = store.leader()
    for _ in range(4):
        write(node, strings("key", 50_000, store.memory_max * 6 // 10))

    write(node, [("FLUSHALL",)])
    time.sleep(DISK_GRACE_S + 5)


def payload() -> Iterator[Command]:
    return strings("key", 50_000, 60_000_000)


def expect_recovery(store: Store) -> None:
    """Checks that the store becomes healthy and writable, and has the whole payload."""
    store.wait_until_synced(RECOVERY_TIMEOUT_S)
    wait_until_writable(store.leader())

    for node in store.nodes:
        with node.connect() as connection:
            for _, key, written in payload():
                expect(connection.call("GET", key) == written, f"{node.name} has lost the value of {key!r}")


def full_quorum(store: Store) -> None:
    """Makes two members short of space for a snapshot, while the third member still needs their logs."""
    absent = store.follower()
    absent.stop()
    wait_until_writable(store.leader())

    # A member can purge only the part of its log that two snapshots cover.
    for _ in range(2):
        write(store.leader(), payload())
        for node in store.running():
            node.request("POST", "/v1/admin/snapshot?wait=true")
    write(store.leader(), payload())

    for node in store.running():
        node.disk.fill()
    for node in store.running():
        try:
            node.request("POST", "/v1/admin/snapshot?wait=true")
        except HTTPException as error:
            store.report.note(f"{node.name} has no space for a snapshot: {error}")
    for node in store.running():
        node.disk.free()

    absent.start()
    expect_recovery(store)


def full_restart(store: Store) -> None:
    """Kills and starts a node while its disk is full."""
    node = store.follower()
    node.disk.fill()

    # Writes can fail until the full node has transferred its leaderships.
    write_with_retries(store.leader(), payload())

    node.kill()
    node.start()
    wait_while(lambda: node.find_unready("/metrics"))
    time.sleep(5)

    node.disk.free()
    expect_recovery(store)
