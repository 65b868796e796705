"""Clients that are slow, or that pause for longer than `limits.body_idle_timeout`. All of them run at the same time."""

import shlex
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from harness.checks import TIMEOUT_S
from harness.commands import output
from harness.resp import encode
from harness.server import Server
from real_size.ioredis import run_ioredis
from real_size.stores import Fill, Store, client, stores

PAUSE_S = 40
DOWNLOAD_BYTES = 20_000_000
MESSAGES = 5_000
EXPORTED_KEYS = 10_000


def slow_subscriber(server: Server) -> list[int]:
    subscriber = client(server).pubsub()
    subscriber.subscribe("news")
    assert subscriber.get_message(timeout=TIMEOUT_S)

    pipeline = client(server).pipeline(transaction=False)
    for number in range(MESSAGES):
        pipeline.publish("news", f"{number:200}")
    pipeline.execute()

    # The subscriber handles ten messages a second, and then catches up.
    numbers: list[int] = []
    while len(numbers) < MESSAGES and (message := subscriber.get_message(timeout=10)):
        numbers.append(int(message["data"]))
        if len(numbers) < 10 * PAUSE_S:
            time.sleep(0.1)
    return numbers


def paused_pop(server: Server) -> Any:
    return run_ioredis("pausedPop", server)


def paused_request(server: Server) -> bytes:
    request = encode("SET", "paused", "v" * 100_000)
    with socket.create_connection(("127.0.0.1", server.resp_port), TIMEOUT_S) as connection:
        connection.sendall(request[:50_000])
        time.sleep(PAUSE_S)
        connection.sendall(request[50_000:])
        return connection.recv(100)


def paused_transaction(server: Server) -> Any:
    with server.connect() as connection:
        connection.pipeline([("MULTI",), ("SET", "queued", "v" * 100_000)])
        time.sleep(PAUSE_S)
        return connection.call("EXEC")


def shell(server: Server, script: str) -> str:
    script = script.replace("kvcli", shlex.quote(str(server.lab.kvcli)))
    return output("bash", "-o", "pipefail", "-c", script, environment=server.client_environment(), timeout_s=2 * TIMEOUT_S)


@pytest.mark.needs("test-packages", "curl")
@pytest.mark.parametrize("memory_mib", [256])
@stores(Fill.UNLIMITED, Fill.FULL, sample="standalone-unlimited")
def test_slow_clients_finish(store: Store, valkey: Server, request: pytest.FixtureRequest) -> None:
    # A node copies a value from another node's partition. A full one has no memory for two paused copies of the usual size.
    is_copied = "partitions-full" in request.node.name
    download_bytes = DOWNLOAD_BYTES // 5 if is_copied else DOWNLOAD_BYTES

    for server in (store.leader, valkey):
        client(server).rpush("jobs", *(f"{number:1000}" for number in range(2_000)))
    with store.leader.connect() as connection:
        connection.call("SET", "download", b"d" * download_bytes)
        connection.pipeline([("SET", f"exported:{number}", "e" * 2_000) for number in range(EXPORTED_KEYS)])
    store.fill()

    pause = f"sleep {PAUSE_S}"
    download = f"curl -fsS {store.entry.url}/v1/keys/download"
    # kvcli reads the start of its input before it sends anything, so the pause must come later.
    records = [f"""seq -f '{{"key":"imported","value":"%0200g"}}' {count}""" for count in (20_000, 2)]
    expected_outputs = {
        f"kvcli export exported: | ({pause}; grep -c eeee)": EXPORTED_KEYS,
        f"({records[0]}; {pause}; {records[1]}) | kvcli import - >&2 && kvcli get imported": 2,
        f"{download} | ({pause}; wc -c)": download_bytes,
    }
    if request.node.get_closest_marker("long"):
        expected_outputs[f"{download} --limit-rate 200k | wc -c"] = download_bytes

    jobs = [slow_subscriber, paused_pop, paused_request, paused_transaction]
    with ThreadPoolExecutor(2 * len(jobs) + len(expected_outputs)) as threads:
        results = {job.__name__: [threads.submit(job, server) for server in (store.entry, valkey)] for job in jobs}
        outputs = {script: threads.submit(shell, store.entry, script) for script in expected_outputs}

    store.expect_undisturbed()
    assert [name for name, (found, expected) in results.items() if found.result() != expected.result()] == []
    assert {script: int(printed.result()) for script, printed in outputs.items()} == expected_outputs
