"""The features that 0.3.0 has added, as programs and scripts use them. program.py runs these parts as `0.3.0/NAME`."""

import json
import re
import signal
import subprocess
from collections.abc import Callable
from http.client import HTTPResponse
from pathlib import Path

from checks import Cli, Rest, converse, expect
from program_52cb9eed import eventually, has
from program_b019f46 import ANY, fresh, metrics, run, write

import kvd
from kvd import Redis, Server, password, secret, until


def start_kvcli(server: Server, *words: str) -> subprocess.Popen[bytes]:
    environment = {**kvd.ENV, "KVD_URL": server.url}
    process: subprocess.Popen[bytes] = kvd.start(
        [f"{kvd.BIN}/kvcli", *words], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment
    )
    return process


def next_event(stream: HTTPResponse) -> bytes:
    return next(line.removeprefix(b"data: ").strip() for line in stream if line.startswith(b"data: "))


def expect_flags(command: str, flags: str, help_text: str) -> None:
    expect(f"the flags of {command}", set(flags.split()) - set(re.findall(r"--[a-z-]+", help_text)), set())


def prefixes() -> None:
    with Server() as server:
        cli = Cli(server)
        redis = server.redis()
        cli("set a/1=x a/2=y")

        cli("copy --prefix a/ b/ --dry-run", b"a/1\tb/1\na/2\tb/2\n")
        cli("copy --prefix a/ b/ --json", {"revision": int, "items": 2, "created": 2, "replaced": 0, "skipped": 0})
        cli("copy --prefix a/ b/", code=5)
        cli("copy --prefix a/ b/ --force")

        cli("diff a/ b/")
        converse(redis, "MSET b/1 z b/3 n -> OK | DEL b/2 -> 1")
        cli("diff a/ b/", b"~\t1\n-\t2\n+\t3\n", code=1)
        differences = {"1": "different", "2": "only-first", "3": "only-second"}
        cli("diff a/ b/ -o ndjson", [{"name": name, "difference": kind} for name, kind in differences.items()], code=1)

        file = write("pairs.env", "1=x\n2=y\n")
        cli(f"diff a/ -f {file}")
        cli("diff a/ --file - --format csv --no-header", stdin=b"1,x\n2,y\n")
        cli(f"import {file} --prefix c/ --dry-run", b"c/1\nc/2\n")
        cli(f"import {file} --prefix c/ --json", {"items": 2, "created": 2})

        cli("expire --prefix a/ 1h --dry-run", b"a/1\na/2\n")
        converse(redis, "TTL a/1 -> -1")
        cli("expire --prefix a/ 1h --json", {"keys": 2, "changed": 2})
        converse(redis, "TTL a/1 -> 3000..3600 | TTL b/1 -> -1")
        cli("persist --prefix a/ --dry-run", b"a/1\na/2\n")
        cli("persist --prefix a/ --json", {"keys": 2, "changed": 2})
        cli(["expire", "--prefix", "", "1h"], code=2)
        cli(["expire", "--prefix", "", "1h", "--yes", "--json"], {"keys": 6, "changed": 6})


def locks() -> None:
    with Server() as server:
        cli = Cli(server)
        cli(["lock", "job", "--ttl", "30s", "--", "sh", "-c", "echo $KVD_LOCK_KEY $KVD_LOCK_REVISION"], re.compile(r"job \d+\n"))
        cli(["lock", "job", "--", "sh", "-c", "exit 42"], code=42)
        cli("get job", code=1)

        holder = start_kvcli(server, "lock", "job", "--", "sleep", "600")
        until("the lock", lambda: server.ask("GET", "/v1/keys/job").status == 200)
        cli("lock job --no-wait -- true", code=5)
        cli("lock job --wait 100ms -- true", code=5)

        holder.terminate()
        holder.communicate(timeout=60)
        cli("lock job --wait 30s -- true")


