"""A store must accept the writes that fit in its memory."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

from ..bounds import MIB, mib
from ..checks import expect
from ..resp import is_error
from ..store import Store
from .writes import fill, pushes, strings, write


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


def one_queue(store: Store) -> None:
    """Grows one key to many times an equal share of a node's memory."""
    node = store.leader()
    jobs = 200_000
    write(node, pushes("queue", 1000, jobs * 1000))

    with node.connect() as connection:
        length = connection.call("LLEN", "queue")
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


def shrink(store: Store) -> None:
    """Asks five nodes to shrink to three nodes that cannot hold the data."""
    node = store.leader()
    write(node, strings("key", 7000, 124 * MIB))

    # The nodes learn each other's sizes from periodic reports.
    time.sleep(3)

    remaining = ",".join(peer.peer_address for peer in store.nodes[:3])
    result = node.kvd("cluster", "shrink", "--nodes", remaining)
    store.report.note(f"kvd cluster shrink exited with status {result.returncode}: {result.stdout.splitlines()[-1:]}")

    expect(result.returncode != 0, "the shrink was not refused")
    states_size = re.search(r"\d ?(MiB|MB|bytes)", result.stdout) is not None
    expect(states_size and "memory" in result.stdout, "the error does not state the memory that is needed")
    write(node, strings("later", 1000, MIB))
