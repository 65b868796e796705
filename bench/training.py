"""Trains an instrumented build on the work that commands.py leaves out: REST, bulk transfers, clusters and partitions.

Profile-guided optimization compiles code that has never run for size, so this code would otherwise become slower.
"""

import contextlib
import http.client
import json
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import driver
from workloads import rest_requests
from workloads.datasets import key_name
from workloads.http_pipeline import HttpPipeline
from workloads.store import VALUE
from workloads.subject import Subject

from harness.checks import TIMEOUT_S, Failure
from harness.cluster import CLUSTER_MODES, Mode, new_cluster
from harness.process import Lab, temporary_lab
from harness.resp import Connection, encode
from harness.server import Server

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
        raise Failure(f"expected {method} {path} to succeed, found {response.status} {content.decode()}")


def use_rest(connection: http.client.HTTPConnection, keys: list[str]) -> None:
    send_http(connection, "PUT", f"/v1/keys/{keys[0]}", VALUE)
    send_http(connection, "POST", "/v1/mset", {"items": [{"key": key, "value": VALUE} for key in keys]})
    send_http(connection, "POST", "/v1/mget", {"keys": keys})
    for key in keys:
        send_http(connection, "GET", f"/v1/keys/{key}")


def use_resp(connection: Connection, keys: list[str]) -> None:
    for requests in ([encode("SET", key, VALUE) for key in keys], [encode("GET", key) for key in keys]):
        connection.send_encoded(b"".join(requests))
        connection.skip(len(requests))

        for request in requests[:4]:
            connection.send_encoded(request)
            connection.skip(1)


def run_client(client: int, resp_server: Server, http_server: Server) -> None:
    rest = http.client.HTTPConnection(http_server.http_address, timeout=TIMEOUT_S)
    with contextlib.closing(rest), resp_server.connect() as resp:
        for turn in range(ROUNDS):
            first = (client * ROUNDS + turn) * KEYS_PER_ROUND
            keys = [key_name(key) for key in range(first, first + KEYS_PER_ROUND)]
            use_rest(rest, keys)
            use_resp(resp, keys)


def run_clients(resp_servers: list[Server], http_servers: list[Server]) -> None:
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [
            pool.submit(run_client, client, resp_servers[client % len(resp_servers)], http_servers[client % len(http_servers)])
            for client in range(CLIENTS)
        ]
        for client in clients:
            client.result()


def send_small_requests(server: Server) -> None:
    """Sends each request in one write. `http.client` sends a body separately, which can divert its request to hyper."""
    etag = rest_requests.prepare(server)
    with contextlib.ExitStack() as stack:
        connection = HttpPipeline(stack, server)

        # The reads go first, because a write changes the entity tag.
        for request in sorted(rest_requests.ROUTES + rest_requests.CLIENTS, key=lambda request: request.writes):
            for _ in range(CLIENTS * ROUNDS):
                connection.send([request.encode(etag)])
                connection.receive(request.status)


def export_and_import(server: Subject) -> None:
    url = f"{server.url}/v1"
    with urllib.request.urlopen(f"{url}/export", timeout=TIMEOUT_S) as export:
        request = urllib.request.Request(f"{url}/import", export.read(), {"Content-Type": export.headers["Content-Type"]})

    server.call("FLUSHALL")
    urllib.request.urlopen(request, timeout=TIMEOUT_S).close()


def train_standalone(lab: Lab) -> None:
    server = Subject(lab, driver.Program("kvd", "", lab.kvd), takes_snapshots=True)
    run_clients([server], [server])
    export_and_import(server)
    send_small_requests(server)

    # A restart loads the snapshot and replays the journal.
    server.call("SAVE")
    run_clients([server], [server])
    server.stop()
    server.start_and_wait()
    server.stop()


def train_cluster(lab: Lab, mode: Mode) -> None:
    cluster = new_cluster(lab, mode, partitions=PARTITIONS).start_and_wait()
    cluster.wait_until_balanced()
    run_clients([cluster.leader()] if mode is Mode.CLUSTER else cluster.nodes, cluster.nodes)

    # An instrumented program writes its counts when it exits.
    for node in cluster.nodes:
        node.stop()


def main() -> None:
    parser = driver.new_parser(__doc__)
    parser.add_argument("--work", type=Path, required=True, help="Set a directory on a disk for the standalone server's data")
    options = parser.parse_args()

    options.work.mkdir(parents=True, exist_ok=True)
    with temporary_lab(options.bin_dir, options.work) as lab:
        train_standalone(lab)
    for mode in CLUSTER_MODES:
        with temporary_lab(options.bin_dir) as lab:
            train_cluster(lab, mode)


if __name__ == "__main__":
    driver.run(main)
