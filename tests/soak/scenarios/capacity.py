"""A store must accept the writes that fit in its memory."""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from harness.bounds import MIB, disk_bound, mib
from harness.checks import expect
from harness.resp import Command, is_error

from ..store import Store
from .writes import fill, pushes, strings, wait_until_writable, write, write_until_error, write_with_retries


def concurrent_eviction(store: Store) -> None:
    """Writes three times the size of a cache from 20 clients."""

    def client(number: int) -> list[object]:
        commands = strings(f"client{number}", 20_000, 3 * store.memory_max // 20)
        with store.nodes[number % len(store.nodes)].connect() as connection:
            return [connection.pipeline([command])[0] for command in commands]

    with ThreadPoolExecutor(20) as pool:
        replies = [reply for replies in pool.map(client, range(20)) for reply in replies]

    errors = [reply for reply in replies if is_error(reply)]
    expect(not errors, f"{len(errors)} of {len(replies)} SETs were refused: {errors[:1]}")


def cache_and_queue(store: Store) -> None:
    """Runs a cache beside a growing queue under the volatile policy, until the queue has displaced the whole cache."""
    node = store.leader()
    node.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")

    def cached(prefix: str) -> Iterator[Command]:
        return ((*command, "EX", "3600") for command in strings(prefix, 20_000, store.memory_max))

    queued_bytes = store.memory_max // 2
    write(node, cached("first"), depth=10)
    with ThreadPoolExecutor(2) as pool:
        cache = pool.submit(write, store.nodes[-1], cached("second"), 10)
        queue = pool.submit(write, node, pushes("queue", 1000, queued_bytes), 200)
        cache.result()
        queue.result()

    jobs = queued_bytes // 1000 + fill(node, pushes("queue", 1000, store.memory_max))
    store.report.note(f"full at {mib(1000 * jobs)} of jobs")
    length = node.call("LLEN", "queue")
    keys = node.call("DBSIZE")
    expect(length == jobs, f"expected {jobs} jobs in the queue, found {length}")
    expect(keys == 1, f"a write was refused although {keys} keys remain")

    # A node that its leaders have overfilled refuses to start.
    restarted = store.follower() if store.clustered else node
    restarted.stop()
    restarted.start()
    store.wait_until_synced()


def json_scripts(store: Store) -> None:
    """Decodes 2 MB of JSON in the scripts of eight clients, while the store is full."""
    node = store.leader()
    objects = 40_000
    document = "[" + '{"id":1,"name":"a product","price":12.5,"stock":7},' * objects + "0]"
    write(node, [("SET", "document", document)])
    fill(node, strings("key", 50_000, 2 * store.memory_max))

    def client(_: int) -> list[object]:
        script = "return #cjson.decode(redis.call('get', KEYS[1]))"
        with node.connect() as connection:
            return [connection.call("EVAL", script, "1", "document") for _ in range(3)]

    with ThreadPoolExecutor(8) as pool:
        replies = {reply for replies in pool.map(client, range(8)) for reply in replies}
    expect(replies == {objects + 1}, f"expected {objects + 1} from every script, found {replies}")


def one_queue(store: Store) -> None:
    """Grows one key to many times an equal share of a node's memory."""
    node = store.leader()
    jobs = 200_000
    write(node, pushes("queue", 1000, jobs * 1000))

    length = node.call("LLEN", "queue")
    expect(length == jobs, f"expected {jobs} jobs in the queue, found {length}")


def competing_queues(store: Store) -> None:
    """Fills six queues at once, so that leaders on different nodes compete for the free memory of their followers."""

    def producer(number: int) -> int:
        node = store.nodes[number % len(store.nodes)]
        return fill(node, pushes(f"queue:{number}", 1000, 2 * store.memory_max))

    with ThreadPoolExecutor(6) as pool:
        data = 1000 * sum(pool.map(producer, range(6)))

    store.report.note(f"full at {mib(data)} of jobs")
    expect(store.memory_max / 2 < data <= store.memory_max, "expected the jobs to take between half and all of memory.max")

    # A node that its leaders have overfilled refuses to start.
    follower = store.follower()
    follower.stop()
    follower.start()
    store.wait_until_synced()


def reloading_replica(store: Store) -> None:
    """Writes to small partitions while a node that leads some of them replaces a large partition with a snapshot."""
    node = store.leader()
    follower = store.follower()
    data = store.memory_max * 7 // 10
    write(node, strings("{large}", 50_000, data))
    store.wait_until_synced()

    # Only a node that keeps running loads a replica while it serves others.
    follower.set_paused(True)
    wait_until_writable(node)
    for _ in range(disk_bound(data) // data + 1):
        write_with_retries(node, strings("{large}", 50_000, data))

    follower.set_paused(False)
    accepted = 0
    with ThreadPoolExecutor(1) as pool:
        syncing = pool.submit(store.wait_until_synced)
        while not syncing.done():
            # A change of leader can close the connection, or cause other errors.
            with suppress(ConnectionError):
                written, error = write_until_error(node, strings("probe", 10, 1000))
                accepted += written
                expect(error is None or not error.startswith("OOM"), f"a write that fits was refused: {error}")
        syncing.result()

    expect(accepted > 0, f"no write succeeded while {follower.name} caught up")
    expect("restarting the replica" in follower.log.read_text(), f"{follower.name} caught up without a snapshot")


def shrink(store: Store) -> None:
    """Asks five nodes to shrink to three nodes that cannot hold the data."""
    node = store.leader()
    write(node, strings("key", 7000, 124 * MIB))

    # The nodes learn each other's sizes from periodic reports.
    time.sleep(3)

    remaining = ",".join(peer.cluster_address for peer in store.nodes[:3])
    result = node.kvd("cluster", "shrink", "--nodes", remaining)
    printed = result.stdout + result.stderr
    store.report.note(f"kvd cluster shrink exited with status {result.returncode}: {printed.splitlines()[-1:]}")

    expect(result.returncode != 0, "the shrink was not refused")
    states_size = re.search(r"\d ?(MiB|MB|bytes)", printed) is not None
    expect(states_size and "memory" in printed, "the error does not state the memory that is needed")
    write(node, strings("later", 1000, MIB))
