"""Requests that read the values of many keys across partitions. Each returns its error, or else checks its result."""

import json
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from harness.checks import TIMEOUT_S
from harness.resp import is_error
from harness.server import Server

from .datasets import NEW_PREFIX, Dataset

TTL_S = 100_000
EXPIRE_SCRIPT = f"for _, key in ipairs(KEYS) do redis.call('EXPIRE', key, {TTL_S}) end return #KEYS"

KEYS_PER_BATCH = {Dataset.KILOBYTES: 1000, Dataset.TEN_KILOBYTES: 100}


def keys_of(dataset: Dataset, megabytes: int) -> list[str]:
    return [f"v{batch}:{number}" for batch in range(megabytes) for number in range(KEYS_PER_BATCH[dataset])]


def script(node: Server, keys: list[str]) -> str | None:
    with node.connect() as connection:
        [reply] = connection.pipeline([("EVAL", EXPIRE_SCRIPT, len(keys), *keys)])
    if is_error(reply):
        return str(reply)

    assert reply == len(keys)
    remove_ttls(node, keys)
    return None


def multi(node: Server, keys: list[str]) -> str | None:
    with node.connect() as connection:
        reply = connection.pipeline([("MULTI",), *(("EXPIRE", key, TTL_S) for key in keys), ("EXEC",)])[-1]
    if is_error(reply):
        return str(reply)

    assert reply == [1] * len(keys)
    remove_ttls(node, keys)
    return None


def mget(node: Server, keys: list[str]) -> str | None:
    with node.connect() as connection:
        [reply] = connection.pipeline([("MGET", *keys)])
    if is_error(reply):
        return str(reply)

    assert reply == [node.call("GET", keys[0])] * len(keys)
    return None


def rest_txn(node: Server, keys: list[str]) -> str | None:
    """Deletes the first key, which makes the request a write, and reads the others."""
    value = node.call("GET", keys[0])
    operations = [{"op": "delete", "key": keys[0]}, *({"op": "get", "key": key} for key in keys[1:])]
    status, body = post(node, "/v1/txn", {"ops": operations})
    if status != 200:
        return f"{status} {body}"

    assert body.count(value.decode()) == len(keys) - 1
    node.call("SET", keys[0], value)
    return None


def open_transaction(node: Server, keys: list[str]) -> str | None:
    transaction_id = json.loads(post(node, "/v1/tx", {"mode": "read-write"})[1])["id"]
    status, body = post(node, "/v1/mget", {"keys": keys}, {"Kvd-Tx": transaction_id})
    # The transaction stays usable after a refusal.
    node.request("POST", f"/v1/tx/{transaction_id}/commit")
    if status != 200:
        return f"{status} {body}"

    assert body.count(node.call("GET", keys[0]).decode()) == len(keys)
    return None


def commit(node: Server, megabytes: int) -> str | None:
    """Writes new keys in an open transaction, whose commit fetches the values from the partitions."""
    transaction_id = json.loads(post(node, "/v1/tx", {"mode": "read-write"})[1])["id"]
    for batch in range(megabytes):
        items = [{"key": f"{NEW_PREFIX}{batch}:{number}", "value": "v" * 10_000} for number in range(100)]
        assert post(node, "/v1/mset", {"items": items}, {"Kvd-Tx": transaction_id})[0] == 200

    status, body = node.exchange("POST", f"/v1/tx/{transaction_id}/commit")
    return None if status == 200 else f"{status} {body}"


def remove_ttls(node: Server, keys: list[str]) -> None:
    with node.connect() as connection:
        assert connection.pipeline([("PERSIST", key) for key in keys]) == [1] * len(keys)


def post(node: Server, path: str, body: Any, headers: dict[str, str] | None = None) -> tuple[int, str]:
    with closing(HTTPConnection(node.host.address, node.http_port, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json", **(headers or {})})
        response = connection.getresponse()
        return response.status, response.read().decode()


REQUESTS: dict[str, tuple[Callable[[Server, list[str]], str | None], Dataset]] = {
    "across-script": (script, Dataset.KILOBYTES),
    "across-mget": (mget, Dataset.KILOBYTES),
    "across-multi": (multi, Dataset.TEN_KILOBYTES),
    "across-txn": (rest_txn, Dataset.TEN_KILOBYTES),
    "across-open-transaction": (open_transaction, Dataset.TEN_KILOBYTES),
}
