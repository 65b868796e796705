"""The features that 0.6.0 has added, as programs and scripts use them. program.py runs these parts as `0.6.0/NAME`."""

import base64
import json
import re
import signal
from collections.abc import Callable
from pathlib import Path

from checks import Cli, Rest, converse, expect
from program_0_3 import start_kvcli
from program_0_4 import next_line
from program_0_5 import SAVED_VALUES, configure_tokens, stop_kvcli
from program_52cb9eed import LATE, eventually, has
from program_b019f46 import ANY, error, fresh, metrics, run, write

import kvd
from kvd import Cluster, Redis, Server, secret

# The new fields of INFO whose values are numbers, by section.
INFO_NUMBERS = {
    "tls": "tls_server_cert_expires_in_seconds",
    "clients": "paused_timeout_milliseconds",
    "memory": """used_memory_lua total_system_memory mem_clients_normal mem_clients_slaves mem_replication_backlog
        mem_total_replication_buffers allocator_allocated allocator_active allocator_resident allocator_frag_ratio
        allocator_frag_bytes allocator_rss_ratio allocator_rss_bytes rss_overhead_ratio rss_overhead_bytes""",
    "persistence": """async_loading rdb_saves rdb_last_load_keys_loaded rdb_last_cow_size aof_rewrite_scheduled aof_rewrites
        aof_rewrites_consecutive_failures aof_last_rewrite_time_sec aof_current_rewrite_time_sec aof_last_cow_size
        current_cow_peak current_cow_size current_cow_size_age module_fork_in_progress module_fork_last_cow_size""",
    "stats": """total_forks latest_fork_usec migrate_cached_sockets sync_full sync_partial_ok sync_partial_err
        slave_expires_tracked_keys tracking_total_prefixes""",
    "replication": """second_repl_offset replicas_waiting_psync repl_backlog_active repl_backlog_size
        repl_backlog_first_byte_offset repl_backlog_histlen""",
    "cpu": "used_cpu_user_children used_cpu_sys_children",
}

# The totals after `use_keys`.
TOTALS = {"keys": 2, "hits": 1, "ops": {"set": 3, "get": 1, "delete": 1}}


def info(redis: Redis, section: str) -> dict[str, str]:
    return dict(re.findall(r"(?m)^(\w+):(.*)\r$", redis("INFO", section).decode()))


def use_keys(server: Server) -> None:
    converse(server.redis(), 'MSET a 1 b 2 c 3 -> OK | DEL c -> 1 | GET a -> "1')


def key_formats() -> None:
    printed = b"-a,b\\\\n\\xff\n"
    spellings = {"literal": b"-a,b\\n\xff", "escaped": printed.strip(), "base64": b"LWEsYlxu/w=="}
    with Server() as server:
        cli = Cli(server)
        for name, key in spellings.items():
            option = ["--key-format", name]
            cli([*option, "set", "-k", key, "--value", "1"])
            cli("set next=2")
            cli("list --sort", printed + b"next\n")

            cli([*option, "incr", "--", key], b"2\n")
            cli([*option, "get", "--prefix", key], printed.strip() + b"\t2\n")
            cli(["list", "--after", key, *option], b"next\n")
            cli([*option, "delete", "--require", "--", key])

        cli("txn --key-format base64", ANY, stdin=b"check YSxi absent\nset YSxi --value 3\n")
        cli("shell --key-format literal", re.compile(r"3\n?"), stdin=b"get a,b\n")
        cli("get --keys-from - --key-format base64", b"a,b\t3\nnext\t2\n", stdin=b"YSxi\nbmV4dA==\n")
        cli("get --key-format base64 %", code=2)


def marked_end() -> None:
    with Server() as server:
        redis = server.redis()
        converse(redis, "SET config/a 1 -> OK")

        watcher = start_kvcli(server, "watch", "config/", "--initial", "--mark-end")
        expect("a key before the mark", next_line(watcher), re.compile(r"\d+\tset\tconfig/a\t1\n"))
        expect("the mark", next_line(watcher), re.compile(r"\d+\tinitial-end\s*"))
        converse(redis, "SET config/a 2 -> OK")
        expect("a change after the mark", next_line(watcher), re.compile(r"\d+\tset\tconfig/a\t2\n"))
        stop_kvcli(watcher)

        mark = {"op": "initial-end"}
        for output, wanted in {"json": {"revision": int, "events": [mark]}, "ndjson": {"revision": int, **mark}}.items():
            watcher = start_kvcli(server, "watch", "empty/", "--initial", "--mark-end", "-o", output)
            expect(f"the mark in {output}", json.loads(next_line(watcher)), wanted)
            stop_kvcli(watcher)


