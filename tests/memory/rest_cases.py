"""The cases for REST routes. A case's name is its method, its path without `/v1`, and the way in which it is large."""

import base64
import json
import re
from collections.abc import Callable, Mapping
from typing import Unpack
from urllib.parse import quote

from .case import TRANSACTION_ID, Case, Options, rest
from .datasets import Dataset
from .templates import MACROS, expand, key

# This is the default limit for the items of a batch, and for the members in one request.
ITEMS = 10_000

VALUE = MACROS["VALUE"]
CONTROL = MACROS["CONTROL"]

CBOR = {"Content-Type": "application/cbor"}
NDJSON = {"Content-Type": "application/x-ndjson"}
NEW_KEYS_WATCH = "/v1/watch?prefix=new"
PAGED_WATCH = "/v1/watch?prefix=paged"
IN_TRANSACTION = {"Kvd-Tx": TRANSACTION_ID}
LONG_HEADER = {"X-Padding": MACROS["LONG"]}

STATUS_PATHS = """
    /v1/stats /metrics /v1/samples /v1/popular /v1/slow /v1/clients /v1/info /v1/cluster /v1/health /v1/partitions /v1/whoami
    /v1/stats/totals /v1/admin/settings /v1/admin/tokens /v1/admin/access /healthz /readyz /openapi.json
"""


def route(
    kind: str,
    request: str,
    body: Callable[[], object] = bytes,
    headers: Mapping[str, str] | None = None,
    **options: Unpack[Options],
) -> list[Case]:
    """Returns the cases for a request such as `GET /v1/keys/@value`, for the same with HEAD, and for its key in base64."""
    method, target = request.split()
    path, separator, query = target.partition("?")
    prefix, _, name = path.partition("/@")

    targets = {path: path.replace("{id}", TRANSACTION_ID)}
    if name:
        prefix64 = "/v1/k64" if prefix == "/v1/keys" else prefix + "64"
        name64 = base64.urlsafe_b64encode(key(name).encode()).decode().rstrip("=")
        targets = {prefix + "/{key}": f"{prefix}/{quote(key(name))}", prefix64 + "/{key}": f"{prefix64}/{name64}"}

    cases = []
    for each_method in [method, "HEAD"] if method == "GET" else [method]:
        for pattern, each_target in targets.items():
            words = re.findall(r"\w+", f"{each_method.lower()} {pattern.removeprefix('/v1').replace('{key}', '')} {kind}")
            url = each_target + separator + query.replace("@new", quote(key("new")))
            cases.append(rest("-".join(words), f"{each_method} {pattern}", url, body, headers, **options))
    return cases


def keys(prefix: str, count: int = ITEMS) -> dict[str, list[str]]:
    return {"keys": [f"{prefix}{number}" for number in range(count)]}


def items(value: str | bytes, count: int = ITEMS) -> list[dict[str, str | bytes]]:
    return [{"key": f"new{number}", "value": value} for number in range(count)]


def export_file(records: list[dict[str, str | bytes]]) -> bytes:
    lines = [{"kvd_export": 1}, *records, {"end": True, "items": len(records)}]
    return "".join(json.dumps(line) + "\n" for line in lines).encode()


def libraries() -> dict[str, list[str]]:
    source = "#!lua name=l\nredis.register_function('f', function() end) --" + MACROS["MEGABYTE"]
    return {"sources_b64": [base64.b64encode(source.encode()).decode()]}


def command_cases(path: str) -> list[Case]:
    """Returns the cases for a route that takes an array of Redis commands."""
    return [
        *route("reply", f"POST {path}", lambda: [expand("lrange @page 0 -1")] * 20),
        *route("control", f"POST {path}", lambda: [expand("get @control")]),
        *route("value", f"POST {path}", lambda: [expand("set @new MEGABYTE")] * 4),
        *route("commands", f"POST {path}", lambda: [expand("incr @new")] * ITEMS),
    ]