def watches() -> None:
    with Server() as server:
        revision = server.ask("PUT", "/v1/keys/config/a", b"1").headers["kvd-revision"]
        for flags, keys in (([], b"config/a\n"), (["--null"], b"config/a\0")):
            folder = fresh("watches")
            script = f"(cat; echo $KVD_WATCH_REVISION) > {folder}/part; mv {folder}/part {folder}/done"
            options = ["--from", revision, "--debounce", "50ms", *flags]
            watcher = start_kvcli(server, "watch", "config/", *options, "--", "sh", "-c", script)

            result = Path(folder, "done")
            until("the command of a watch", result.exists)
            watcher.send_signal(signal.SIGINT)
            watcher.communicate(timeout=60)
            expect(f"the input of a watch's command with {flags}", result.read_bytes(), keys + f"{revision}\n".encode())


def messages() -> None:
    with Server() as server:
        cli = Cli(server)
        redis = server.redis()
        cli("publish news unheard", b"0\n")

        by_name = start_kvcli(server, "subscribe", "news", "--count", "1")
        by_pattern = start_kvcli(server, "subscribe", "--pattern", "n*", "-n", "1", "-o", "ndjson")
        until("the subscribers", lambda: redis("PUBSUB NUMSUB news")[1] == redis("PUBSUB NUMPAT") == 1)
        cli("publish news -", b"2\n", stdin=b"hello")

        expect("kvcli subscribe", by_name.communicate(timeout=60)[0], b"news\thello\n")
        message = json.loads(by_pattern.communicate(timeout=60)[0])
        expect("kvcli subscribe --pattern", message, {"channel": "news", "pattern": "n*", "message": "hello"})


def subscriptions_over_http() -> None:
    events = {
        "subscribe/news/alerts": [b"subscribe,news,1", b"subscribe,alerts,2", b"message,news,hello"],
        "psubscribe/n*": [b"psubscribe,n*,1", b"pmessage,n*,news,hello"],
        "subscribe/news?enc=base64": [b"subscribe,bmV3cw==,1", b"message,bmV3cw==,aGVsbG8="],
    }
    with Server() as server:
        for route, (*confirmations, message) in events.items():
            with server.stream(f"/v1/redis/{route}", method="POST") as stream:
                expect(f"POST /v1/redis/{route}", [next_event(stream) for _ in confirmations], confirmations)
                server.redis()("PUBLISH news hello")
                expect(f"a message of /v1/redis/{route}", next_event(stream), message)


def clients() -> None:
    with Server() as server:
        cli = Cli(server)
        rest = Rest(server)
        redis = server.redis()
        converse(redis, "CLIENT SETNAME worker -> OK")
        client_id = redis("CLIENT ID")
        expect("tot-mem in CLIENT LIST", redis("CLIENT LIST"), re.compile(r"(?s).* tot-mem=\d+.*"))

        redis.send("BLPOP jobs 0")
        entry = {"id": client_id, "protocol": "resp", "address": str, "user": "default", "name": "worker", "state": "blocked"}
        entry |= {"command": "blpop", "age_ms": int, "idle_ms": int, "memory_bytes": int}
        eventually("GET /v1/clients", lambda: server.ask("GET", "/v1/clients").json, {"total": int, "clients": has(entry)})
        rest("GET /v1/clients?limit=1", None, 200, {"clients": [dict]})
        cli("clients --limit 100 --json", {"total": int, "clients": has(entry)})

        cli(f"clients close {client_id}")
        expect("a closed connection", redis.read() is EOFError, True)
        cli("clients close 9999", code=1)
        rest.refused("DELETE /v1/clients?id=9999", 404, "not-found")

        redis = server.redis()
        rest(f"DELETE /v1/clients?id={redis('CLIENT ID')}", None, 204)
        expect("a connection that REST has closed", redis.read() is EOFError, True)


def client_memory() -> None:
    with Server("--max-memory", "64MiB") as server:
        numbers = [f"{kind}_bytes" for kind in ("budget", "connection", "forwarded", "transaction", "message")]
        numbers += ["waiting", "waits", "closed"]
        Rest(server)("GET /v1/stats", None, 200, {"client_memory": {**dict.fromkeys(numbers, int), "largest": list}})

        names = ["largest_bytes", "budget_bytes", "waiting", "waits_total", "closed_total"]
        names += [f'bytes{{purpose="{purpose}"}}' for purpose in ("connections", "forwarded", "transactions", "messages")]
        expect("the metrics of the clients' memory", metrics(server), {f"kvd_client_memory_{name}": float for name in names})


