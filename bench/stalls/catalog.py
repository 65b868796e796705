"""The named jobs. Read-only jobs with the same data are adjacent, so that the data is loaded once."""

from memory.rest_cases import ITEMS, export_file, items, keys
from memory.templates import expand

from .job import Job, RespJob, RestJob

MILLION_KEYS = "1000 mset [k%:# v]1000"
KEYS = "mset [k# v]200000"
BATCH_KEYS = f"mset [k# KILOBYTE]{ITEMS}"
SET = "500 sadd @set [%:#]1000"
STRING = "set @string " + "MEGABYTE" * 50
STRING_BYTES = 50_000_000
KILOBYTE = "v" * 1000


def created(count: int) -> tuple[str, int]:
    return f"exists [new#]{count}", count


def delete(name: str, count: int) -> Job:
    return RespJob(name, f"del [k#]{count}", count, data=f"mset [k# v]{count}", effect=(f"exists k0 k{count - 1}", 0))


def mset(name: str, count: int) -> Job:
    return RespJob(name, f"mset [new# v]{count}", 1, effect=created(count))


def multi(name: str, command: str, count: int) -> Job:
    # Each command has two replies: QUEUED, and its result.
    return RespJob(name, f"multi; {count} {command}; exec", 1 + 2 * count, effect=created(count))


def read(name: str, commands: str, result: int | range, data: str = "") -> Job:
    return RespJob(name, commands, result, data=data, is_read_only=True)


def rest_read(name: str, target: str, count: int) -> Job:
    return RestJob(name, f"GET {target}", data=MILLION_KEYS, is_read_only=True, contains=(b'"key"', count))


COMMITS = [
    delete("del-500k", 500_000),
    mset("mset-200k", 200_000),
    multi("multi-hset-100k", "hset new% field v", 100_000),
    # These commits fit in the working memory of the full cache.
    delete("del-20k", 20_000),
    mset("mset-20k", 20_000),
    # With partitions, a transaction on collections needs a hash tag.
    RespJob("multi-hset-20k", "multi; 20000 hset @new% field v; exec", 40_001, effect=("exists [@new#]20000", 20_000)),
]

KEYSPACE = [
    # COUNT is only a hint.
    read("pipeline-scan", "300 scan 0 count 1000", range(150_000, 600_000), MILLION_KEYS),
    read("keys", "keys k*", 1_000_000, MILLION_KEYS),
    rest_read("rest-list", f"/v1/keys?values=full&limit={ITEMS}", ITEMS),
    rest_read("rest-export", "/v1/export?prefix=k", 1_000_000),
    RespJob("flushall", "flushall", 1, data=MILLION_KEYS, effect=("exists k0:0 k999:999", 0)),
]

ARGUMENTS = [
    read("mget", "mget [k#]200000", 200_000, KEYS),
    read("exists", "exists [k#]200000", 200_000, KEYS),
    # The client's own write must abort the transaction.
    read("watch", "watch [k#]100000; set k99999 v; multi; ping; exec", 4, KEYS),
    read("eval-arguments", "eval 'return #KEYS + #ARGV' 50000 [@k#]100000", 100_000, KEYS),
    RespJob("sadd", "sadd @new [#]300000", 300_000),
    RespJob("zadd", "zadd @new [# m#]200000", 200_000),
]

PIPELINES = [
    read("pipeline-get", "200000 get k%", 200_000, KEYS),
    RespJob("pipeline-set", "200000 set new% v", 200_000, effect=("exists new0 new199999", 2)),
    RespJob("pipeline-set-1mb", "100 set new% MEGABYTE", 100, effect=created(100)),
    read("pipeline-lrange", "2000 lrange @list 0 -1", 1_000_000, "rpush @list [member#]500"),
]

STRINGS = [
    RespJob("string-set", STRING, 1, effect=("strlen @string", STRING_BYTES)),
    read("string-get", "get @string", STRING_BYTES // 1000, STRING),
    read("string-getrange", "getrange @string 1000 -1", STRING_BYTES // 1000 - 1, STRING),
    read("string-bitcount", "bitcount @string", STRING_BYTES * ord("v").bit_count(), STRING),
    RespJob("string-append", "append @string x", STRING_BYTES + 1, data=STRING),
    RespJob("string-setbit", "setbit @string 8000 1", 0, data=STRING, effect=("getbit @string 8000", 1)),
    RespJob("string-expire", "expire @string 1000", 1, data=STRING),
    RespJob("string-rename", "rename @string @new", 1, data=STRING, effect=("strlen @new", STRING_BYTES)),
]

COLLECTIONS = [
    read("smembers", "smembers @set", 500_000, SET),
    read("sort", "sort @set alpha", 500_000, SET),
    RespJob("del-collection", "del @set", 1, data=SET),
]

SCRIPTS = [read("slow-script", "eval 'local n = 0 for i = 1, 30000000 do n = n + 1 end return n' 0", 30_000_000)]

REST = [
    RestJob("rest-mget", "POST /v1/mget", lambda: keys("k"), data=BATCH_KEYS, is_read_only=True, contains=(b'"value"', ITEMS)),
    RestJob("rest-mdelete", "POST /v1/mdelete", lambda: keys("k"), data=BATCH_KEYS, effect=(f"exists [k#]{ITEMS}", 0)),
    RestJob("rest-mset", "POST /v1/mset", lambda: {"items": items(KILOBYTE)}, effect=created(ITEMS)),
    RestJob(
        "rest-txn", "POST /v1/txn", lambda: {"ops": [{"op": "set", **item} for item in items(KILOBYTE)]}, effect=created(ITEMS)
    ),
    RestJob("rest-redis", "POST /v1/redis", lambda: expand("mset [new# v]100000"), effect=created(100_000)),
    RestJob(
        "rest-redis-pipeline",
        "POST /v1/redis/pipeline",
        lambda: [["set", f"new{number}", KILOBYTE] for number in range(ITEMS)],
        effect=created(ITEMS),
    ),
    RestJob("rest-import", "POST /v1/import", lambda: export_file(items("v" * 100, 100_000)), effect=created(100_000)),
]

# A sorted listing can create the ordered index, which would add to the cost of later writes. It therefore runs last.
SORTED = [rest_read("rest-list-sorted", f"/v1/keys?sort=key&limit={ITEMS}", ITEMS)]

PROBED_JOBS: list[Job] = [*COMMITS, *KEYSPACE, *ARGUMENTS, *PIPELINES, *STRINGS, *COLLECTIONS, *SCRIPTS, *REST, *SORTED]

# These jobs run without probes, to compare CPU times.
CPU_JOBS = [
    delete("cpu-del", 100_000),
    mset("cpu-mset", 100_000),
    multi("cpu-multi-set", "set new% v", 100_000),
    multi("cpu-multi-hset", "hset new% field v", 100_000),
]