def arguments_from_standard_input() -> None:
    with Server() as server:
        cli = Cli(server)
        cli("redis -X PAYLOAD RESTORE string 0 PAYLOAD REPLACE", b"OK\n", stdin=base64.b64decode(SAVED_VALUES["string"]))
        cli("redis --stdin-as TAG RPUSH list TAG TAG -X", b"3\n", stdin=b"input")
        converse(server.redis(), 'GET string -> "text | LRANGE list 0 -1 -> ["input,"TAG,"-X]')


def global_yes() -> None:
    with Server() as server:
        cli = Cli(server)
        cli("--yes set a/1=x,b/1=x,c/1=x")
        cli("get a/1 -y", b"x")
        cli("-y delete --prefix a/")
        cli("shell --yes", ANY, stdin=b"delete --prefix b/\n")
        cli("list", b"c/1\n")

        # After the name of a Redis command, the option is still data.
        cli("redis RPUSH words --yes -y", b"2\n")


def large_scores() -> None:
    with Server() as server:
        converse(server.redis(), "ZADD scores 1766000249.039554 time 1152921504606846976 large -> 2")
        Cli(server)("members scores", b"time\t1766000249.039554\nlarge\t1152921504606846976\n")


def env_files_named_properties() -> None:
    with Server() as server:
        cli = Cli(server)
        cli(["import", write("exported.properties", "export HOST='db'\n")])
        cli(["set", "--from", write("windows.properties", "FOLDER=C:\\users\n")])
        cli(["import", write("quotes.properties", 'QUOTED="a"\n'), "--quiet"], says=r"\S")
        converse(server.redis(), 'GET HOST -> "db | GET FOLDER -> "C:\\users | GET QUOTED -> ""a" | EXISTS export -> 0')


