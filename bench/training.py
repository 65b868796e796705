#!/usr/bin/env python3
"""Trains an instrumented build on the work that commands.py leaves out: REST, bulk transfers, clusters and partitions.

Profile-guided optimization compiles code that has never run for size, so this code would otherwise become slower.
"""

import argparse
import contextlib
import http.client
import json
import os
import signal
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from partitions import GROUP, System, start_kvd
from peers import VALUE, Program, encode
from workloads.datasets import key_name
from workloads.resp import TIMEOUT_SECONDS, BenchmarkError, Connection
from workloads.subject import Subject

CLIENTS = 8
ROUNDS = 50
KEYS_PER_ROUND = 16
PARTITIONS = 6


def send_http(connection: http.client.HTTPConnection, method: str, path: str, body: object = None) -> None:
    """Sends text as it is, and any other body as JSON."""
    if body is None or isinstance(body, str):
        connection.request(method, path, body)
    else:
        connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})

    response = connection.getresponse()
    content = response.read()
    if response.status >= 300:
        raise BenchmarkError(f"expected {method} {path} to succeed, found {response.status} {content.decode()}")


def use_rest(connection: http.client.HTTPConnection, keys: list[str]) -> None:
    send_http(connection, "PUT", f"/v1/keys/{keys[0]}", VALUE)
    send_http(connection, "POST", "/v1/mset", {"items": [{"key": key, "value": VALUE} for key in keys]})
    send_http(connection, "POST", "/v1/mget", {"keys": keys})
    for key in keys:
        send_http(connection, "GET", f"/v1/keys/{key}")


def use_resp(connection: Connection, keys: list[str]) -> None:
    for requests in ([encode("SET", key, VALUE) for key in keys], [encode("GET", key) for key in keys]):
        connection.send(b"".join(requests))
        connection.skip(len(requests))

        for request in requests[:4]:
            connection.send(request)
            connection.skip(1)


def run_client(client: int, port: int, http_port: int) -> None:
    rest = http.client.HTTPConnection("127.0.0.1", http_port, timeout=TIMEOUT_SECONDS)
    with contextlib.closing(rest), contextlib.closing(Connection(port)) as resp:
        for turn in range(ROUNDS):
            first = (client * ROUNDS + turn) * KEYS_PER_ROUND
            keys = [key_name(key) for key in range(first, first + KEYS_PER_ROUND)]
            use_rest(rest, keys)
            use_resp(resp, keys)


def run_clients(ports: list[int], http_ports: list[int]) -> None:
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [
            pool.submit(run_client, client, ports[client % len(ports)], http_ports[client % len(http_ports)])
            for client in range(CLIENTS)
        ]
        for client in clients:
            client.result()


def export_and_import(server: Subject) -> None:
    url = f"http://127.0.0.1:{server.http_port}/v1"
    with urllib.request.urlopen(f"{url}/export", timeout=TIMEOUT_SECONDS) as export:
        request = urllib.request.Request(f"{url}/import", export.read(), {"Content-Type": export.headers["Content-Type"]})

    server.call("FLUSHALL")
    urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS).close()


def train_standalone(kvd: Path, work: Path) -> None:
    with contextlib.ExitStack() as stack:
        server = Subject(stack, Program("kvd", "", kvd), work, takes_snapshots=True)
        run_clients([server.port], [server.http_port])
        export_and_import(server)

        # A restart loads the snapshot and replays the journal.
        server.call("SAVE")
        run_clients([server.port], [server.http_port])
        server.stop()
        server.start()
        server.stop()


def train_cluster(kvd: Path, name: str) -> None:
    with contextlib.ExitStack() as stack:
        system = start_kvd(System(name, stack, kvd.parent), kvd, PARTITIONS)
        run_clients(system.ports, system.http_ports)

        # An instrumented program writes its counts when it exits.
        for pid in system.pids:
            os.kill(pid, signal.SIGTERM)
            os.waitpid(pid, 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=Path, required=True, help="the directory of the instrumented kvd")
    parser.add_argument("--work", type=Path, required=True, help="a directory on a disk, for the standalone server's data")
    options = parser.parse_args()

    options.work.mkdir(parents=True, exist_ok=True)
    kvd = (options.bin_dir / "kvd").resolve()
    train_standalone(kvd, options.work)
    train_cluster(kvd, GROUP)
    train_cluster(kvd, f"kvd, {PARTITIONS} partitions")


if __name__ == "__main__":
    try:
        main()
    except (BenchmarkError, OSError) as error:
        sys.exit(f"error: {error}")
