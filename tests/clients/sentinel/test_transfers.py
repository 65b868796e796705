"""Tests that redis-py's Sentinel client follows a planned transfer without retries, and that no command fails or runs twice."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Event
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

from clients.sentinel.sentinels import MASTER_NAME
from harness.checks import TIMEOUT_S, wait_until, wait_while
from harness.cluster import Cluster, Mode, new_cluster
from harness.commands import describe, output
from harness.process import Lab
from harness.server import Server, Settings

# A busy machine must not cause an election.
SETTINGS: Settings = {"cluster.election_timeout": "5s"}
OPTIONS: dict[str, Any] = {"retry": Retry(NoBackoff(), 0), "socket_timeout": TIMEOUT_S}
TRANSFERS = 6


def transfer(cluster: Cluster[Server]) -> Server:
    """Makes a follower the leader, and returns it."""
    successor = cluster.follower()
    members = successor.get_json("/v1/cluster")["members"]
    [number] = [member["id"] for member in members if member["address"] == successor.cluster_address]

    result = successor.kvcli("member", "lead", number)
    assert result.returncode == 0, describe(result)
    wait_until("the new leader", lambda: cluster.leader() is successor)
    return successor


def start_with_sentinels(
    lab: Lab, settings: Settings | None = None, *, tls: bool = False
) -> tuple[Cluster[Server], Callable[[], Any]]:
    """Returns a running cluster, and a function that creates a Sentinel client of it."""
    cluster = new_cluster(lab, Mode.CLUSTER, SETTINGS | (settings or {}))
    ports = [lab.reserve_port() for _ in cluster.nodes]
    for node, port in zip(cluster.nodes, ports, strict=True):
        node.configure({"sentinel.listen": f"127.0.0.1:{port}"})

    options = OPTIONS
    if tls:
        directory = lab.directory / "tls"
        output(lab.kvd, "cert", "new", directory, "--host", "127.0.0.1")
        options = OPTIONS | {"ssl": True, "ssl_ca_certs": str(directory / "ca.pem")}
        for node in cluster.nodes:
            node.configure({"tls.cert": f"{directory}/server.pem", "tls.key": f"{directory}/server.key"})
            node.configure({"resp.listen": f"tls:{node.resp_address}"})

    def connect() -> Any:
        sentinel = Sentinel([("127.0.0.1", port) for port in ports], sentinel_kwargs=OPTIONS)
        return sentinel.master_for(MASTER_NAME, **options)

    for node in cluster.nodes:
        node.start()
    for node in cluster.nodes:
        wait_while(partial(node.find_unready, "/readyz?synced"))
    return cluster, connect


def incr(client: Any, key: str) -> list[int]:
    return [client.incr(key)]


def pipeline(client: Any, key: str, length: int = 5, *, transaction: bool = False) -> list[int]:
    commands = client.pipeline(transaction=transaction)
    for _ in range(length):
        commands.incr(key)
    return list(commands.execute())


def multi(client: Any, key: str) -> list[int]:
    return pipeline(client, key, transaction=True)


def watch(client: Any, key: str) -> list[int]:
    with client.pipeline() as commands:
        commands.watch(key)
        commands.get(key)
        commands.multi()
        return list(commands.incr(key).execute())


def script(client: Any, key: str) -> list[int]:
    return [client.eval("return redis.call('INCR', KEYS[1])", 1, key)]


def long_pipeline(client: Any, key: str) -> list[int]:
    return pipeline(client, key, 1_000) + incr(client, key)


@pytest.mark.parametrize("tls", [False, True])
def test_busy_clients_follow_each_transfer(lab: Lab, tls: bool) -> None:
    cluster, connect = start_with_sentinels(lab, tls=tls)
    clients = {write: connect() for write in (incr, pipeline, multi, watch, script, long_pipeline)}
    counts = dict.fromkeys(clients, 0)
    is_over = Event()

    def count_up(write: Any) -> None:
        while not is_over.is_set():
            for value in write(clients[write], write.__name__):
                counts[write] += 1
                assert value == counts[write]

    def wait_until_all_use(leader: Server) -> None:
        def have_moved() -> bool:
            for writer in filter(lambda writer: writer.done(), writers):
                writer.result()
            return all(client.connection_pool.master_address == ("127.0.0.1", leader.resp_port) for client in clients.values())

        wait_until("the clients to use the leader", have_moved)
        before = dict(counts)
        wait_until("further writes", lambda: have_moved() and all(counts[write] > before[write] for write in counts))

    with ThreadPoolExecutor(len(clients)) as threads:
        writers = [threads.submit(count_up, write) for write in clients]
        try:
            wait_until_all_use(cluster.leader())
            for _ in range(TRANSFERS):
                wait_until_all_use(transfer(cluster))
        finally:
            is_over.set()

    for writer in writers:
        writer.result()
    assert {write: int(client.get(write.__name__)) for write, client in clients.items()} == counts


def test_an_idle_client_moves_after_one_write(lab: Lab) -> None:
    cluster, connect = start_with_sentinels(lab)
    client = connect()
    assert client.incr("count") == 1

    leader = transfer(cluster)
    assert [client.incr("count"), client.incr("count")] == [2, 3]
    assert client.connection_pool.master_address == ("127.0.0.1", leader.resp_port)


@pytest.mark.long
def test_a_client_follows_the_leader_back_to_its_zone(lab: Lab) -> None:
    cluster, connect = start_with_sentinels(lab, {"cluster.leader_zone": "east"})
    preferred = cluster.follower()
    preferred.stop()
    preferred.configure({"cluster.zone": "east"})
    preferred.start()

    client = connect()
    values: list[int] = []

    def has_moved() -> bool:
        values.append(client.incr("count"))
        return bool(client.connection_pool.master_address == ("127.0.0.1", preferred.resp_port))

    wait_until("the client to use the preferred zone", has_moved, 3 * TIMEOUT_S)
    assert len(values) > 1
    assert values == list(range(1, len(values) + 1))


@pytest.mark.parametrize("has_sentinels", [False, True])
def test_other_connections_stay_open(lab: Lab, has_sentinels: bool) -> None:
    cluster = start_with_sentinels(lab)[0] if has_sentinels else new_cluster(lab, Mode.CLUSTER, SETTINGS).start_and_wait()
    leader = cluster.leader()

    # No Sentinel client connects to a follower. These clients do not check their connections, so a closed one fails.
    nodes = [node for node in cluster.nodes if not has_sentinels or node is not leader]
    clients = [redis.Redis("127.0.0.1", node.resp_port, single_connection_client=True, **OPTIONS) for node in nodes]

    values = [client.incr("count") for client in clients]
    for _ in range(2):
        transfer(cluster)
        values += [client.incr("count") for client in clients * 3]
    assert values == list(range(1, len(values) + 1))
