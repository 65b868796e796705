"""Uses the client that openapi-generator creates. test_generated.py runs this file next to the generated code."""

import base64
import os
import unittest
from collections.abc import Iterator
from contextlib import contextmanager

import kvd_api as kvd

VALUES = {"text": "Zürich".encode(), "json": b'{"a": 1}', "binary": bytes(range(256)), "empty": b""}

client = kvd.ApiClient(kvd.Configuration(host=os.environ["KVD_URL"], access_token=os.environ["KVD_TOKEN"]))
keys = kvd.KeysApi(client)


def etag_of(key: str) -> str:
    headers = keys.get_with_http_info(key).headers
    assert headers is not None
    return headers["etag"]


class Scenario(unittest.TestCase):
    def setUp(self) -> None:
        keys.delete_prefix(all="true")

    @contextmanager
    def assert_problem(self, status: int, code: str) -> Iterator[None]:
        with self.assertRaises(kvd.ApiException) as raised:
            yield
        problem = raised.exception.data
        assert isinstance(problem, kvd.Problem)
        self.assertEqual((problem.status, problem.code), (status, code))

    def test_values_are_set_compared_and_deleted(self) -> None:
        for name, value in VALUES.items():
            with self.subTest(name):
                key = f"New York/{name}+1?"
                keys.put(key, value, if_none_match="*")
                self.assertEqual(keys.get(key), value)

                etag = etag_of(key)
                keys.put(key, value + b"!", if_match=etag)
                with self.assert_problem(412, "precondition-failed"):
                    keys.put(key, b"stale", if_match=etag)
                self.assertEqual(keys.get(key), value + b"!")

                keys.delete(key, if_match=etag_of(key))
                with self.assert_problem(404, "not-found"):
                    keys.get(key)

    def test_a_string_is_stored_as_text(self) -> None:
        keys.put("city", "Zürich", _content_type="text/plain; charset=utf-8", ttl="1h")
        self.assertEqual(keys.get("city").decode(), "Zürich")
        self.assertIsNotNone(keys.get_ttl("city").ttl_ms)
        self.assertEqual(keys.put("city", "Bern", var_return="previous").decode(), "Zürich")

    def test_keys_are_listed_and_deleted_by_prefix(self) -> None:
        keys.put("New York/binary", VALUES["binary"])
        keys.put("New York/text", "Zürich")
        keys.put("New+York/other", "another prefix")

        first = keys.list(prefix="New York/", sort="key", values="full", limit=1)
        self.assertEqual([item.value_b64 for item in first.items], [base64.b64encode(VALUES["binary"]).decode()])
        second = keys.list(prefix="New York/", sort="key", values="full", cursor=first.cursor)
        self.assertEqual([(item.key, item.value) for item in second.items], [("New York/text", "Zürich")])

        self.assertEqual(keys.delete_prefix(prefix="New York/").deleted, 2)
        self.assertEqual([item.key for item in keys.list().items], ["New+York/other"])

    def test_binary_keys_use_base64(self) -> None:
        keys.put64("AP8", b"\xff")
        self.assertEqual(keys.get64("AP8"), b"\xff")
        self.assertEqual([item.key_b64 for item in keys.list(prefix_b64="AA").items], ["AP8="])

    def test_batches_and_transactions(self) -> None:
        item = kvd.SetItem.from_dict({"key": "a", "value": "1", "ttl": "1h", "if": {"absent": True}})
        assert item is not None
        self.assertEqual(keys.mset(kvd.Sets(items=[item])).created, 1)
        found = keys.mget(kvd.Keys(keys=["a", "b"])).items
        self.assertEqual([item.value for item in found], ["1", None])

        operations = [{"op": "incr", "key": "a"}, {"op": "set", "key": "b", "value": "2"}]
        transaction = kvd.Transaction.from_dict({"checks": [{"key": "a", "etag": found[0].etag}], "ops": operations})
        assert transaction is not None
        self.assertTrue(kvd.TransactionsApi(client).txn(transaction).committed)
        self.assertEqual([keys.get("a"), keys.get("b")], [b"2", b"2"])

    def test_collections(self) -> None:
        collections = kvd.CollectionsApi(client)
        members = kvd.NewMembers.from_dict({"type": "hash", "members": [{"field": "name", "value": "Ada"}]})
        assert members is not None
        self.assertEqual(collections.add_members("user", members).count, 1)

        keys.rename("user", to="user 1")
        self.assertEqual([member.value for member in collections.members("user 1", name="name").members], ["Ada"])

    def test_redis_commands(self) -> None:
        redis = kvd.RedisApi(client)
        self.assertEqual(redis.redis(["INCRBY", "visits", 5]).result, 5)

    def test_an_export_is_imported(self) -> None:
        transfer = kvd.TransferApi(client)
        keys.put("binary", VALUES["binary"])
        file = transfer.export()

        keys.delete("binary")
        self.assertEqual(transfer.call_import(file.decode()).created, 1)
        self.assertEqual(keys.get("binary"), VALUES["binary"])

    def test_reports_are_parsed(self) -> None:
        server = kvd.ServerApi(client)
        admin = kvd.AdminApi(client)
        self.assertEqual(server.stats().keys, 0)
        self.assertEqual(server.info().api, 1)
        self.assertTrue(server.health().healthy)
        self.assertIn("kvd_operations_total", server.metrics())

        admin.set_access(kvd.Access(mode="read-write"))
        self.assertEqual(admin.access().mode, "read-write")


if __name__ == "__main__":
    unittest.main()
