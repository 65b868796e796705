"""Tests the manual's HAProxy configuration with full disks and with machines that vanish."""

import select
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from harness.balancer import Balancer
from harness.checks import wait_until
from harness.cluster import Mode, new_cluster
from harness.commands import output
from harness.network import Host, Network
from harness.process import Lab, spawn
from harness.resp import Connection, is_error
from harness.server import Server, Settings

pytestmark = [pytest.mark.isolated, pytest.mark.needs("haproxy")]

# The manual promises that the connections of a vanished machine end within this time.
PROMISED_S = 120

# Longer than HAProxy needs for the three failed checks after which it drops a member.
CHECKS_S = 5

# A busy machine must not cause elections, which close connections.
SETTINGS: Settings = {"cluster.election_timeout": "3s"}

VALUE = "x" * 100_000

# Sends one inline command, and reads until it is killed.
CLIENT = """
import socket, sys
connection = socket.create_connection((sys.argv[1], int(sys.argv[2])))
connection.sendall(sys.argv[3].encode() + b"\\r\\n")
while connection.recv(4096):
    pass
"""


def mount_small_disk(node: Server) -> None:
    node.data_dir.mkdir()
    output("mount", "-t", "tmpfs", "-o", "size=100m,mode=700", "tmpfs", node.data_dir)


def fill_disk(node: Server) -> Path:
    filler = node.data_dir / "filler"
    with filler.open("wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(1 << 20))
    return filler


def write_until_unready(writer: Server, full: list[Server]) -> None:
    """Writes until the disks of `full` fail the plain readiness probe."""

    def is_unready() -> bool:
        with writer.connect() as connection:
            for number in range(12):
                connection.pipeline([("SET", f"large{number}", VALUE)])
        return all(node.exchange("GET", "/readyz")[0] == 503 for node in full)

    wait_until("the disks to be full", is_unready)


def test_members_with_full_disks_serve_reads_and_deletes(lab: Lab, mode: Mode) -> None:
    cluster = new_cluster(lab, mode, SETTINGS)
    for node in cluster.nodes:
        mount_small_disk(node)
    cluster.start_and_wait().wait_until_balanced()
    balancer = Balancer(lab, cluster.nodes)
    for number in range(6):
        cluster.nodes[0].call("SET", f"key{number}", "old")

    for node in cluster.nodes:
        fill_disk(node)
    write_until_unready(cluster.nodes[0], cluster.nodes[:1])
    time.sleep(CHECKS_S)
    balancer.wait_for_pool(cluster.nodes)

    for number in range(6):
        with balancer.connect() as connection:
            assert connection.call("GET", f"key{number}") == b"old"
            assert connection.call("DEL", f"key{number}") == 1
            [reply] = connection.pipeline([("SET", "huge", 50 * VALUE)])
            assert is_error(reply, "MISCONF the disk is full"), reply


def test_a_member_that_is_left_behind_is_dropped_until_it_has_caught_up(lab: Lab, mode: Mode) -> None:
    cluster = new_cluster(lab, mode, SETTINGS)
    *others, full = cluster.nodes
    mount_small_disk(full)
    cluster.start_and_wait()
    balancer = Balancer(lab, cluster.nodes)

    filler = fill_disk(full)

    def is_dropped() -> bool:
        write_until_unready(others[0], [full])
        return balancer.pool() == {node.name for node in others}

    wait_until("HAProxy to drop the full member", is_dropped)
    filler.unlink()
    balancer.wait_for_pool(cluster.nodes)


def subscribe_at_each_member(balancer: Balancer) -> list[Connection]:
    """Returns three subscribers, which round-robin balancing puts on different members."""
    subscribers = [balancer.connect() for _ in range(3)]
    for subscriber in subscribers:
        subscriber.call("SUBSCRIBE", "news")
    return subscribers


def is_closed(connection: Connection) -> bool:
    try:
        while select.select([connection], [], [], 0)[0]:
            connection.receive()
    except ConnectionError:
        return True
    return False


def start_client(lab: Lab, balancer: Balancer, host: Host, command: str) -> None:
    spawn(lab, command.split()[0], sys.executable, "-c", CLIENT, balancer.host.address, balancer.port, command, host=host)


@pytest.mark.long
def test_the_connections_of_vanished_machines_end(lab: Lab, network: Network) -> None:
    hosts = [network.add_host() for _ in range(3)]
    cluster = new_cluster(lab, Mode.CLUSTER, SETTINGS, hosts=hosts).start_and_wait()
    leader, vanishing = cluster.leader(), cluster.follower()
    balancer = Balancer(lab, cluster.nodes, network.clients)

    # Each side has an idle connection, and one that gets unacknowledged data. Keepalive ends only the former.
    idle = subscribe_at_each_member(balancer)
    busy = subscribe_at_each_member(balancer)
    network.disconnect(vanishing.host)
    member_deadline = time.monotonic() + PROMISED_S
    for subscriber in busy:
        subscriber.send([("PING",)])

    balancer.wait_for_pool([node for node in cluster.nodes if node is not vanishing])
    client_host = network.add_host()
    start_client(lab, balancer, client_host, "BRPOP jobs 0")
    start_client(lab, balancer, client_host, "SUBSCRIBE alerts")
    wait_until("the worker", lambda: b"blocked_clients:1" in leader.call("INFO", "clients"))
    wait_until("the subscriber", lambda: leader.call("PUBSUB", "NUMSUB", "alerts")[1] == 1)

    network.disconnect(client_host)
    client_deadline = time.monotonic() + PROMISED_S
    leader.call("PUBLISH", "alerts", "unacknowledged")

    def has_member_ended() -> bool:
        return [sum(map(is_closed, subscribers)) for subscribers in (idle, busy)] == [1, 1]

    def have_clients_ended() -> bool:
        return balancer.count_connections() == 4 and b"blocked_clients:0" in leader.call("INFO", "clients")

    wait_until("the member's connections to end", has_member_ended, member_deadline - time.monotonic())
    wait_until("the client's connections to end", have_clients_ended, client_deadline - time.monotonic())

    leader.call("LPUSH", "jobs", "job")
    assert leader.call("LLEN", "jobs") == 1
    survivors = [subscriber for subscriber in idle if not is_closed(subscriber)]
    leader.call("PUBLISH", "news", "hello")
    assert [survivor.receive() for survivor in survivors] == 2 * [[b"message", b"news", b"hello"]]
