"""Sends each case to a nearly full store, in each topology and with each behaviour of the clients."""

import asyncio
import re
import resource
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from harness.bounds import MIB
from harness.checks import Failure, expect
from harness.server import UNAVAILABLE, Server
from memory import across
from memory.case import Case
from memory.cases import CASES
from memory.datasets import MEMORY_MAX, Dataset
from memory.load import Behaviour, Load
from memory.store import Store, Topology
from memory.stores import Stores
from memory.templates import expand

CASES_BY_NAME = {case.name: case for case in CASES}

FULL_STORE = re.compile(r"507|(400 command-failed: )?(OOM|EXECABORT .*OOM)")
NO_ROOM = re.compile(r"needs at least (\d+) bytes of memory while it runs, but the process can use only (\d+) more")

# The manual allows a request that needs nearly all the free memory to fail while waiting clients hold a part of it. Their input
# fills at most half of the budget's shared part. A request below the assured size must never fail in this way.
WAITING_BYTES_MAX = (8 * MIB + MEMORY_MAX // 12) // 2
ASSURED_BYTES = 24 * MIB + MEMORY_MAX // 64

# These cases have come close to the bound, so they must keep a margin below it.
CLOSE_CASES = ("post-redis-pipeline-small-store", "script-show-value", "xread-arguments")
CLOSE_SHARE_MAX = 0.95

# CI runs these combinations. All others are marked as `long`.
SAMPLE = {
    Topology.STANDALONE: {
        Behaviour.READ: (
            "many-lranges many-sets open-transactions escaped-mget escaped-redis get-watch-paged one-zunionstore one-mset "
            "get-export-long-member post-redis-pipeline-small-store"
        ),
        Behaviour.NO_READ: (
            "many-lranges many-gets escaped-mget escaped-redis subscribe-messages script-show-value exec-partial-replies"
        ),
        Behaviour.PARTIAL: "many-sets exec-values post-mset-value",
    },
    Topology.LEADER: {Behaviour.READ: "many-sets", Behaviour.NO_READ: "many-lranges"},
    Topology.FOLLOWER: {
        Behaviour.READ: "escaped-mget srem-arguments",
        Behaviour.NO_READ: "many-gets",
        Behaviour.PARTIAL: "many-sets",
    },
    Topology.PARTITIONS: {
        Behaviour.READ: "mget-reply blpop-blocked",
        Behaviour.NO_READ: "many-lranges hgetex-medium",
        Behaviour.PARTIAL: "many-sets",
    },
}


def combinations() -> Iterator[object]:
    for topology in Topology:
        for case in CASES:
            for behaviour in Behaviour:
                is_sampled = case.name in SAMPLE[topology].get(behaviour, "").split()
                yield pytest.param(topology, behaviour, case.name, marks=() if is_sampled else pytest.mark.long)


@pytest.fixture(scope="session")
def stores(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stores]:
    # Some cases need more connections than the usual soft limit on descriptors allows.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    kept = Stores(pytestconfig, tmp_path_factory)
    yield kept
    kept.discard()


@pytest.mark.parametrize(("mode", "behaviour", "case"), list(combinations()))
def test_the_bound_holds(stores: Stores, mode: Topology, behaviour: Behaviour, case: str) -> None:
    store = stores.get(mode, CASES_BY_NAME[case].dataset)

    problems = []
    try:
        run_case(store, CASES_BY_NAME[case], behaviour)
    except (Failure, *UNAVAILABLE) as error:
        problems.append(str(error) or repr(error))
    if store.cap.is_exceeded():
        problems.insert(0, "the bound was exceeded")
    elif case in CLOSE_CASES and store.cap.is_exceeded(CLOSE_SHARE_MAX):
        problems.insert(0, "the margin below the bound is too small")

    summary = f"{case} ({behaviour}, {mode}): {store.cap.describe()}"
    print(summary)
    if problems:
        stores.discard()
        pytest.fail(f"{summary}: {'; '.join(problems)}. The logs are in {store.cluster.nodes[0].lab.directory}", pytrace=False)

    store.cap.reset()


@contextmanager
def partitions_within_bound(stores: Stores, dataset: Dataset) -> Iterator[Server]:
    """Yields a node of a filled, partitioned store, and then checks the peaks of all nodes."""
    store = stores.get(Topology.PARTITIONS, dataset)
    try:
        store.fill()
        yield store.entry()
        assert not store.cap.is_exceeded()
    except BaseException:
        stores.discard()
        raise
    finally:
        print(store.cap.describe())
    store.cap.reset()


@pytest.mark.parametrize("case", across.REQUESTS)
def test_a_read_across_partitions_is_refused_before_the_bound(stores: Stores, case: str) -> None:
    send, dataset = across.REQUESTS[case]
    with partitions_within_bound(stores, dataset) as node:
        keys = across.keys_of(dataset, megabytes=100)
        assert NO_ROOM.search(send(node, keys) or "no error")
        assert node.call("TTL", keys[0]) == node.call("TTL", keys[-1]) == -1

        # A request that fits succeeds, which also shows that the refused request has released its locks.
        assert send(node, across.keys_of(dataset, megabytes=5)) is None


def test_a_commit_across_partitions_is_refused_before_the_bound(stores: Stores) -> None:
    with partitions_within_bound(stores, Dataset.EMPTY) as node:
        assert NO_ROOM.search(across.commit(node, megabytes=60) or "no error")
        assert node.call("DBSIZE") == 0

        assert across.commit(node, megabytes=5) is None
        assert node.call("DBSIZE") == 500
        node.call("FLUSHDB")


def run_case(store: Store, case: Case, behaviour: Behaviour) -> None:
    store.fill()
    entry = store.entry()
    if case.setup:
        entry.call(*expand(case.setup))

    with ExitStack() as clients:
        load = Load(case, entry, store.cluster.nodes, clients)
        if behaviour is Behaviour.READ:
            asyncio.run(load.read(case.clients))
        else:
            asyncio.run(load.stall(behaviour, partial(store.probe, entry)))

    store.wait_until_released()
    if behaviour is Behaviour.READ:
        check_errors(store, entry, case, load.errors)

    store.restore()
    store.expect_large_read(entry)


def check_errors(store: Store, entry: Server, case: Case, errors: set[str]) -> None:
    """Accepts the errors that the case declares, and those of a full store if a lone client gets them too."""
    undeclared = {error for error in errors if not (case.errors and re.match(case.errors, error))}
    undeclared = {error for error in undeclared if not needs_nearly_all_memory(error)}
    unexpected = sorted(error for error in undeclared if not FULL_STORE.match(error))
    expect(not unexpected, f"clients that read got these errors: {unexpected[:3]}")
    if not undeclared:
        return

    # The lone client repeats the requests, because the clients together may have added more data than fits.
    with ExitStack() as clients:
        load = Load(case, entry, store.cluster.nodes, clients)
        for _ in range(case.clients):
            asyncio.run(load.read(1))
            if any(map(FULL_STORE.match, load.errors)):
                return

    raise Failure(f"clients that read got an error that a lone client does not get: {min(undeclared)}")


def needs_nearly_all_memory(error: str) -> bool:
    sizes = NO_ROOM.search(error)
    if not sizes:
        return False

    needed_bytes, free_bytes = map(int, sizes.groups())
    return ASSURED_BYTES < needed_bytes <= free_bytes + WAITING_BYTES_MAX
