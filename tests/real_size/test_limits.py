"""Clients that exceed a limit get an error that names it, and do not send their commands again."""

import re
import socket
from contextlib import ExitStack

import pytest
from redis import ResponseError

from harness import usage
from harness.bounds import MIB
from harness.checks import TIMEOUT_S, wait_until
from harness.process import Lab
from harness.resp import encode
from harness.server import Server
from real_size.ioredis import run_ioredis
from real_size.stores import Fill, Store, client, stores


@pytest.mark.needs("test-packages")
@stores(Fill.UNLIMITED, Fill.FULL, sample="standalone-unlimited")
def test_an_oversized_value_is_skipped(store: Store) -> None:
    store.fill()

    error, exists = run_ioredis("oversizedSet", store.entry)
    assert "limits.value_bytes_max" in error
    assert not exists

    transaction = client(store.entry).pipeline()
    transaction.set("{tag}other", "v")
    transaction.set("{tag}oversized", b"v" * 70_000_000)
    with pytest.raises(ResponseError, match="limits.value_bytes_max"):
        transaction.execute()
    assert not client(store.entry).exists("{tag}other")
    store.expect_undisturbed()


@stores(Fill.UNLIMITED, Fill.FULL, sample="standalone-full")
def test_the_rest_of_an_oversized_pipeline_gets_errors(store: Store, fill: Fill) -> None:
    store.fill()
    text = b"t" * 100_000

    pipeline = client(store.entry).pipeline(transaction=False)
    pipeline.incr("runs")
    for _ in range(4_000):
        pipeline.echo(text)
    pipeline.incr("runs")
    runs, *replies = pipeline.execute(raise_on_error=False)

    errors = replies[replies.count(text) :]
    setting = "limits.batch_bytes_max" if fill is Fill.UNLIMITED else "memory.max"
    assert all(isinstance(error, ResponseError) and setting in str(error) for error in errors)
    assert (runs, client(store.entry).get("runs")) == (1, b"1")

    assert store.closings() == {"pipeline": 1}
    assert re.search(rf"WARN.*closed a connection.*{setting}.*127\.0\.0\.1:\d+", store.leader.log.read_text())
    store.expect_within_bound()


@stores(Fill.UNLIMITED)
def test_a_client_that_never_reads_is_bounded_and_closed(store: Store) -> None:
    requests = encode("ECHO", "t" * 10_000) * 100
    with socket.create_connection(("127.0.0.1", store.entry.resp_port), TIMEOUT_S) as connection, pytest.raises(ConnectionError):
        while True:
            connection.sendall(requests)

    assert store.closings() == {"pipeline": 1}
    assert usage.peak_resident_bytes(store.entry.pid) < 400 * MIB


@pytest.mark.long
def test_paused_clients_give_way_when_connections_are_short(lab: Lab) -> None:
    server = Server(lab, settings={"limits.connections_max": 4}).start_and_wait()
    with ExitStack() as paused:
        for _ in range(4):
            paused.enter_context(socket.create_connection(("127.0.0.1", server.resp_port))).sendall(b"*1\r\n")
        assert server.call("DBSIZE") == 0

    assert "new clients are waiting for a connection" in server.log.read_text()


@pytest.mark.long
def test_a_paused_export_cannot_keep_unlimited_old_versions(server: Server) -> None:
    def write_all() -> None:
        with server.connect() as connection:
            for number in range(600):
                connection.call("SET", number, b"v" * MIB)

    write_all()
    with socket.create_connection(("127.0.0.1", server.http_port), TIMEOUT_S) as export:
        export.sendall(b"GET /v1/export HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert export.recv(12) == b"HTTP/1.1 200"

        write_all()
        wait_until("the export to end", lambda: "its export keeps too many old versions" in server.log.read_text())
        wait_until("the old versions to be freed", lambda: server.get_json("/v1/stats")["memory"]["used"] < 700 * MIB)