def settings() -> None:
    with Server("--max-memory", "64MiB") as server:
        cli = Cli(server)
        names = ["memory.max", "memory.policy", "resp.notify", "slow_log.threshold", "slow_log.entries_max"]
        cli("config get --json", dict.fromkeys(names, str))

        cli("config set memory.max 1GiB")
        cli("config get memory.max", b"1073741824\n")
        cli("config set memory.max default")
        cli("config get memory.max --json", {"memory.max": "67108864"})
        cli("config set memory.nonsense 1", code=2)

        cli("config set maxmemory-policy allkeys-lfu")
        converse(server.redis(), "SET a 1 -> OK | OBJECT FREQ a -> int")


def commands_in_scripts() -> None:
    calls = {
        "'pubsub', 'numpat'": 0,
        "'lcs', KEYS[1], KEYS[2]": b"bc",
        "'command', 'count'": int,
        "'slowlog', 'len'": int,
        "'lastsave'": int,
        "'object', 'help'": list,
    }
    with Server() as server:
        redis = server.redis()
        converse(redis, "MSET a abc b bcd -> OK")
        for arguments, reply in calls.items():
            expect(f"a script calls {arguments}", redis("EVAL", f"return redis.call({arguments})", 2, "a", "b"), reply)

        pipeline = [["set", "a", None], ["get", "b"]]
        Rest(server)("POST /v1/redis/pipeline", pipeline, 200, [{"error": str}, {"result": "bcd"}])


def restricted_tokens() -> None:
    folder = fresh("restricted")
    file = write("restricted/kvd.toml", f'security.tokens = "{folder}/tokens.toml"')
    local = f"--config {file} --data-dir {folder}/none"
    run(f"token create admin --admin --secret-from - {local}", stdin=secret("admin").encode())
    run(
        f"token create app --write --no-clear --publish out.* --subscribe in.* --secret-from - {local}",
        stdin=secret("app").encode(),
    )
    run(f"token import --redis - {local}", stdin=f"user cautious on >{password('cautious')} ~* &* +@all -@dangerous\n".encode())

    with Server("--config", file, token=secret("app")) as server:
        rest = Rest(server)
        rest("GET /v1/whoami", None, 200, {"name": "app", "no_clear": True, "publish": ["out.*"], "subscribe": ["in.*"]})
        rest("DELETE /v1/keys?prefix=a", None, 403)

        conversation = """SET a 1 -> OK | DEL a -> 1 | FLUSHDB -> !NOPERM | PUBLISH out.1 a -> 0 | PUBLISH in.1 a -> !NOPERM
            SUBSCRIBE out.1 -> !NOPERM | SUBSCRIBE in.1 -> ["subscribe,"in.1,1]"""
        converse(server.redis(), conversation, "a restricted token:")
        conversation = f"AUTH cautious {password('cautious')} -> OK | SET a 1 -> OK | FLUSHALL -> !NOPERM"
        converse(Redis(server.resp_port), conversation, "an imported user without dangerous commands:")


def repairs() -> None:
    with Server() as source, Server() as target:
        cli = Cli(target)
        converse(source.redis(), "MSET same 1 changed 2 missing 3 -> OK")
        converse(target.redis(), "MSET same 1 changed 0 extra 4 -> OK")

        stores = f"--from {source.url} --to {target.url} --json"
        cli(f"mirror verify {stores}", {"differences": 3}, code=5)
        cli(f"mirror verify {stores} --repair --accept-loss", {"differences": 0})
        converse(target.redis(), 'MGET changed missing extra -> ["2,"3,nil]')

        # These commands need a Redis server or a daemon, so only their flags are checked.
        source_flags = "--accept-loss --source-cacert --source-cert --source-key"
        for command in ("verify", "run", "cutover"):
            expect_flags(f"kvcli mirror {command}", source_flags, cli(f"mirror {command} --help", ANY).decode())
        expect_flags("kvd restart", "--force", run("restart --help"))


PARTS: list[Callable[[], None]] = [
    prefixes,
    locks,
    watches,
    messages,
    subscriptions_over_http,
    clients,
    client_memory,
    settings,
    commands_in_scripts,
    restricted_tokens,
    repairs,
]