KEYS = [
    *route("reply", "GET /v1/keys/@paged"),
    *route("range", "GET /v1/keys/@paged", headers={"Range": "bytes=1-"}),
    *route("pipeline", "GET /v1/keys/@small", clients=100, depth=300),
    *route("value", "PUT /v1/keys/@new", VALUE.encode),
    *route("huge", "PUT /v1/keys/@new", MACROS["HUGE"].encode, clients=4),
    *route("previous", "PUT /v1/keys/@paged?return=previous", VALUE.encode),
    # The server rolls back about two of these idle transactions in a round. On a follower, more clients would time out.
    *route("transaction", "PUT /v1/keys/@new", VALUE.encode, IN_TRANSACTION, clients=20),
    *route("previous", "DELETE /v1/keys/@paged?return=previous"),
    *route("header", "GET /v1/ttl/@value", headers=LONG_HEADER, clients=500, depth=4),
    *route("reply", "PUT /v1/ttl/@paged?ttl=1h", headers={"Prefer": "return=representation"}),
    *route("reply", "DELETE /v1/ttl/@paged", headers={"Prefer": "return=representation"}),
    *route("pipeline", "POST /v1/incr/@new", clients=100, depth=100),
    *route("pipeline", "GET /v1/history/@value", clients=100, depth=100, errors="409"),
    *route("pipeline", "POST /v1/rollback/@value", lambda: {"to_revision": 1}, clients=100, depth=100, errors="409"),
    *route("result", "POST /v1/copy/@zset?to=@new&replace=true"),
    *route("result", "POST /v1/rename/@zset?to=@new&replace=true", errors="404"),
    *route("values", "GET /v1/keys?prefix=w&values=full&limit=10000"),
    *route("sorted", "GET /v1/keys?sort=key&limit=10000"),
    *route("prefix", "DELETE /v1/keys?prefix=k"),
]

BATCHES = [
    *route("reply", "POST /v1/mget", lambda: keys("w", 4000)),
    *route("items", "POST /v1/mget", lambda: keys("k")),
    *route("cbor", "POST /v1/mget", lambda: keys("w", 4000), CBOR),
    *route("base64", "POST /v1/mget?enc=base64", lambda: {"keys": [key("paged")]}),
    *route("value", "POST /v1/mset", lambda: {"items": items(VALUE, 1)}),
    *route("control", "POST /v1/mset", lambda: {"items": items(CONTROL, 1)}),
    *route("items", "POST /v1/mset", lambda: {"items": items("v")}),
    *route("cbor", "POST /v1/mset", lambda: {"items": items(b"v" * 400)}, CBOR),
    *route("transaction", "POST /v1/mset", lambda: {"items": items("v")}, IN_TRANSACTION),
    *route("items", "POST /v1/mdelete", lambda: keys("k")),
    *route("control", "POST /v1/txn", lambda: {"ops": [{"op": "get", "key": key("control")}]}),
    *route("items", "POST /v1/txn", lambda: {"ops": [{"op": "set", **item} for item in items("v" * 400)]}),
    # The mode is invalid, because clients that do not read could not end their transactions.
    *route("value", "POST /v1/tx", lambda: {"mode": VALUE}, errors="413|422"),
    *route("header", "POST /v1/tx/{id}/commit", headers=LONG_HEADER, clients=500),
    *route("header", "DELETE /v1/tx/{id}", headers=LONG_HEADER, clients=500),
]

COLLECTIONS = [
    *route("reply", "GET /v1/members/@zset?limit=10000", depth=4),
    *route("value", "GET /v1/members/@wide-hash"),
    *route("members", "POST /v1/add/@new", lambda: {"type": "set", "members": expand(f"[MEMBER#]{ITEMS}")}),
    *route("control", "POST /v1/add/@new", lambda: {"type": "hash", "members": {"field": CONTROL}}),
    *route("value", "POST /v1/incr-member/@new", lambda: {"type": "zset", "name": VALUE}),
    *route("members", "POST /v1/remove/@set", lambda: {"names": expand(f"[MEMBER#]{ITEMS}")}),
    *route("reply", "POST /v1/pop/@list?count=10000"),
    *route("blocked", "POST /v1/pop/@new?wait=60s", feed="rpush @new MEGABYTE", clients=100),
]

