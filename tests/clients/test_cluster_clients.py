"""Runs Redis Cluster clients against three nodes with partitions, with and without `cluster.redirect`.

Each client gets keys that one node leads and the address of another node. The nodes' counters show where its requests went.
"""

import itertools
import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.cluster import Mode, new_cluster, slot_of
from harness.commands import TARGET_DIR, output
from harness.process import Lab
from harness.programs import program
from harness.server import Server

pytestmark = pytest.mark.long

SCRIPTS = Path(__file__).with_name("libraries")

KEYS = 100

# Allowance for the commands that a client sends to discover the topology.
GREETING_REQUESTS_MAX = 30

# Debian's packages install their Go sources here. Debian 12 has no go-redis 9.
DEBIAN_GOPATH = "/usr/share/gocode"

# A client connects to a port, and sets the keys to their own names.
Client = Callable[[int, list[str]], object]


def script(*command: object) -> Client:
    return lambda port, keys: output(*command, port, *keys)


def redis_cli() -> Client:
    return lambda port, keys: output(program("redis-cli"), "-c", "-p", port, stdin="".join(f"set {key} {key}\n" for key in keys))


def redis_py(kind: str) -> Client:
    return script(program("libraries-python"), "-B", SCRIPTS / "cluster_redis_py.py", kind)


def node_js(kind: str) -> Client:
    program("test-packages")
    return script(program("node"), SCRIPTS / "cluster.mjs", kind)


def go_redis() -> Client:
    gopath = os.environ.get("GOPATH", DEBIAN_GOPATH)
    if not any(Path(root, "src/github.com/redis/go-redis/v9").exists() for root in gopath.split(":")):
        pytest.skip(f"{gopath} has no src/github.com/redis/go-redis/v9: set GOPATH to go-redis 9 and its dependencies")

    directory = TARGET_DIR / "test-cluster-clients"
    environment = {"GO111MODULE": "off", "GOPATH": gopath, "GOCACHE": str(directory / "go-cache")}
    output(program("go"), "build", "-o", directory / "go-redis", SCRIPTS / "cluster.go", environment=environment, timeout_s=None)
    return script(directory / "go-redis")


CLUSTER_CLIENTS: dict[str, Callable[[], Client]] = {
    "redis-cli": redis_cli,
    "redis-py": lambda: redis_py("cluster"),
    "ioredis": lambda: node_js("ioredis"),
    "node-redis": lambda: node_js("node-redis"),
    "go-redis": go_redis,
}

ORDINARY_CLIENTS: dict[str, Callable[[], Client]] = {"redis-py": lambda: redis_py("plain"), "ioredis": lambda: node_js("plain")}


@pytest.fixture(scope="module")
def nodes(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory, redirect: bool) -> Iterator[list[Server]]:
    """The tests with the same setting share one cluster, because balancing its leaders is slow."""
    with ExitStack() as cleanup:
        lab = Lab(pytestconfig.option.bin_dir.resolve(), tmp_path_factory.mktemp("cluster"), cleanup)
        cluster = new_cluster(lab, Mode.PARTITIONS, {"cluster.redirect": redirect}).start_and_wait()
        cluster.wait_until_balanced()
        yield cluster.nodes


@pytest.mark.parametrize("client", CLUSTER_CLIENTS)
@pytest.mark.parametrize("redirect", [False, True], ids=["forward", "redirect"], scope="module")
def test_a_cluster_client_finds_the_leaders(nodes: list[Server], client: str, redirect: bool) -> None:
    # redis-cli never requests the slot map, so it changes nodes only after MOVED.
    finds_leaders = redirect or client != "redis-cli"

    assert count_leaders_found(nodes, CLUSTER_CLIENTS[client]()) == (len(nodes) if finds_leaders else 0)


@pytest.mark.parametrize("client", ORDINARY_CLIENTS)
@pytest.mark.parametrize("redirect", [False], ids=["forward"], scope="module")
def test_an_ordinary_client_works_through_any_node(nodes: list[Server], client: str) -> None:
    assert count_leaders_found(nodes, ORDINARY_CLIENTS[client]()) == 0


def count_leaders_found(nodes: list[Server], client: Client) -> int:
    """Runs a client with the keys of each node, and returns how often its requests went only to that node."""
    found = 0
    for seed, leader in itertools.pairwise([*nodes, nodes[0]]):
        keys = keys_led_by(leader)
        leader.call("FLUSHALL")

        before = {node: request_count(node) for node in nodes}
        client(seed.resp_port, keys)
        received = {node: request_count(node) - before[node] for node in nodes}

        assert leader.call("MGET", *keys) == [key.encode() for key in keys]
        if received.pop(leader) >= KEYS and max(received.values()) <= GREETING_REQUESTS_MAX:
            found += 1
    return found


def keys_led_by(node: Server) -> list[str]:
    ranges = [range(first, last + 1) for first, last, leader, *_ in node.call("CLUSTER", "SLOTS") if leader[1] == node.resp_port]
    candidates = [f"key:{number}" for number in range(10 * KEYS)]
    keys = [key for key in candidates if any(slot_of(key) in slots for slots in ranges)]

    assert len(keys) >= KEYS, f"{node.name} leads too few slots: {ranges}"
    return keys[:KEYS]


def request_count(node: Server) -> int:
    return int(re.findall(rb"total_commands_processed:(\d+)", node.call("INFO", "stats"))[0])
