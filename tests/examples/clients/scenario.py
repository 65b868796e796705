"""Uses the client that openapi-generator creates. test_generated.py runs this file next to the generated code."""

import base64
import os
from collections.abc import Iterator
from contextlib import contextmanager

import kvd_api as kvd
import pytest

VALUES = {"text": "Zürich".encode(), "json": b'{"a": 1}', "binary": bytes(range(256)), "empty": b""}

client = kvd.ApiClient(kvd.Configuration(host=os.environ["KVD_URL"], access_token=os.environ["KVD_TOKEN"]))
keys = kvd.KeysApi(client)


def etag_of(key: str) -> str:
    headers = keys.get_with_http_info(key).headers
    assert headers is not None
    return headers["etag"]


@pytest.fixture(autouse=True)
def empty_store() -> None:
    keys.delete_prefix(all="true")


@contextmanager
def assert_problem(status: int, code: str) -> Iterator[None]:
    with pytest.raises(kvd.ApiException) as raised:
        yield
    problem = raised.value.data
    assert isinstance(problem, kvd.Problem)
    assert (problem.status, problem.code) == (status, code)


@pytest.mark.parametrize(("name", "value"), VALUES.items(), ids=list(VALUES))
def test_values_are_set_compared_and_deleted(name: str, value: bytes) -> None:
    key = f"New York/{name}+1?"
    keys.put(key, value, if_none_match="*")
    assert keys.get(key) == value

    etag = etag_of(key)
    keys.put(key, value + b"!", if_match=etag)
    with assert_problem(412, "precondition-failed"):
        keys.put(key, b"stale", if_match=etag)
    assert keys.get(key) == value + b"!"

    keys.delete(key, if_match=etag_of(key))
    with assert_problem(404, "not-found"):
        keys.get(key)


def test_a_string_is_stored_as_text() -> None:
    keys.put("city", "Zürich", _content_type="text/plain; charset=utf-8", ttl="1h")
    assert keys.get("city").decode() == "Zürich"
    assert keys.get_ttl("city").ttl_ms is not None
    assert keys.put("city", "Bern", var_return="previous").decode() == "Zürich"


def test_keys_are_listed_and_deleted_by_prefix() -> None:
    keys.put("New York/binary", VALUES["binary"])
    keys.put("New York/text", "Zürich")
    keys.put("New+York/other", "another prefix")

    first = keys.list(prefix="New York/", sort="key", values="full", limit=1)
    assert [item.value_b64 for item in first.items] == [base64.b64encode(VALUES["binary"]).decode()]
    second = keys.list(prefix="New York/", sort="key", values="full", cursor=first.cursor)
    assert [(item.key, item.value) for item in second.items] == [("New York/text", "Zürich")]

    assert keys.delete_prefix(prefix="New York/").deleted == 2
    assert [item.key for item in keys.list().items] == ["New+York/other"]


def test_binary_keys_use_base64() -> None:
    keys.put64("AP8", b"\xff")
    assert keys.get64("AP8") == b"\xff"
    assert [item.key_b64 for item in keys.list(prefix_b64="AA").items] == ["AP8="]


def test_batches_and_transactions() -> None:
    item = kvd.SetItem.from_dict({"key": "a", "value": "1", "ttl": "1h", "if": {"absent": True}})
    assert item is not None
    assert keys.mset(kvd.Sets(items=[item])).created == 1
    found = keys.mget(kvd.Keys(keys=["a", "b"])).items
    assert [item.value for item in found] == ["1", None]

    operations = [{"op": "incr", "key": "a"}, {"op": "set", "key": "b", "value": "2"}]
    transaction = kvd.Transaction.from_dict({"checks": [{"key": "a", "etag": found[0].etag}], "ops": operations})
    assert transaction is not None
    assert kvd.TransactionsApi(client).txn(transaction).committed
    assert [keys.get("a"), keys.get("b")] == [b"2", b"2"]


def test_collections() -> None:
    collections = kvd.CollectionsApi(client)
    members = kvd.NewMembers.from_dict({"type": "hash", "members": [{"field": "name", "value": "Ada"}]})
    assert members is not None
    assert collections.add_members("user", members).count == 1

    keys.rename("user", to="user 1")
    assert [member.value for member in collections.members("user 1", name="name").members] == ["Ada"]


def test_redis_commands() -> None:
    redis = kvd.RedisApi(client)
    assert redis.redis(["INCRBY", "visits", 5]).result == 5


def test_an_export_is_imported() -> None:
    transfer = kvd.TransferApi(client)
    keys.put("binary", VALUES["binary"])
    file = transfer.export()

    keys.delete("binary")
    assert transfer.call_import(file.decode()).created == 1
    assert keys.get("binary") == VALUES["binary"]


def test_reports_are_parsed() -> None:
    server = kvd.ServerApi(client)
    admin = kvd.AdminApi(client)
    assert server.stats().keys == 0
    assert server.info().api == 1
    assert server.health().healthy
    assert "kvd_operations_total" in server.metrics()

    admin.set_access(kvd.Access(mode="read-write"))
    assert admin.access().mode == "read-write"
