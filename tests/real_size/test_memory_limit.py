"""Work that must complete under `memory.max`: large requests in a full store, and small ones beside slow clients."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

import pytest

from harness.checks import TIMEOUT_S, wait_until
from harness.resp import encode
from harness.server import Server
from real_size.stores import Fill, Store, client, stores


def create_keys(server: Server, count: int) -> list[str]:
    keys = [f"key:{number}" for number in range(count)]
    with server.connect() as connection:
        for start in range(0, count, 5_000):
            connection.call("MSET", *(word for key in keys[start : start + 5_000] for word in (key, "v")))
    return keys


@pytest.mark.parametrize("memory_mib", [256])
@stores(Fill.FULL, sample="standalone-full")
def test_many_keys_can_be_deleted_at_once(store: Store, valkey: Server) -> None:
    keys = create_keys(store.leader, 100_000)
    create_keys(valkey, len(keys))
    store.fill()

    # The second DEL finds none of its keys.
    for _ in range(2):
        assert client(store.entry).delete(*keys) == client(valkey).delete(*keys)
    store.expect_undisturbed()


@stores(Fill.FULL)
def test_many_keys_can_be_listed_and_given_an_expiry(store: Store, valkey: Server) -> None:
    keys = create_keys(store.leader, 550_000)
    create_keys(valkey, len(keys))
    store.fill()

    def expire(server: Server) -> int:
        transaction = client(server).pipeline()
        for key in keys[:60_000]:
            transaction.expire(key, 3_600)
        return sum(transaction.execute())

    assert len(set(client(store.entry).keys("key:*")) ^ set(client(valkey).keys("key:*"))) == 0
    assert expire(store.entry) == expire(valkey)
    store.expect_undisturbed()


@pytest.mark.parametrize("memory_mib", [128])
@stores(Fill.FULL, sample="standalone-full")
def test_the_names_of_large_values_can_be_listed(store: Store) -> None:
    keys = [f"key:{number:03}" for number in range(110)]
    for key in keys:
        store.leader.call("SET", key, "v" * 1_000_000)
    store.fill()

    for values in ("none", "meta"):
        page = store.entry.get_json(f"/v1/keys?prefix=key:&sort=key&values={values}")
        assert [item["key"] for item in page["items"]] == keys
    store.expect_undisturbed()


@stores(Fill.CACHE)
def test_a_cache_evicts_for_a_large_delete(store: Store) -> None:
    keys = create_keys(store.leader, 80_000)
    store.fill()

    client(store.entry).delete(*keys)

    assert client(store.entry).keys("key:*") == []
    store.expect_undisturbed()


def upload(server: Server, may_finish: Event) -> bytes:
    """Sends a request of 10 MB that stores nothing. It arrives at 200 KB/s until it may finish."""
    request = encode("PUBLISH", "nobody", b"u" * 10_000_000)
    with socket.create_connection(("127.0.0.1", server.resp_port), TIMEOUT_S) as connection:
        for start in range(0, len(request), 20_000):
            connection.sendall(request[start : start + 20_000])
            may_finish.wait(0.1)
        return connection.recv(200)


@stores(Fill.EMPTY, Fill.FULL, sample="standalone-empty standalone-full")
def test_ordinary_requests_pass_slow_uploads(store: Store, fill: Fill) -> None:
    store.fill()
    may_finish = Event()

    with ThreadPoolExecutor(4) as threads, ExitStack() as cleanup:
        cleanup.callback(may_finish.set)
        uploads = [threads.submit(upload, store.entry, may_finish) for _ in range(4)]

        def have_all_started() -> bool:
            memory = store.entry.get_json("/v1/stats")["client_memory"]
            assert fill is Fill.FULL or memory["waiting"] == 0
            return bool(memory["connection_bytes"] // 10_000_000 + memory["waiting"] == len(uploads))

        wait_until("the uploads", have_all_started)
        for _ in range(30):
            assert client(store.entry).set("ordinary", "v" * 100_000)
            store.entry.request("PUT", "/v1/keys/ordinary", "v" * 100_000)
        assert not any(each.done() for each in uploads)

    assert [each.result() for each in uploads] == [b":0\r\n"] * len(uploads)
    store.expect_undisturbed()


@stores(Fill.EMPTY, sample="standalone-empty")
def test_a_subscriber_may_lag_by_the_free_memory(store: Store, valkey: Server) -> None:
    def lag(server: Server) -> list[int]:
        subscriber = client(server).pubsub()
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=TIMEOUT_S)

        publisher = client(server)
        for number in range(2_000):
            publisher.publish("news", f"{number:10000}")
        messages = (subscriber.get_message(timeout=0.1 * TIMEOUT_S) for _ in range(2_000))
        return [int(message["data"]) for message in iter(lambda: next(messages, None), None)]

    assert lag(store.entry) == lag(valkey)
    store.expect_undisturbed()


@stores(Fill.FULL, sample="standalone-full")
def test_a_blocked_worker_outlasts_stalled_clients(store: Store) -> None:
    store.fill()
    earlier_requests = [("SET", "result", "v" * 100_000), ("EXISTS", *(f"{{tag}}{number}" for number in range(10_000)))]

    with ExitStack() as cleanup:

        def send(server: Server, requests: bytes) -> socket.socket:
            connection = cleanup.enter_context(socket.create_connection(("127.0.0.1", server.resp_port), TIMEOUT_S))
            connection.sendall(requests)
            return connection

        workers = [send(store.entry, encode(*earlier) + encode("BLPOP", "jobs", 0)) for earlier in earlier_requests]
        assert [worker.recv(100) for worker in workers] == [b"+OK\r\n", b":0\r\n"]

        for _ in range(3):
            send(store.leader, encode("SET", "stalled", b"s" * 10_000_000)[:50_000])
        wait_until("a stalled client to be closed", store.closings)
        time.sleep(1)

        store.entry.call("RPUSH", "jobs", "job", "job")
        assert [worker.recv(100) for worker in workers] == [encode("jobs", "job")] * 2
