"""Measures the cost of TLS: the server's CPU time per GET and per handshake, and its memory per idle connection.

Rounds alternate between one server's plain and TLS addresses.
"""

import contextlib
import socket
import ssl
import statistics
from collections.abc import Callable
from dataclasses import dataclass

import driver

from harness.checks import expect
from harness.commands import output
from harness.process import Lab, temporary_lab
from harness.server import Server
from harness.usage import resident_bytes, thread_cpu_seconds

GETS = 5_000
CONNECTIONS = 100
IDLE = 1_000
REQUEST = b"GET /v1/keys/key HTTP/1.1\r\nHost: localhost\r\n\r\n"


@dataclass(frozen=True)
class Side:
    server: Server
    port: int
    context: ssl.SSLContext | None = None

    def connect(self) -> socket.socket:
        plain = socket.create_connection(("127.0.0.1", self.port))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.context.wrap_socket(plain, server_hostname="localhost") if self.context else plain

    def cpu_us(self) -> float:
        return thread_cpu_seconds(self.server.pid) * 1e6


def get(connection: socket.socket) -> None:
    connection.sendall(REQUEST)
    response = connection.recv(4096)
    expect(response.startswith(b"HTTP/1.1 200 "), f"expected the status 200, found {response!r}")


def cost_of_a_get(side: Side) -> float:
    with side.connect() as connection:
        get(connection)
        before = side.cpu_us()
        for _ in range(GETS):
            get(connection)
        return (side.cpu_us() - before) / GETS


def cost_of_a_connection(side: Side) -> float:
    """Uses kvcli, whose key exchange matches that of current clients. It finds the CA through the server's configuration."""
    url = f"{'https' if side.context else 'http'}://localhost:{side.port}"
    before = side.cpu_us()
    for _ in range(CONNECTIONS):
        output(side.server.lab.kvcli, "--url", url, "get", "key", environment={"KVD_CONFIG": str(side.server.config)})
    return (side.cpu_us() - before) / CONNECTIONS


def memory_of_a_connection(side: Side) -> float:
    """Keeps the first batch of connections open while measuring the second, which would otherwise reuse its memory."""
    with contextlib.ExitStack() as held:
        for _ in range(2):
            before = resident_bytes(side.server.pid)
            for _ in range(IDLE):
                get(held.enter_context(side.connect()))
            grown = resident_bytes(side.server.pid) - before
    return grown / 1024 / IDLE


def compare(title: str, unit: str, measure: Callable[[Side], float], sides: list[Side], rounds: int) -> None:
    plain, tls = driver.alternate(rounds, sides, measure).values()
    plain_median, tls_median = statistics.median(plain), statistics.median(tls)
    cells = [f"{number:.1f} {unit}" for number in (plain_median, tls_median, tls_median - plain_median)]
    driver.print_row(title, *cells, driver.ratio(tls, plain))


def start_sides(lab: Lab) -> list[Side]:
    certificates = lab.directory / "tls"
    output(lab.kvd, "cert", "new", certificates, "--host", "localhost")

    server = Server(lab, settings={"resp.listen": "off", "storage.in_memory": True})
    tls_port = lab.reserve_port()
    server.configure({"server.listen": [server.http_address, f"tls:127.0.0.1:{tls_port}"]})
    server.configure({"tls.cert": str(certificates / "server.pem"), "tls.key": str(certificates / "server.key")})
    server.start_and_wait()
    server.request("PUT", "/v1/keys/key", "v" * 64)

    return [Side(server, server.http_port), Side(server, tls_port, ssl.create_default_context(cafile=certificates / "ca.pem"))]


def main() -> None:
    options = driver.new_parser(__doc__, rounds=9).parse_args()
    driver.raise_file_limit()

    with temporary_lab(options.bin_dir) as lab:
        sides = start_sides(lab)
        driver.print_header("Measurement", "Plain", "TLS", "Difference", "TLS / plain")
        compare("CPU for a GET", "us", cost_of_a_get, sides, options.rounds)
        compare("CPU for a connection with one GET", "us", cost_of_a_connection, sides, options.rounds)
        compare("Memory for an idle connection", "KB", memory_of_a_connection, sides, rounds=1)


if __name__ == "__main__":
    driver.run(main)
