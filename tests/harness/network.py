"""Hosts and their ports. A simulated host is a network namespace on a bridge, whose packets a test can drop."""

import itertools
import os
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from .checks import expect
from .commands import output
from .programs import program

BRIDGE = "switch"
# By default, a bridge takes the lowest address of its ports, which can change whenever a host is added or disconnected.
BRIDGE_MAC_ADDRESS = "02:00:00:00:00:01"
IPV4_PREFIX = "10.77.0."
IPV6_PREFIX = "fd77::"

# Nothing else listens on a simulated host, and outgoing connections use higher ports.
SIMULATED_PORTS = itertools.count(20_000)


@dataclass(frozen=True)
class Host:
    address: str
    # The host's network namespace. It is None for the host on which the test runs.
    namespace: str | None = None

    @property
    def launcher(self) -> tuple[str, ...]:
        """Returns the words to put before a command, so that it runs on this host."""
        return ("nsenter", f"--net=/run/netns/{self.namespace}") if self.namespace else ()

    def reserve_port(self, cleanup: ExitStack) -> int:
        """Returns a port that a server can bind, and that the kernel gives to nobody else, even while that server restarts."""
        if self.namespace:
            return next(SIMULATED_PORTS)

        reservation = cleanup.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind((self.address, 0))
        return int(reservation.getsockname()[1])

    def drop_packets_from(self, others: Sequence["Host"]) -> None:
        addresses = ", ".join(other.address for other in others)
        chain = f"chain input {{ type filter hook input priority 0; ip saddr {{ {addresses} }} drop; }}"
        output(*self.launcher, program("nft"), f"table ip partition {{ {chain}; }}")


LOOPBACK = Host("127.0.0.1")


class Network:
    """A bridge between simulated hosts. The test and its clients are on the host `clients`."""

    def __init__(self) -> None:
        expect(os.getpid() == 1, "a Network changes the machine's interfaces, so mark the test as `isolated`")

        # `ip netns` keeps its files in /run, where only the real root user can write.
        output("mount", "-t", "tmpfs", "tmpfs", "/run")
        output("ip", "link", "add", "name", BRIDGE, "address", BRIDGE_MAC_ADDRESS, "type", "bridge")
        output("ip", "address", "add", f"{IPV4_PREFIX}1/24", "dev", BRIDGE)
        output("ip", "link", "set", BRIDGE, "up")

        self.clients = Host(f"{IPV4_PREFIX}1")
        self._hosts = [self.clients]
        self._numbers = itertools.count(2)

    def add_host(self, is_ipv6: bool = False) -> Host:
        """Adds a host with a new address, of only one IP version."""
        number = next(self._numbers)
        namespace = f"host-{number}"
        output("ip", "netns", "add", namespace)
        output("ip", "link", "add", "name", namespace, "type", "veth", "peer", "name", "eth0", "netns", namespace)
        output("ip", "link", "set", namespace, "master", BRIDGE, "up")

        if is_ipv6:
            output("ip", "address", "replace", f"{IPV6_PREFIX}1/64", "dev", BRIDGE, "nodad")
        host = Host(f"{IPV6_PREFIX if is_ipv6 else IPV4_PREFIX}{number}", namespace)
        subnet = f"{host.address}/64 nodad" if is_ipv6 else f"{host.address}/24"
        setup = f"link set lo up\nlink set eth0 up\naddress add {subnet} dev eth0\n"
        output("ip", "-n", namespace, "-batch", "-", stdin=setup)

        self._hosts.append(host)
        return host

    def disconnect(self, host: Host) -> None:
        """Removes a host from the bridge, so that packets to its address get no response."""
        output("ip", "link", "delete", host.namespace)

    def cut(self, side: Sequence[Host], other_side: Sequence[Host]) -> None:
        """Drops all packets between two groups of hosts. Senders get no error, and no connection is closed."""
        for host in side:
            host.drop_packets_from(other_side)
        for host in other_side:
            host.drop_packets_from(side)

    def heal(self) -> None:
        for host in self._hosts:
            output(*host.launcher, program("nft"), "flush ruleset")


def in_new_namespaces(*command: object) -> list[str]:
    """Returns a command that runs with its own mounts and only a loopback interface. All its processes end with it."""
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    unshare = ["unshare", *as_root, "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
    return [*unshare, "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *map(str, command)]