def rules_for_files() -> None:
    def encode(*items: object) -> bytes:
        return json.dumps(items).encode()

    wrapped = "a3Zk\na3Zk\n"
    consul = encode({"key": "wrapped", "flags": 0, "value": wrapped}, {"key": "null", "flags": 0, "value": None})
    wrangler = encode({"key": "plain", "value": "1"}, {"key": "late", "value": "1", "expiration": LATE // 1000})
    ndjson = json.dumps({"key": "line", "value_b64": wrapped}).encode()
    with Server() as server:
        cli = Cli(server)
        redis = server.redis()
        cli("import - --format consul", stdin=consul)
        cli("set --from - --format ndjson", stdin=ndjson)
        converse(redis, 'MGET wrapped line -> ["kvdkvd,"kvdkvd] | EXISTS null -> 1 | STRLEN null -> 0')

        cli("set --from - --format wrangler --ttl 1h", stdin=wrangler)
        converse(redis, f"TTL plain -> 3000..3600 | PEXPIRETIME late -> {LATE}")

        cli("import - --format csv --quiet", stdin=b"twice,1\ntwice,2\n", says=r"\S")
        converse(redis, 'GET twice -> "2')


def totals() -> None:
    with Server() as server:
        use_keys(server)
        Rest(server)("GET /v1/stats/totals", None, 200, TOTALS)
        expect("the OpenAPI document has the totals", server.ask("GET", "/openapi.json")["paths"], {"/v1/stats/totals": dict})

        cli = Cli(server)
        cli("stats --all-members --json", TOTALS)
        cli("stats --all-members", re.compile(r"(?s).*\nops\.set 3\n.*"))

        watcher = start_kvcli(server, "stats", "--all-members", "--watch=100ms", "--json")
        expect("kvcli stats --all-members --watch", json.loads(next_line(watcher)), {"keys": 2})
        stop_kvcli(watcher)


def restore_asking() -> None:
    payload = base64.b64decode(SAVED_VALUES["list"])
    with Server() as server:
        redis = server.redis()
        expect("RESTORE-ASKING", redis("RESTORE-ASKING", "list", 0, payload), "OK")
        expect("RESTORE-ASKING of an existing key", redis("RESTORE-ASKING", "list", 0, payload), error("BUSYKEY"))
        expect("RESTORE-ASKING REPLACE", redis("RESTORE-ASKING", "list", 3_600_000, payload, "REPLACE"), "OK")
        converse(redis, 'LRANGE list 0 -1 -> ["a,"1] | TTL list -> 3000..3600')


def cluster_detection() -> None:
    """Clients look for this text to detect a server that is not a node of Redis Cluster."""
    with Server() as server:
        redis = server.redis()
        for command in ("CLUSTER SLOTS", "CLUSTER INFO", "ASKING"):
            expect(f"{command} without partitions", redis(command), re.compile("ERR This instance has cluster support disabled"))


def info_fields() -> None:
    texts = {
        "server_mode": "standalone",
        "paused_reason": "none",
        "paused_actions": "none",
        "used_memory_lua_human": str,
        "total_system_memory_human": str,
        "aof_last_bgrewrite_status": "ok",
        "master_replid2": re.compile("[0-9a-f]{40}"),
        "master_failover_state": "no-failover",
    }
    with Server() as server:
        redis = server.redis()
        expect("the new texts in INFO", info(redis, "default"), texts)
        for section, names in INFO_NUMBERS.items():
            expect(f"INFO {section}", info(redis, section), dict.fromkeys(names.split(), re.compile(r"-?\d+(\.\d+)?")))

        redis("EVAL", "return redis.error_reply('JOB_NOT_FOUND 7')", 0)
        expect("a script's code in INFO errorstats", info(redis, "errorstats"), {"errorstat_JOB_NOT_FOUND": "count=1"})


def audit_subjects() -> None:
    file = configure_tokens("audited", {"admin": "--admin"})
    with Server("--config", file, token=secret("admin")) as server:

        def audit_lines() -> list[object]:
            return [json.loads(line) for line in Path(server.log.name).read_text().splitlines() if '"audit"' in line]

        Rest(server)("DELETE /v1/keys?prefix=user:")
        deletion = {"token": "admin", "action": "delete prefix", "outcome": "allowed", "subject": re.compile(".*user:.*")}
        eventually("the audit line of a deletion", audit_lines, has(deletion))

        own = f"--config {file} --data-dir {server.data}"
        for command, flags in {"create": "--read", "revoke": ""}.items():
            run(f"token {command} worker {flags} {own}")
            change = {"action": f"{command} token", "address": "file", "subject": re.compile(".*worker.*")}
            eventually(f"the audit line of kvd token {command}", audit_lines, has(change))


def reported_reload() -> None:
    """Standard output keeps its single line, and standard error names the changed and the overridden settings."""
    file = write("reported.toml", 'memory.max = "1GiB"')
    with Server("--config", file, "--set", "slow_log.entries_max=7") as server:
        Path(file).write_text('memory.max = "2GiB"\nslow_log.entries_max = 9')
        reload = kvd.kvd("reload", "--data-dir", server.data)

        expect("kvd reload", (reload.returncode, len(reload.stdout.splitlines())), (0, 1))
        for setting in (b"memory.max", b"slow_log.entries_max"):
            expect(f"kvd reload names {setting.decode()}", setting in reload.stderr, True)


def socket_batching() -> None:
    with Server("--set", "server.socket_batching=false") as server:
        converse(server.redis(), 'SET a 1 -> OK | GET a -> "1')

    shown = kvd.kvd("config", "show", env={"KVD_SERVER__SOCKET_BATCHING": "false"}).stdout
    expect("KVD_SERVER__SOCKET_BATCHING", shown, re.compile(r"(?s).*\nserver\.socket_batching = false\b.*"))


def cluster() -> None:
    """Reads the totals at each member, and then backs up the last member that runs."""
    folder = fresh("totals")
    with Cluster(folder, 29) as members:
        members.found()
        use_keys(members[members.leader()])
        for member in members:
            Rest(member)("GET /v1/stats/totals", None, 200, TOTALS)
            expect("the metric of overlapping batches", metrics(member), {"kvd_raft_overlapping_batches_total": float})
        Cli(members[3])("stats --all-members --json", TOTALS)

        survivor = members[3]
        eventually("the survivor has the keys", lambda: survivor.ask("GET", "/v1/keys?read=local")["items"], [dict, dict])
        members.end(1, 2, how=signal.SIGKILL)
        Rest(survivor).refused("GET /v1/stats/totals", 503, "unhealthy")
        Cli(survivor)(f"backup create {folder}/backups --read local --no-tokens", ANY)

    with Server() as server:
        Cli(server)(f"backup restore {folder}/backups", ANY)
        converse(server.redis(), 'MGET a b c -> ["1,"2,nil]', "after the restore of a backup without a quorum:")


PARTS: list[Callable[[], None]] = [
    key_formats,
    marked_end,
    arguments_from_standard_input,
    global_yes,
    large_scores,
    env_files_named_properties,
    rules_for_files,
    totals,
    restore_asking,
    cluster_detection,
    info_fields,
    audit_subjects,
    reported_reload,
    socket_batching,
    cluster,
]
