#!/usr/bin/env python3
"""Measures the cost of TLS: the server's CPU time per GET and per handshake, and its memory per idle connection.

Usage, from the repository's root: bench/tls.py [KVD], with kvcli in kvd's directory. Runs alternate between one server's plain and TLS addresses.
"""

import json
import os
import pathlib
import resource
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile

ROUNDS, GETS, CONNECTIONS, IDLE = 9, 5_000, 100, 1_000
REQUEST = b"GET /v1/keys/key HTTP/1.1\r\nHost: localhost\r\n\r\n"


def cpu_us(server):
    """Returns the CPU time of all threads, which the kernel counts in nanoseconds."""
    tasks = pathlib.Path(f"/proc/{server.pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1000


def resident_kb(server):
    status = pathlib.Path(f"/proc/{server.pid}/status").read_text()
    return int(status.split("VmRSS:")[1].split()[0])


def connect(port, context):
    plain = socket.create_connection(("127.0.0.1", port))
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return context.wrap_socket(plain, server_hostname="localhost") if context else plain


def get(connection):
    connection.sendall(REQUEST)
    answer = connection.recv(4096)
    assert answer.startswith(b"HTTP/1.1 200 "), answer


def cost_of_a_get(server, *side):
    with connect(*side) as connection:
        get(connection)
        before = cpu_us(server)
        for _ in range(GETS):
            get(connection)
        return (cpu_us(server) - before) / GETS


def cost_of_a_connection(server, port, context):
    """Uses kvcli, whose key exchange matches that of current clients."""
    url = f"{'https' if context else 'http'}://localhost:{port}"
    before = cpu_us(server)
    for _ in range(CONNECTIONS):
        subprocess.run([server.kvcli, "--url", url, "get", "key"], check=True, stdout=subprocess.DEVNULL)
    return (cpu_us(server) - before) / CONNECTIONS


def memory_of_a_connection(server, *side):
    """Keeps the first batch of connections open while measuring the second, which would otherwise reuse its memory."""
    held = []
    for _ in range(2):
        before = resident_kb(server)
        for _ in range(IDLE):
            held.append(connect(*side))
            get(held[-1])
        grown = resident_kb(server) - before
    for connection in held:
        connection.close()
    return grown / IDLE


def compare(what, unit, measure, server, sides, rounds=ROUNDS):
    results = [[measure(server, *side) for side in sides] for _ in range(rounds)]
    plain, tls = (statistics.median(side) for side in zip(*results))
    ratio = statistics.median(tls / plain for plain, tls in results)
    print(f"{what}: plain {plain:.1f} {unit}, TLS {tls:.1f} {unit}, ratio {ratio:.2f}, difference {tls - plain:.1f} {unit}")


def main():
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    kvd = str(pathlib.Path(sys.argv[1] if len(sys.argv) > 1 else "target/release/kvd").resolve())
    with tempfile.TemporaryDirectory() as work:
        subprocess.run([kvd, "cert", "new", f"{work}/tls", "--host", "localhost"], check=True, capture_output=True)
        config = pathlib.Path(work, "kvd.toml")
        config.write_text(
            'server.listen = ["127.0.0.1:0", "tls:127.0.0.1:0"]\nresp.listen = "off"\n'
            f'[tls]\ncert = "{work}/tls/server.pem"\nkey = "{work}/tls/server.key"\n'
        )
        command = [kvd, "serve", "--config", str(config), "--in-memory", "--log-format", "json"]
        # Capturing a backtrace for each dropped connection would add to the server's CPU time.
        quiet = {**os.environ, "RUST_BACKTRACE": "0"}
        server = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, cwd=work, env=quiet)
        server.kvcli = str(pathlib.Path(kvd).with_name("kvcli"))
        os.environ["KVD_CONFIG"] = str(config)
        try:
            listen = json.loads(server.stdout.readline())["listen"]
            ports = [int(address.rsplit(":", 1)[1]) for address in listen]
            sides = list(zip(ports, [None, ssl.create_default_context(cafile=f"{work}/tls/ca.pem")]))
            with connect(*sides[0]) as connection:
                connection.sendall(b"PUT /v1/keys/key HTTP/1.1\r\nHost: localhost\r\nContent-Length: 64\r\n\r\n" + b"v" * 64)
                connection.recv(4096)
            compare("CPU for a GET", "us", cost_of_a_get, server, sides)
            compare("CPU for a connection with one GET", "us", cost_of_a_connection, server, sides)
            compare("memory for an idle connection", "KB", memory_of_a_connection, server, sides, rounds=1)
        finally:
            server.terminate()
            server.wait()


if __name__ == "__main__":
    main()
