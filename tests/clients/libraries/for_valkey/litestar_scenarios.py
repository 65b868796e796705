"""Tests Litestar's Valkey store, alone and under sessions. run.py starts the server and runs these tests."""

import asyncio
import os
from typing import Any

from litestar import get, post  # type: ignore[import-not-found]
from litestar.middleware.session.server_side import ServerSideSessionConfig  # type: ignore[import-not-found]
from litestar.stores.valkey import ValkeyStore  # type: ignore[import-not-found]
from litestar.testing import create_test_client  # type: ignore[import-not-found]

URL = os.environ["SERVER_URL"]


def test_a_value_is_set_read_and_deleted() -> None:
    async def run(store: ValkeyStore) -> None:
        async with store:
            await store.set("key", b"\xff\x00")
            assert await store.get("key") == b"\xff\x00"
            assert await store.exists("key")

            await store.delete("key")
            assert await store.get("key") is None

    asyncio.run(run(ValkeyStore.with_client(URL, namespace="values")))


def test_a_read_renews_only_a_value_that_expires() -> None:
    async def run(store: ValkeyStore) -> None:
        async with store:
            await store.set("expiring", "a", expires_in=100)
            await store.set("lasting", "b")

            values = [await store.get(key, renew_for=3600) for key in ("expiring", "lasting", "missing")]
            assert values == [b"a", b"b", None]
            assert 3000 < await store.expires_in("expiring") <= 3600
            assert await store.expires_in("lasting") == -1

    asyncio.run(run(ValkeyStore.with_client(URL, namespace="renewal")))


def test_delete_all_empties_only_its_namespace() -> None:
    async def run(parent: ValkeyStore) -> None:
        async with parent:
            child = parent.with_namespace("child")
            keys = [str(number) for number in range(500)]
            await parent.set("kept", "v")
            for key in keys:
                await child.set(key, "v")

            await child.delete_all()
            assert [key for key in keys if await child.exists(key)] == []
            assert await parent.get("kept") == b"v"

    asyncio.run(run(ValkeyStore.with_client(URL, namespace="parent")))


def test_a_renewed_session_lasts_until_the_logout() -> None:
    async def visit(request: Any) -> int:
        visits: int = request.session.get("visits", 0) + 1
        request.set_session({"visits": visits})
        return visits

    async def log_out(request: Any) -> None:
        request.clear_session()

    routes = [get("/visit")(visit), post("/logout")(log_out)]
    sessions = ServerSideSessionConfig(renew_on_access=True)
    stores = {"sessions": ValkeyStore.with_client(URL, namespace="sessions")}

    with create_test_client(routes, middleware=[sessions.middleware], stores=stores) as client:
        assert [client.get("/visit").text for _ in range(3)] == ["1", "2", "3"]
        client.post("/logout").raise_for_status()
        assert client.get("/visit").text == "1"