COMMANDS = [
    *route("reply", "POST /v1/redis", lambda: expand("lrange @list 0 -1")),
    *route("value", "POST /v1/redis", lambda: expand("set @new VALUE")),
    *route("arguments", "POST /v1/redis", lambda: expand("mset [new# v]")),
    *route("value", "PUT /v1/functions", libraries, clients=20),
    *route("value", "POST /v1/functions", libraries, clients=20),
    *route("reply", "GET /v1/functions"),
    *command_cases("/v1/redis/pipeline"),
    *command_cases("/v1/redis/multi-exec"),
    *route(
        "small-store",
        "POST /v1/redis/pipeline",
        lambda: [expand("get @mebibyte")] * 100,
        clients=1,
        errors="OOM the command was",
        dataset=Dataset.SMALL,
    ),
]

STREAMS = [
    rest("get-watch-values", "GET /v1/watch", NEW_KEYS_WATCH, feed="set @new LONG", clients=100, responses=30),
    # Each watch gets the whole string after a change to its last page.
    rest("get-watch-paged", "GET /v1/watch", PAGED_WATCH, feed="append @paged x", feeds_max=2, clients=100, responses=2),
    rest("get-watch-control", "GET /v1/watch", NEW_KEYS_WATCH, feed="set @new CONTROL", feeds_max=2, clients=16, responses=2),
    *(
        rest(
            f"post-redis-{verb}-messages",
            f"POST /v1/redis/{verb}/{{names}}",
            f"/v1/redis/{verb}/a",
            feed="publish a LONG",
            clients=100,
            responses=30,
        )
        for verb in ("subscribe", "psubscribe")
    ),
    rest("head-watch-pipeline", "HEAD /v1/watch", clients=100, depth=100),
    *route("all", "GET /v1/export", clients=8),
    *route("many", "GET /v1/export?prefix=w", clients=100),
    *route("control", "GET /v1/export?prefix=control"),
    *route("long-string", "GET /v1/export?prefix=string", clients=16, dataset=Dataset.LONG_VALUES),
    *route("long-merged", "GET /v1/export?prefix=merged&sort=key", clients=4, dataset=Dataset.LONG_VALUES),
    *route("long-member", "GET /v1/export?prefix=list", clients=16, dataset=Dataset.LONG_VALUES),
    *route("sorted", "GET /v1/export?prefix=w&sort=key", headers={"Accept": "application/cbor-seq"}),
    *route("value", "POST /v1/import", lambda: export_file(items(VALUE, 1)), NDJSON),
    *route("control", "POST /v1/import", lambda: export_file(items(CONTROL, 1)), NDJSON),
    *route("items", "POST /v1/import", lambda: export_file(items("v" * 400)), NDJSON),
]

# The requests that would change the members or the tokens name something that does not exist, so that the store stays usable.
ADMINISTRATION = [
    *(case for path in STATUS_PATHS.split() for case in route("pipeline", f"GET {path}", clients=100, depth=20)),
    *route("header", "OPTIONS /healthz", headers=LONG_HEADER, clients=500, depth=4),
    *route("header", "OPTIONS /readyz", headers=LONG_HEADER, clients=500, depth=4),
    *route("pipeline", "DELETE /v1/slow", clients=100, depth=100),
    *route("pipeline", "DELETE /v1/clients?id=999999999", clients=100, depth=100, errors="404"),
    *route("pipeline", "POST /v1/admin/snapshot?wait=true", clients=8),
    *route("pipeline", "POST /v1/admin/reload", depth=4),
    *route("pipeline", "POST /v1/admin/lead?member=999", depth=20, errors="400|409"),
    *route("pipeline", "POST /v1/admin/remove?member=999", depth=20, errors="400|409"),
    *route("pipeline", "DELETE /v1/admin/tokens?name=none", depth=20, errors="400|404|409|422"),
    *route("value", "POST /v1/admin/tokens", VALUE.encode, {"Content-Type": "application/toml"}, errors="400|409|413|422"),
    *route("value", "PUT /v1/admin/access", lambda: {"mode": VALUE}, errors="413|422"),
]

REST_CASES = [*KEYS, *BATCHES, *COLLECTIONS, *COMMANDS, *STREAMS, *ADMINISTRATION]
