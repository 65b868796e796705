"""Starts kvd with Sentinel listeners, and queries Sentinels and their master with redis-cli."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from hosts import Host, Network
from install import output
from workers_cluster import POLL_SECONDS, TIMEOUT_SECONDS, Cluster

MASTER_NAME = "mymaster"
SENTINEL_PORT = 26679
KEYS_PER_READ = 500


@dataclass(frozen=True)
class Master:
    host: Host
    port: int


def start_cluster(bin_dir: Path, network: Network, is_partitioned: bool, flags: Sequence[str] = ()) -> Cluster:
    listener_flags = [f"--sentinel=0.0.0.0:{SENTINEL_PORT}", "--set=security.insecure_no_auth=true"]
    return Cluster(bin_dir, is_partitioned, network.servers, [*listener_flags, *flags])


def sentinel_addresses(network: Network) -> str:
    """Returns the value of the clients' variable SENTINELS."""
    return ",".join(f"{host.address}:{SENTINEL_PORT}" for host in network.servers)


def ask(host: Host, port: int, *words: str) -> list[str]:
    """Returns the lines of a response. The request comes from the server's host, so no network partition affects it."""
    command = [*host.launcher, "redis-cli", "-h", host.address, "-p", str(port), *words]
    return output(*command, timeout=TIMEOUT_SECONDS).splitlines()


def wait_for_master(hosts: Sequence[Host]) -> Master:
    """Waits until the Sentinels on all these hosts report the same master, which must be on one of these hosts."""
    deadline = time.monotonic() + TIMEOUT_SECONDS

    while True:
        responses = [ask(host, SENTINEL_PORT, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER_NAME) for host in hosts]
        first = responses[0]
        for host in hosts:
            if first[:1] == [host.address] and all(response == first for response in responses):
                return Master(host, int(first[1]))

        if time.monotonic() > deadline:
            raise SystemExit(f"error: the Sentinels did not agree on a master within {TIMEOUT_SECONDS} s, and report {responses}")
        time.sleep(POLL_SECONDS)


def lost_writes(master: Master, writer_name: str, acknowledged: Sequence[int]) -> list[int]:
    """Returns the numbers of the acknowledged writes that the master does not have."""
    lost = []

    for start in range(0, len(acknowledged), KEYS_PER_READ):
        numbers = acknowledged[start : start + KEYS_PER_READ]
        values = ask(master.host, master.port, "-e", "MGET", *(f"{writer_name}:{number}" for number in numbers))
        lost += [number for number, value in zip(numbers, values, strict=True) if value != str(number)]
    return lost
