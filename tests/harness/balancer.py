"""HAProxy, with the configuration that the manual prints."""

import csv
import re
import socket
from collections.abc import Sequence

from .checks import wait_until
from .commands import ROOT
from .network import LOOPBACK, Host
from .process import Lab, spawn
from .programs import program
from .resp import Connection
from .server import Server

# Matches the lines before the first server, and that server's options before those of its health check.
PRINTED = re.compile(r"```haproxy\n(.*?)    server \S+ \S+ (.*?)port ", re.DOTALL)


class Balancer:
    """A running HAProxy in front of the Redis ports of `nodes`. `host` is one of the addresses of the test's own host."""

    def __init__(self, lab: Lab, nodes: Sequence[Server], host: Host = LOOPBACK) -> None:
        self.host = host
        self.port = host.reserve_port(lab.cleanup)
        self.address = f"{host.address}:{self.port}"
        self._stats_port = lab.reserve_port()

        [(printed, options)] = PRINTED.findall((ROOT / "docs/cluster.md").read_text())
        servers = [f"    server {node.name} {node.resp_address} {options}port {node.http_port}\n" for node in nodes]
        # Without `maxconn`, HAProxy sizes its tables for the machine's limit on file descriptors.
        global_section = f"global\n    maxconn 400\n    stats socket {LOOPBACK.address}:{self._stats_port}\n"
        config = lab.directory / "haproxy.cfg"
        config.write_text(global_section + printed.replace("bind :6680", f"bind {self.address}") + "".join(servers))

        self._process = spawn(lab, "haproxy", program("haproxy"), "-db", "-f", config)
        self.wait_for_pool(nodes)

    def connect(self) -> Connection:
        return Connection(self.port, self.host.address)

    def _stats(self) -> list[dict[str, str]]:
        """Returns a row for the frontend, each server and the backend. There are no rows while HAProxy starts."""
        self._process.expect_running()
        try:
            with socket.create_connection((LOOPBACK.address, self._stats_port)) as stats:
                stats.sendall(b"show stat\n")
                return list(csv.DictReader(stats.makefile()))
        except ConnectionRefusedError:
            return []

    def pool(self) -> set[str]:
        """Returns the names of the nodes that get new connections, and have passed their latest health check."""
        return {row["svname"] for row in self._stats() if row["status"] == "UP" and row["check_status"].endswith("L7OK")}

    def count_connections(self) -> int:
        return sum(int(row["scur"]) for row in self._stats() if row["svname"] == "FRONTEND")

    def wait_for_pool(self, nodes: Sequence[Server]) -> None:
        names = {node.name for node in nodes}
        wait_until(f"HAProxy to use exactly {sorted(names)}", lambda: self.pool() == names)
