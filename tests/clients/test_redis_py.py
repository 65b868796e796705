"""Tests that redis-py gets the replies that Redis would send, in RESP2 and RESP3, with and without TLS."""

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from clients.secure_server import running_secure_server
from harness.checks import TIMEOUT_S, wait_until
from harness.process import Lab
from harness.server import Server

# The tests use older commands, such as SETEX, on purpose.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture(params=["redis", "rediss"])
def url(request: pytest.FixtureRequest, lab: Lab) -> Iterator[str]:
    if request.param == "redis":
        yield f"redis://{Server(lab).start_and_wait().resp_address}"
    else:
        with running_secure_server(lab) as server:
            yield f"rediss://ops:{server.admin_token}@localhost:{server.resp_port}?ssl_ca_certs={server.ca}"


@pytest.fixture(params=[2, 3], ids=["RESP2", "RESP3"])
def client(request: pytest.FixtureRequest, url: str) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(url, protocol=request.param, socket_timeout=TIMEOUT_S) as connected:
        yield connected


def test_strings(client: redis.Redis) -> None:
    binary = bytes(range(256)) * 4
    for key in (b"key", b"", binary, "ключ".encode()):
        assert client.set(key, binary) is True
        assert client.get(key) == binary
        assert client.strlen(key) == len(binary)
        assert client.delete(key) == 1

    assert client.get("nosuch") is None
    assert client.set("a", "1", nx=True) is True
    assert client.set("a", "2", nx=True) is None
    assert client.set("a", "3", xx=True, get=True) == b"1"
    assert client.set("a", "4", ex=100) is True
    assert 99 <= client.ttl("a") <= 100
    assert client.set("a", "5", keepttl=True) is True
    assert 99_000 < client.pttl("a") <= 100_000
    assert client.getex("a", persist=True) == b"5"
    assert client.ttl("a") == -1
    assert client.getset("a", "6") == b"5"
    assert client.getdel("a") == b"6"

    assert client.setnx("a", "1") is True
    assert client.setex("a", 10, "1") is True
    assert client.append("a", "23") == 3
    assert client.getrange("a", 1, -1) == b"23"
    assert client.setrange("a", 1, "xyz") == 4

    assert client.mset({"m1": "1", "m2": b"\x00"}) is True
    assert client.mget(["m1", "nosuch", "m2"]) == [b"1", None, b"\x00"]
    assert client.msetnx({"m2": "2", "m3": "3"}) is False
    assert client.exists("m1", "m3", "m1") == 2

    assert client.incr("n") == 1
    assert client.incrby("n", 41) == 42
    assert client.decr("n", 2) == 40
    assert client.incrbyfloat("f", 1.5) == 1.5
    with pytest.raises(redis.ResponseError, match="value is not an integer or out of range"):
        client.incr("a")

    big = os.urandom(5_000_000)
    assert client.set("big", big) is True
    assert client.get("big") == big


def test_keys(client: redis.Redis) -> None:
    client.set("old", 1)
    client.flushall()
    assert client.dbsize() == 0
    assert client.randomkey() is None

    client.mset({f"key:{n}": n for n in range(1_000)})
    assert client.dbsize() == 1_000
    assert sorted(client.keys("key:99?")) == [f"key:99{n}".encode() for n in range(10)]
    assert sorted(client.scan_iter("key:*", count=37)) == sorted(f"key:{n}".encode() for n in range(1_000))
    assert list(client.scan_iter(_type="list")) == []
    assert client.randomkey() in client.keys("key:*")

    assert client.type("key:1") == b"string"
    assert client.rename("key:1", "renamed") is True
    with pytest.raises(redis.ResponseError, match="no such key"):
        client.rename("key:1", "renamed")
    assert client.renamenx("renamed", "key:2") is False
    assert client.copy("renamed", "copied") is True
    assert client.touch("copied", "renamed", "nosuch") == 2
    assert client.unlink("copied", "nosuch") == 1
    assert client.object("encoding", "key:3") == b"int"

    assert client.expire("key:3", 100) is True
    assert client.expire("key:3", 50, gt=True) is False
    assert client.expireat("key:3", int(time.time()) + 1_000) is True
    assert client.persist("key:3") is True
    assert client.pexpire("key:3", 1) is True
    wait_until("the key to expire", lambda: not client.exists("key:3"))
    assert client.ttl("key:3") == -2
    assert client.expire("key:4", -1) is True
    assert client.exists("key:4") == 0


def test_pipelines(client: redis.Redis) -> None:
    with client.pipeline(transaction=False) as pipe:
        for _ in range(2_000):
            pipe.incr("p")
            pipe.get("p")
        replies = pipe.execute()
    assert replies == [reply for n in range(1, 2_001) for reply in (n, str(n).encode())]

    with client.pipeline(transaction=True) as pipe:
        pipe.set("t1", "1")
        pipe.incr("t1")
        pipe.get("t1")
        pipe.mget("t1", "nosuch")
        assert pipe.execute() == [True, 2, b"2", [b"2", None]]

    with client.pipeline() as pipe:
        pipe.set("t1", "text")
        pipe.incr("t1")
        pipe.set("t2", "after")
        replies = pipe.execute(raise_on_error=False)
        assert isinstance(replies[1], redis.ResponseError), replies
    assert client.mget("t1", "t2") == [b"text", b"after"]


def test_a_write_to_a_watched_key_aborts_the_transaction(client: redis.Redis) -> None:
    client.set("w", 0)

    # A pipeline that watches keys has a connection of its own.
    with client.pipeline() as pipe:
        pipe.watch("w")  # type: ignore[no-untyped-call]
        client.set("w", 1)
        pipe.multi()
        pipe.set("w", 2)
        with pytest.raises(redis.WatchError):
            pipe.execute()
    assert client.get("w") == b"1"


def test_concurrent_transactions_lose_no_increment(client: redis.Redis) -> None:
    client.set("sum", 0)

    def increment(pipe: redis.client.Pipeline) -> None:
        count = int(pipe.get("sum") or 0)
        pipe.multi()
        pipe.set("sum", count + 1)

    # `transaction` watches the key, and retries after a conflict.
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda _: client.transaction(increment, "sum"), range(100)))
    assert client.get("sum") == b"100"


def test_server_commands(client: redis.Redis) -> None:
    assert client.ping() is True
    assert client.echo("hi") == b"hi"

    client.mset({"a": 1, "b": 2})
    info = client.info()
    for field in ("redis_version", "used_memory", "connected_clients", "role", "uptime_in_seconds", "keyspace_hits"):
        assert field in info, f"INFO lacks {field}"
    assert (info["db0"]["keys"], client.dbsize()) == (2, 2)
    assert client.config_get("databases") == {"databases": "16"}
    assert client.config_set("maxmemory", 0) is True

    assert client.client_setname("me") is True
    assert client.client_getname() in ("me", b"me")
    assert any(client["name"] == "me" for client in client.client_list())
    assert client.client_id() > 0

    assert client.command_count() > 60
    assert "get" in client.command()
    assert abs(client.time()[0] - time.time()) < 100
    assert client.save() is True
    assert abs(client.lastsave().timestamp() - time.time()) < 100

    with pytest.raises(redis.ResponseError, match="unknown command"):
        client.execute_command("NOSUCH")  # type: ignore[no-untyped-call]
    assert client.function_list() == []
    with pytest.raises(redis.ResponseError, match="DB index is out of range"):
        client.select(16)
