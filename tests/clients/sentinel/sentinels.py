"""Starts kvd with Sentinel listeners, and queries Sentinels. Each server has a simulated host, which also has one Sentinel."""

from collections.abc import Sequence

from harness.checks import wait_while
from harness.cluster import Cluster, Mode, new_cluster
from harness.commands import output
from harness.network import Host, Network
from harness.process import Lab
from harness.programs import program
from harness.server import Server, Settings

MASTER_NAME = "mymaster"
SENTINEL_PORT = 26679


def start_cluster(lab: Lab, network: Network, mode: Mode, settings: Settings | None = None) -> Cluster[Server]:
    hosts = [network.add_host() for _ in range(3)]
    listener: Settings = {"sentinel.listen": f"0.0.0.0:{SENTINEL_PORT}"}
    return new_cluster(lab, mode, listener | (settings or {}), hosts=hosts).start_and_wait()


def sentinel_addresses(servers: Sequence[Server]) -> str:
    """Returns the value of the clients' variable SENTINELS."""
    return ",".join(f"{server.host.address}:{SENTINEL_PORT}" for server in servers)


def ask_sentinel(host: Host, *words: str) -> list[str]:
    """Returns the lines of a response. The request comes from the Sentinel's host, so no network partition affects it."""
    return output(*host.launcher, program("redis-cli"), "-h", host.address, "-p", SENTINEL_PORT, *words).splitlines()


def wait_for_master(servers: Sequence[Server]) -> Server:
    """Waits until the Sentinels of all these servers report the same master, which must be one of these servers."""
    by_address = {server.resp_address: server for server in servers}
    reported: list[str] = []

    def find_disagreement() -> str | None:
        reported[:] = [":".join(ask_sentinel(each.host, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER_NAME)) for each in servers]
        if len(set(reported)) == 1 and reported[0] in by_address:
            return None
        return f"expected the Sentinels to agree on one of {list(by_address)}, found {reported}"

    wait_while(find_disagreement)
    return by_address[reported[0]]
