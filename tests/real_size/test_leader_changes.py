"""Pipelines during which the leader changes."""

import json
import secrets
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from harness.checks import TIMEOUT_S, wait_until
from harness.cluster import Cluster, Mode, new_cluster
from harness.commands import describe, output
from harness.process import Lab
from harness.resp import encode
from harness.server import Server
from memory.store import Topology


def transfer_leadership(cluster: Cluster[Server], successor: Server) -> None:
    members = successor.get_json("/v1/cluster")["members"]
    [number] = [member["id"] for member in members if member["address"] == successor.cluster_address]

    result = successor.kvcli("member", "lead", number)
    assert result.returncode == 0, describe(result)
    wait_until("the new leader", lambda: cluster.leader() is successor)


@pytest.mark.parametrize("mode", [pytest.param(Topology.LEADER, marks=pytest.mark.long), Topology.FOLLOWER])
@pytest.mark.parametrize(("count", "value_bytes"), [pytest.param(50_000, 500, marks=pytest.mark.long), (2_000, 30_000)])
def test_a_pipeline_survives_planned_transfers(lab: Lab, mode: Topology, count: int, value_bytes: int) -> None:
    tls_dir = lab.directory / "tls"
    output(lab.kvd, "cert", "new", tls_dir, "--host", "localhost")
    token = secrets.token_hex(20)

    cluster = new_cluster(lab, Mode.CLUSTER, token=token)
    for node in cluster.nodes:
        node.configure({"tls.cert": str(tls_dir / "server.pem"), "tls.key": str(tls_dir / "server.key")})
        node.configure({"resp.listen": f"tls:{node.resp_address}"})
    cluster.start_and_wait()
    entry = cluster.leader() if mode is Topology.LEADER else cluster.follower()

    secure = redis.Redis(port=entry.resp_port, password=token, ssl=True, ssl_ca_certs=str(tls_dir / "ca.pem"))
    pipeline = secure.pipeline(transaction=False)
    for number in range(count):
        pipeline.incr("progress")
        pipeline.set("value", f"{number:{value_bytes}}")
        pipeline.get("value")

    def progress() -> int:
        status, text = entry.exchange("GET", "/v1/keys/progress")
        return int(text) if status == 200 else 0

    # The client is still sending during the first transfer. With the second, the leadership comes to its own member.
    other = next(node for node in cluster.nodes if node not in (entry, cluster.leader()))
    with ThreadPoolExecutor() as threads:
        executing = threads.submit(pipeline.execute)
        wait_until("the first commands", lambda: progress() >= count // 10, interval_s=0.01)
        assert progress() < count, "the pipeline is too short for this machine"
        transfer_leadership(cluster, other)
        transfer_leadership(cluster, entry)
    replies = executing.result()

    assert progress() == count
    assert all(replies[3 * number] == number + 1 == int(replies[3 * number + 2]) + 1 for number in range(count))


@pytest.mark.long
@pytest.mark.parametrize("mode", [Topology.LEADER, Topology.FOLLOWER])
def test_a_paused_reader_survives_a_planned_transfer(lab: Lab, mode: Topology) -> None:
    cluster = new_cluster(lab, Mode.CLUSTER).start_and_wait()
    entry = cluster.leader() if mode is Topology.LEADER else cluster.follower()
    jobs = [f"{number:10000}" for number in range(3_000)]
    entry.call("RPUSH", "jobs", *jobs)
    expected = b"".join(encode(*jobs[start : start + 100]) for start in range(0, len(jobs), 100))

    with socket.create_connection(("127.0.0.1", entry.resp_port), TIMEOUT_S) as connection:
        connection.sendall(encode("LPOP", "jobs", 100) * 30)
        wait_until("the first LPOP", lambda: entry.call("LLEN", "jobs") < len(jobs))
        transfer_leadership(cluster, next(node for node in cluster.nodes if node not in (entry, cluster.leader())))

        # This is longer than an election timeout.
        time.sleep(3)
        is_complete = connection.makefile("rb").read(len(expected)) == expected

    assert is_complete


@pytest.mark.parametrize("mode", [Mode.PARTITIONS])
def test_a_pipeline_stops_at_an_unknown_outcome(cluster: Cluster[Server]) -> None:
    leader = cluster.leader("k")
    entry = cluster.follower("k")

    def pushes(key: str) -> list[tuple[str, ...]]:
        return [("RPUSH", key, "1"), ("PING",), ("RPUSH", key, "2")]

    def over_resp(commands: list[tuple[str, ...]]) -> None:
        with socket.create_connection(("127.0.0.1", entry.resp_port), TIMEOUT_S) as connection:
            connection.sendall(b"".join(encode(*command) for command in [*commands, ("QUIT",)]))
            connection.makefile("rb").read()

    # Each worker opens its connection to the leader. Without one, a write is known not to have been sent.
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(over_resp, [pushes("{k}warm")] * 64))

    leader.set_paused(True)
    with ThreadPoolExecutor() as threads:
        requests = [
            threads.submit(over_resp, pushes("{k}plain")),
            threads.submit(over_resp, [("CLIENT", "REPLY", "OFF"), *pushes("{k}muted")]),
            threads.submit(over_resp, [("MULTI",), ("RPUSH", "{k}multi", "1"), ("EXEC",), ("RPUSH", "{k}multi", "2")]),
        ]
        over_http = threads.submit(entry.request, "POST", "/v1/redis/pipeline", json.dumps(pushes("{k}http")))
        time.sleep(0.5)
        leader.kill()

    for request in requests:
        request.result()
    over_http.result()

    cluster.leader("k")
    lists = {name: entry.call("LRANGE", "{k}" + name, 0, -1) for name in ("plain", "muted", "multi", "http")}
    assert all(found in ([], [b"1", b"2"]) for found in lists.values()), lists
    assert [] in lists.values(), "no write had an unknown outcome"
