"""Three nodes and HAProxy, for tests of leader changes. The ports are fixed, and all files are in the current directory."""

import binascii
import json
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from hosts import LOOPBACK, Host
from install import output

BALANCER_ADDRESS = "127.0.0.1:6379"
PARTITIONS = 6
SECRET_FILE = "cluster.secret"

# With partitions, all queues have this hash tag, so that every leader change affects every library.
HASH_TAG = "{jobs}"
QUEUE_SLOT = binascii.crc_hqx(HASH_TAG.strip("{}").encode(), 0) % 16_384

# Only a test that fails waits this long.
TIMEOUT_SECONDS = 120
POLL_SECONDS = 0.25

# Like the Helm chart's service, the balancer uses the readiness probe and never closes an established connection. It also
# stops using a node that refuses a connection, as docs/queues.md advises.
BALANCER_CONFIG = f"""\
global
    maxconn 400
listen kvd
    bind {BALANCER_ADDRESS}
    mode tcp
    balance roundrobin
    timeout connect 5s
    timeout client 1d
    timeout server 1d
    option redispatch 1
    option httpchk GET /readyz?synced
    default-server check inter 1s fall 3 rise 1 observe layer4 error-limit 1 on-error mark-down
"""


def spawn(name: str, command: Sequence[str | Path], environment: Mapping[str, str] | None = None) -> subprocess.Popen[bytes]:
    """Starts a process that appends its output to NAME.log."""
    with open(f"{name}.log", "a") as log:
        return subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def wait_until(condition: Callable[[], bool], seconds: float = TIMEOUT_SECONDS) -> bool:
    """Returns whether the condition became true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def peer_address(host: Host, number: int) -> str:
    return f"{host.address}:{7490 + number}"


class Node:
    def __init__(self, kvd: Path, number: int, host: Host, common_flags: list[str]) -> None:
        self.kvd = kvd
        self.host = host
        self.name = f"node-{number}"
        self.rest_port = 7480 + number
        self.rest_address = f"127.0.0.1:{self.rest_port}"
        self.resp_address = f"{host.address}:{6680 + number}"
        self.peer_address = peer_address(host, number)

        self.flags = [
            f"--data-dir={self.name}",
            f"--listen={self.rest_address}",
            f"--resp={self.resp_address}",
            f"--cluster={self.peer_address}",
            f"--set=cluster.secret_file={SECRET_FILE}",
            *common_flags,
        ]
        self.start()

    def start(self) -> None:
        self.process = spawn(self.name, [*self.host.launcher, self.kvd, "serve", *self.flags])

    def stop(self) -> None:
        """Stops the node as the manual recommends."""
        output(*self.host.launcher, self.kvd, "cluster", "drain", *self.flags, timeout=TIMEOUT_SECONDS)
        self.process.terminate()

        status = self.process.wait(TIMEOUT_SECONDS)
        if status != 0:
            raise SystemExit(f"error: {self.name} exited with status {status} after SIGTERM")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Cluster:
    def __init__(
        self, bin_dir: Path, is_partitioned: bool, hosts: Sequence[Host] = (LOOPBACK,) * 3, flags: Sequence[str] = ()
    ) -> None:
        self.kvcli = bin_dir / "kvcli"
        self.is_partitioned = is_partitioned

        peers = ",".join(peer_address(host, number) for number, host in enumerate(hosts, 1))
        common_flags = [f"--nodes={peers}", *flags]
        if is_partitioned:
            common_flags.append(f"--partitions={PARTITIONS}")

        output(bin_dir / "kvd", "cluster", "secret", SECRET_FILE)
        self.nodes = [Node(bin_dir / "kvd", number, host, common_flags) for number, host in enumerate(hosts, 1)]
        self.wait_until_healthy()

    def start_balancer(self) -> None:
        servers = [f"    server {node.name} {node.resp_address} port {node.rest_port}\n" for node in self.nodes]
        Path("haproxy.cfg").write_text(BALANCER_CONFIG + "".join(servers))
        self.balancer = spawn("haproxy", ["haproxy", "-db", "-f", "haproxy.cfg"])

    def status(self, node: Node) -> Any:
        """Returns a node's view of the cluster, or None if the node cannot report it now."""
        command = [*node.host.launcher, str(self.kvcli), "--url", node.rest_address, "status", "--json"]
        with open("kvcli.log", "a") as log:
            result = subprocess.run(command, stdout=subprocess.PIPE, stderr=log, timeout=TIMEOUT_SECONDS, check=False)
        return json.loads(result.stdout) if result.stdout else None

    def member_with_id(self, status: Any, member_id: int | None) -> Node | None:
        addresses = [member["address"] for member in status["members"] if member["id"] == member_id]
        return next((node for node in self.nodes if node.peer_address in addresses), None)

    def queue_leader_seen_by(self, node: Node) -> Node | None:
        """Returns the leader of the Raft group that stores the queues, if `node` knows it."""
        status = self.status(node)
        if status is None:
            return None

        if self.is_partitioned:
            partitions = status.get("partitions", [])
            leader_ids = [each.get("leader") for each in partitions if each["slots"][0] <= QUEUE_SLOT <= each["slots"][1]]
        else:
            leader_ids = [member["id"] for member in status["members"] if member["role"] == "leader"]
        return self.member_with_id(status, leader_ids[0]) if leader_ids else None

    def queue_leader(self) -> Node:
        """Waits until the running nodes agree that one of them leads the queues, and returns that node."""
        running = [node for node in self.nodes if node.process.poll() is None]
        deadline = time.monotonic() + TIMEOUT_SECONDS

        while time.monotonic() < deadline:
            views = {self.queue_leader_seen_by(node) for node in running}
            for node in running:
                if views == {node}:
                    return node
            time.sleep(POLL_SECONDS)
        raise SystemExit(f"error: the nodes did not agree on a leader within {TIMEOUT_SECONDS} s")

    def transfer_leadership(self, target: Node) -> None:
        """Runs `kvcli member lead`. With partitions, this moves the leader of the nodes' group, which relays pub/sub."""
        kvcli = [*target.host.launcher, str(self.kvcli), "--url", target.rest_address]
        output(*kvcli, "member", "lead", target.peer_address, timeout=TIMEOUT_SECONDS)

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            for node in self.nodes:
                if node.process.poll() is not None:
                    raise SystemExit(f"error: {node.name} exited with status {node.process.returncode}")

            statuses = (self.status(node) for node in self.nodes)
            return all(status and status.get("healthy") and status["copies"] == len(self.nodes) for status in statuses)

        if not wait_until(is_healthy):
            raise SystemExit(f"error: the cluster did not become healthy within {TIMEOUT_SECONDS} s")
