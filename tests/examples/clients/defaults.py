"""Uses the client of openapi-python-client, which sends every default and encodes a space as +. test_generated.py runs it."""

import os

import pytest
from kvd_api import AuthenticatedClient, models
from kvd_api.api.keys import copy, delete_prefix, get, list_
from kvd_api.api.transactions import begin, commit

client = AuthenticatedClient(base_url=os.environ["KVD_URL"], token=os.environ["KVD_TOKEN"])
http = client.get_httpx_client()


def listed(prefix: str = "") -> list[str]:
    page = list_.sync(client=client, prefix=prefix, sort="key")
    assert isinstance(page, models.Page)
    return [str(item.key) for item in page.items]


@pytest.fixture(autouse=True)
def two_similar_keys() -> None:
    http.delete("/v1/keys?all=true").raise_for_status()
    http.put("/v1/keys/New%20York/1", content="space").raise_for_status()
    http.put("/v1/keys/New+York/1", content="plus").raise_for_status()


@pytest.mark.parametrize(("prefix", "other"), [("New York/", "New+York/"), ("New+York/", "New York/")])
def test_a_prefix_selects_only_its_own_keys(prefix: str, other: str) -> None:
    assert listed(prefix) == [f"{prefix}1"]

    delete_prefix.sync(client=client, prefix=prefix)
    assert listed() == [f"{other}1"]


def test_a_copy_has_the_requested_name() -> None:
    copy.sync("New York/1", client=client, to="a b+c")
    assert listed("a") == ["a b+c"]


def test_reads_work_in_a_transaction() -> None:
    begun = begin.sync(client=client, body=models.Begin.from_dict({"mode": "read-only"}))
    assert isinstance(begun, models.Begun)
    http.delete("/v1/keys?all=true").raise_for_status()

    assert get.sync_detailed("New York/1", client=client, kvd_tx=begun.id).content == b"space"
    page = list_.sync(client=client, kvd_tx=begun.id)
    assert isinstance(page, models.Page)
    assert len(page.items) == 2
    assert isinstance(commit.sync(begun.id, client=client), models.Committed)
