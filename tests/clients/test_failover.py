"""Tests that a Redis client keeps its data when the leader is killed. CONTRIBUTING.md shows this test as the example."""

import redis

from harness.cluster import Cluster
from harness.server import Server


def test_a_write_survives_the_leader(cluster: Cluster[Server]) -> None:
    client = redis.Redis("127.0.0.1", cluster.follower("greeting").resp_port)
    client.set("greeting", "hello")

    cluster.leader("greeting").kill()
    cluster.leader("greeting")  # Waits for the election.

    assert client.get("greeting") == b"hello"
