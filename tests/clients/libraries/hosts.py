"""Simulated hosts: network namespaces on one bridge, between which a test can drop all packets."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

from install import output


@dataclass(frozen=True)
class Host:
    address: str
    # The words to put before a command, so that it runs on this host.
    launcher: tuple[str, ...] = ()

    def drop_packets_from(self, others: Sequence["Host"]) -> None:
        addresses = ", ".join(other.address for other in others)
        chain = f"chain input {{ type filter hook input priority 0; ip saddr {{ {addresses} }} drop; }}"
        output(*self.launcher, "nft", f"table ip partition {{ {chain}; }}")


LOOPBACK = Host("127.0.0.1")


class Network:
    """Three hosts for servers. This process and its clients are on a fourth host."""

    def __init__(self) -> None:
        if os.getpid() != 1:
            raise SystemExit("error: this program changes the network, so it must be the first process of new namespaces")

        # `ip netns` keeps its files in /run, where only the real root user can write.
        output("mount", "-t", "tmpfs", "tmpfs", "/run")
        output("ip", "link", "add", "name", "switch", "type", "bridge")

        self.clients = Host("10.0.0.100")
        configure_interface(self.clients, "switch")
        self.servers = [add_host(number) for number in (1, 2, 3)]

    def cut(self, side: Sequence[Host], other_side: Sequence[Host]) -> None:
        """Drops all packets between two groups of hosts. Senders get no error, and no connection is closed."""
        for host in side:
            host.drop_packets_from(other_side)
        for host in other_side:
            host.drop_packets_from(side)

    def heal(self) -> None:
        for host in [self.clients, *self.servers]:
            output(*host.launcher, "nft", "flush ruleset")


def add_host(number: int) -> Host:
    name = f"host-{number}"
    output("ip", "netns", "add", name)
    output("ip", "link", "add", "name", name, "type", "veth", "peer", "name", "eth0", "netns", name)
    output("ip", "link", "set", name, "master", "switch", "up")

    host = Host(f"10.0.0.{number}", ("nsenter", f"--net=/run/netns/{name}"))
    configure_interface(host, "eth0")
    return host


def configure_interface(host: Host, interface: str) -> None:
    output(*host.launcher, "ip", "address", "add", f"{host.address}/24", "dev", interface)
    output(*host.launcher, "ip", "link", "set", interface, "up")
    output(*host.launcher, "ip", "link", "set", "lo", "up")
