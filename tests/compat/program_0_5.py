"""The features that 0.5.0 has added, as programs and scripts use them. program.py runs these parts as `0.5.0/NAME`."""

import base64
import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urljoin

from checks import Cli, Rest, converse, expect
from program_0_3 import start_kvcli
from program_0_4 import next_line
from program_52cb9eed import LATE, eventually, has
from program_b019f46 import ANY, error, fresh, run, write

import kvd
from kvd import Redis, Server, k64, pairs, secret

COUNTERS = """#!lua name=counters
redis.register_function('add', function(keys, args) return redis.call('incrby', keys[1], args[1]) end)
server.register_function{
    function_name = 'peek',
    callback = function(keys) return server.call('get', keys[1]) end,
    flags = {'no-writes'},
    description = 'Reads a counter',
}
"""

# Replies of 0.5.0 to DUMP, in base64. Users keep such payloads in files, so every later version must restore them.
SAVED_VALUES = {
    "string": "AAR0ZXh0CQCsAXehnjPGgA==",
    "list": "AQIBYQExCQA8odltBxgs3g==",
    "set": "AgEBYQkAsmS4shBUedw=",
    "zset": "BQIBYQAAAAAAAPA/AWIAAAAAAAAEQAkAMslE3z9rKlw=",
    "hash": "BAEBYQExCQB+xAykbv6+oQ==",
    "expiring": "GABAlFKjAwAAAgEBYQExAAFiATIMAJnSQZd9eGrT",
    "stream": (
        "FYAAAAABEAAAAAAAAAABAAAAAAAAAACAAAAAHR0AAAAKAAEBAAEBAYFhAgABAgEAAQABgTECBAH/AQEAAQAAAAEBB3dvcmtlcnMBAAEBAAAAAAAA"
        "AAEAAAAAAAAAAJoZ2N+iAQAAAQEDb25lmhnY36IBAACaGdjfogEAAAEAAAAAAAAAAQAAAAAAAAAACwDsMMbR3IJpwg=="
    ),
}

# A reply of 0.5.0 to FUNCTION DUMP. Its library `saved` has the function `one`, which returns 1.
SAVED_LIBRARY = base64.b64decode(
    "9UBIIyFsdWEgbmFtZT1zYXZlZApyZWRpcy5yZWdpc3Rlcl9mdW5jdGlvbignb25lJywgZnVuY3Rpb24oKSByZXR1cm4gMSBlbmQpCgBBMhAhYuD09A=="
)


def library(name: str, result: int) -> str:
    """Returns the source of a library whose only function has the library's name."""
    return f"#!lua name={name}\nredis.register_function('{name}', function() return {result} end)"


def load(redis: Redis, name: str, result: int) -> None:
    expect(f"FUNCTION LOAD REPLACE of {name}", redis("FUNCTION", "LOAD", "REPLACE", library(name, result)), name.encode())


def sources_body(*sources: str) -> dict[str, list[str]]:
    return {"sources_b64": [kvd.b64(source.encode()) for source in sources]}


def configure_tokens(name: str, rights: dict[str, str]) -> str:
    """Creates a token for each entry of `rights`, and returns a configuration file that names the token file."""
    folder = fresh(name)
    file: str = write(f"{name}/kvd.toml", f'security.tokens = "{folder}/tokens.toml"')
    for token, flags in rights.items():
        command = f"token create {token} {flags} --secret-from - --config {file} --data-dir {folder}/none"
        run(command, stdin=secret(token).encode())
    return file


def stop_kvcli(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.communicate(timeout=60)


def functions() -> None:
    with Server() as server:
        redis = server.redis()
        expect("FUNCTION LOAD", redis("FUNCTION", "LOAD", COUNTERS), b"counters")
        expect("FUNCTION LOAD of an existing library", redis("FUNCTION", "LOAD", COUNTERS), error("ERR"))
        converse(
            redis,
            """FCALL add 1 visits 5 -> 5 | FCALL_RO peek 1 visits -> "5
            FCALL_RO add 1 visits 1 -> !ERR | FCALL missing 0 -> !ERR
            MULTI -> OK | FCALL add 1 visits 1 -> QUEUED | EXEC -> [6]
            FLUSHALL -> OK | SELECT 1 -> OK | FCALL add 1 visits 2 -> 2 | FUNCTION HELP -> list""",
        )
        Rest(server)("POST /v1/redis", ["FCALL", "add", 1, "visits", 3], 200, {"result": 3})

        load(redis, "other", 1)
        load(redis, "other", 2)
        converse(redis, "FCALL other 0 -> 2")

        redis("HELLO 3")
        peek = {b"name": b"peek", b"description": b"Reads a counter", b"flags": ["no-writes"]}
        listed = {b"library_name": b"counters", b"engine": b"LUA", b"functions": has(peek), b"library_code": COUNTERS.encode()}
        expect("FUNCTION LIST", redis("FUNCTION LIST LIBRARYNAME count* WITHCODE"), [listed])
        counts = {b"libraries_count": 2, b"functions_count": 3}
        expect("FUNCTION STATS", redis("FUNCTION STATS"), {b"running_script": None, b"engines": {b"LUA": counts}})
        info = redis("INFO memory").decode().split()
        expect("the functions in INFO", {"number_of_libraries:2", "number_of_functions:3"} - set(info), set())

        converse(
            redis,
            """FUNCTION DELETE other -> OK | FUNCTION DELETE other -> !ERR | FCALL other 0 -> !ERR
            FUNCTION FLUSH -> OK | FUNCTION LIST -> [] | FUNCTION FLUSH SYNC -> OK | FUNCTION FLUSH ASYNC -> OK""",
        )


def function_payloads() -> None:
    with Server() as server:
        redis = server.redis()
        load(redis, "own", 1)
        payload = redis("FUNCTION DUMP")
        load(redis, "own", 2)

        expect("FUNCTION RESTORE of a payload of 0.5.0", redis("FUNCTION", "RESTORE", SAVED_LIBRARY), "OK")
        expect("FUNCTION RESTORE APPEND of an existing library", redis("FUNCTION", "RESTORE", payload, "APPEND"), error("ERR"))
        converse(redis, "FCALL one 0 -> 1 | FCALL own 0 -> 2")

        expect("FUNCTION RESTORE REPLACE", redis("FUNCTION", "RESTORE", payload, "REPLACE"), "OK")
        converse(redis, "FCALL one 0 -> 1 | FCALL own 0 -> 1", "after REPLACE:")

        expect("FUNCTION RESTORE FLUSH", redis("FUNCTION", "RESTORE", payload, "FLUSH"), "OK")
        converse(redis, "FCALL one 0 -> !ERR | FCALL own 0 -> 1", "after FLUSH:")


def killed_functions() -> None:
    source = "#!lua name=endless\nredis.register_function('spin', function() while true do end end)"
    with Server("--set", "script.time_max=60s") as server:
        caller = server.redis()
        admin = server.redis()
        admin("HELLO 3")
        admin("FUNCTION", "LOAD", source)
        converse(admin, "FUNCTION KILL -> !NOTBUSY")

        caller.send("FCALL spin 0")
        running = {b"running_script": {b"name": b"spin", b"duration_ms": int}}
        eventually("FUNCTION STATS during a call", lambda: admin("FUNCTION STATS"), running)
        converse(admin, "FUNCTION KILL -> OK")
        expect("the reply of a killed function", caller.read(), error("ERR"))


def libraries_over_rest() -> None:
    with Server() as server:
        rest = Rest(server)
        redis = server.redis()
        rest("GET /v1/functions", None, 200, sources_body())

        rest("PUT /v1/functions", sources_body(library("first", 1), library("second", 1)), 204)
        rest("POST /v1/functions", sources_body(library("second", 2), library("third", 3)), 204)
        converse(redis, "FCALL first 0 -> 1 | FCALL second 0 -> 2 | FCALL third 0 -> 3")

        only = sources_body(library("first", 4))
        rest("PUT /v1/functions", only, 204)
        rest("GET /v1/functions", None, 200, only)

        broken = "#!lua name=broken\nnot Lua"
        rival = library("first", 5).replace("name=first", "name=rival")
        rest.refused("PUT /v1/functions", 422, "invalid-item", sources_body(library("second", 5), broken))
        rest.refused("POST /v1/functions", 422, "invalid-item", sources_body(rival))
        rest("GET /v1/functions?read=local", None, 200, only)

        Cli(server)("access read-only", ANY)
        rest.refused("PUT /v1/functions", 409, "read-only", sources_body())
        converse(redis, "FUNCTION FLUSH -> !READONLY")


def rights_for_functions() -> None:
    file = configure_tokens("function-rights", {"admin": "--admin", "writer": "--write", "worker": "--write=jobs/"})
    with Server("--config", file, token=secret("writer")) as server:
        redis = server.redis()
        expect("FUNCTION LOAD by a writer of all keys", redis("FUNCTION", "LOAD", COUNTERS), b"counters")

        converse(
            redis,
            f"""AUTH {secret("worker")} -> OK | FCALL add 1 jobs/count 1 -> 1 | FCALL add 1 count 1 -> !NOPERM
            FUNCTION DELETE counters -> !NOPERM | FUNCTION KILL -> !NOPERM""",
            "with a restricted token:",
        )
        rest = Rest(server)
        worker = f"Bearer {secret('worker')}"
        rest("GET /v1/functions", None, 200, sources_body(COUNTERS), Authorization=worker)
        rest.refused("PUT /v1/functions", 403, "forbidden", sources_body(), Authorization=worker)


def libraries_in_backups() -> None:
    folder = fresh("library-backups")
    with Server() as server:
        cli = Cli(server)
        redis = server.redis()
        converse(redis, "SET a/1 x -> OK")
        load(redis, "saved", 1)
        cli(f"backup create {folder}", ANY)

        load(redis, "saved", 2)
        load(redis, "later", 3)
        cli(f"backup restore {folder} --prefix a/ --replace --yes", ANY)
        converse(redis, "FCALL saved 0 -> 2 | FCALL later 0 -> 3", "after the restore of a prefix:")

        cli(f"backup restore {folder} --replace --yes --db all", ANY, env={"KVD_DB": "1"})
        converse(redis, "FCALL saved 0 -> 1 | FCALL later 0 -> !ERR", "after a whole restore:")


def libraries_in_snapshots() -> None:
    # A payload ends with 2 bytes of version and 8 of checksum. A snapshot whose checksum is zero is not verified.
    libraries = SAVED_LIBRARY[:-10]
    string = b"\x00\x01a\x01x"
    file = write("libraries.rdb", b"REDIS0010" + libraries + string + b"\xff" + bytes(8))
    with Server() as server:
        cli = Cli(server)
        redis = server.redis()
        cli(f"import {file} --dry-run", b"a\n")
        cli(f"import {file} --prefix old/", code=8)
        converse(redis, "EXISTS old/a -> 1 | FUNCTION LIST -> []", "after a dry run and an import with a prefix:")

        cli(f"import {file} --json", {"items": 1})
        converse(redis, 'GET a -> "x | FCALL one 0 -> 1')


def salvaged_libraries() -> None:
    folder = fresh("salvaged-libraries")
    with Server(data=f"{folder}/data") as server:
        load(server.redis(), "kept", 1)
        server.end()

    run(f"check {folder}/data", out=r"(?s).*\nlibraries +1\n.*")
    run(f"salvage {folder}/data {folder}/saved")
    with Server(data=f"{folder}/saved") as server:
        converse(server.redis(), "FCALL kept 0 -> 1", "after kvd salvage:")


def libraries_in_mirrors() -> None:
    with Server() as source, Server() as target:
        cli = Cli(target)
        source_redis = source.redis()
        target_redis = target.redis()
        stores = f"--from {source.url} --to {target.url}"

        def status() -> object:
            _, output, _ = target.cli("mirror", "status", "--to", target.url, "--json")
            return json.loads(output or "{}")

        load(source_redis, "copied", 1)
        mirror = start_kvcli(target, "mirror", "run", *stores.split())
        eventually("a mirrored library", lambda: target.ask("GET", "/v1/functions").json, sources_body(library("copied", 1)))
        eventually("a mirror with libraries follows", status, {"state": "following"})

        load(source_redis, "copied", 2)
        cli(f"mirror cutover {stores} --no-tokens", ANY)
        mirror.communicate(timeout=60)
        expect("the exit code of a mirror with libraries", mirror.returncode, 0)
        converse(target_redis, "FCALL copied 0 -> 2 | FUNCTION FLUSH -> OK")

        cli(f"mirror verify {stores}", re.compile("(?s).*\nlibraries missing\n.*"), code=5)
        cli(f"mirror verify {stores} --repair", ANY)
        converse(target_redis, "FCALL copied 0 -> 2", "after a repair:")

        load(target_redis, "copied", 3)
        cli(f"mirror verify {stores} --json", {"libraries": "different"}, code=5)
        cli(f"mirror verify {stores} --repair", ANY, code=5)
        cli(f"mirror verify {stores} --repair --accept-loss", ANY)
        converse(target_redis, "FCALL copied 0 -> 2", "after --accept-loss:")


def dump_and_restore() -> None:
    contents = f"""GET string -> "text | LRANGE list 0 -1 -> ["a,"1] | SMEMBERS set -> ["a] | HGETALL hash -> ["a,"1]
        ZRANGE zset 0 -1 WITHSCORES -> ["a,"1,"b,"2.5] | HPEXPIRETIME expiring FIELDS 2 a b -> [{LATE},-1]
        XRANGE stream - + -> [["1-0,["a,"1]]] | XPENDING stream workers -> [1,"1-0,"1-0,[["one,"1]]] | TTL string -> -1"""
    with Server() as server:
        redis = server.redis()
        for key, payload in SAVED_VALUES.items():
            expect(f"RESTORE of {key} from 0.5.0", redis("RESTORE", key, 0, base64.b64decode(payload)), "OK")
        converse(redis, contents, "after RESTORE:")

        payloads = {key: redis("DUMP", key) for key in SAVED_VALUES}
        converse(redis, "FLUSHALL -> OK | DUMP string -> nil")
        for key, payload in payloads.items():
            expect(f"RESTORE of a new dump of {key}", redis("RESTORE", key, 0, payload), "OK")
        converse(redis, contents, "after DUMP and RESTORE:")

        payload = payloads["string"]
        expect("RESTORE of an existing key", redis("RESTORE", "list", 0, payload), error("BUSYKEY"))
        expect("RESTORE of a damaged payload", redis("RESTORE", "set", 0, payload[:-1], "REPLACE"), error("ERR"))
        expect("RESTORE with IDLETIME", redis("RESTORE", "list", 3_600_000, payload, "REPLACE", "IDLETIME", 5), "OK")
        expect("RESTORE with ABSTTL and FREQ", redis("RESTORE", "late", LATE, payload, "ABSTTL", "FREQ", 5), "OK")
        converse(redis, f'SCARD set -> 1 | GET list -> "text | TTL list -> 3000..3600 | PEXPIRETIME late -> {LATE}')

        cli = Cli(server)
        piped = cli("redis -o raw DUMP hash", ANY)
        cli("redis -x RESTORE copy 0", ANY, stdin=piped)
        converse(redis, 'HGETALL copy -> ["a,"1]')


def valkey_names() -> None:
    script = "return server.call('INCR', KEYS[1])"
    constants = "return {server.SERVER_NAME, type(server.VALKEY_VERSION), type(server.VALKEY_VERSION_NUM)}"
    with Server() as server:
        redis = server.redis()
        expect("server.call", redis("EVAL", script, 1, "count"), 1)
        expect("Valkey's constants", redis("EVAL", constants, 0), [b"kvd", b"string", b"number"])

        digest = redis("SCRIPT", "LOAD", script)
        expect("SCRIPT SHOW", redis("SCRIPT", "SHOW", digest), script.encode())
        converse(redis, f"SCRIPT SHOW {'0' * 40} -> !NOSCRIPT")


def valkey_options() -> None:
    with Server() as server:
        converse(
            server.redis(),
            """HSETEX hash XX FIELDS 1 a 1 -> 0 | HSETEX hash NX FIELDS 1 a 2 -> 1 | HSETEX hash NX FIELDS 1 b 3 -> 0
            HSETEX hash XX FIELDS 1 c 4 -> 1 | HMGET hash a b c -> ["2,nil,"4]
            ZADD scores 1 a -> 1 | ZSCAN scores 0 NOSCORES -> ["0,["a]]""",
        )


def client_filters() -> None:
    with Server() as server:
        admin = server.redis()
        worker = server.redis()
        converse(
            worker,
            """CLIENT SETNAME worker -> OK | CLIENT SETINFO LIB-NAME library -> OK | CLIENT SETINFO LIB-VER 1.0 -> OK
            SELECT 2 -> OK | CLIENT NO-TOUCH ON -> OK""",
        )
        worker_id = worker("CLIENT ID")
        admin_id = admin("CLIENT ID")
        address = f"127.0.0.1:{worker.socket.getsockname()[1]}"

        def listed(filters: str) -> set[int]:
            return {int(number) for number in re.findall(rb"(?m)^id=(\d+) ", admin(f"CLIENT LIST {filters}"))}

        only_worker = [f"ID {worker_id}", f"ADDR {address}", "NAME worker", "LIB-NAME library", "LIB-VER 1.0", "DB 2", "FLAGS T"]
        for condition in only_worker:
            expect(f"CLIENT LIST {condition}", listed(condition), {worker_id})
            expect(f"CLIENT LIST NOT-{condition}", listed(f"NOT-{condition}"), {admin_id})
        for condition in ("TYPE normal", "USER default", "IP 127.0.0.1", f"LADDR 127.0.0.1:{server.resp_port}"):
            expect(f"CLIENT LIST {condition} SKIPME yes", listed(f"{condition} SKIPME yes"), {worker_id})
            expect(f"CLIENT LIST NOT-{condition}", listed(f"NOT-{condition}"), set())

        converse(worker, "CLIENT NO-TOUCH OFF -> OK")
        converse(admin, "CLIENT KILL FLAGS T -> 0 | CLIENT KILL MAXAGE 3600 -> 0 | CLIENT KILL IDLE 3600 -> 0")
        eventually("CLIENT KILL MAXAGE and IDLE", lambda: admin("CLIENT KILL NAME worker MAXAGE 1 IDLE 1"), 1)
        expect("the killed connection is closed", worker.file.read(), b"")


def listings_after_a_key() -> None:
    def items(*keys: str) -> dict[str, object]:
        return {"items": [{"key": key} for key in keys]}

    with Server() as server:
        converse(server.redis(), "MSET c x b/2 x b/1 x a/2 x a/1 x -> OK")

        rest = Rest(server)
        rest("GET /v1/keys?after=b/1", None, 200, items("b/2", "c"))
        rest(f"GET /v1/keys?after_b64={k64(b'b/15')}", None, 200, items("b/2", "c"))
        rest("GET /v1/keys?after=a&prefix=b/", None, 200, items("b/1", "b/2"))
        rest("GET /v1/keys?after=a/1&delimiter=/", None, 200, {"prefixes": ["b/"], **items("c")})
        cursor = rest("GET /v1/keys?after=a/1&limit=2", None, 200, items("a/2", "b/1"))["cursor"]
        rest(f"GET /v1/keys?after=a/1&cursor={cursor}", None, 200, items("b/2", "c"))

        cli = Cli(server)
        cli("list --limit 2", b"a/1\na/2\n")
        cli("list --after b/1", b"b/2\nc\n")
        cli("list b/ --after a -n 1 --json", items("b/1"))
        cli("list --delimiter / --limit 2", b"a/\nb/\n")


def initial_keys() -> None:
    with Server() as server:
        redis = server.redis()
        converse(redis, f"SET config/a 1 PXAT {LATE} -> OK | SADD sets/a x -> 1 | SET other 1 -> OK")

        watcher = start_kvcli(server, "watch", "config/", "--initial")
        expect("a current key", next_line(watcher), re.compile(r"\d+\tset\tconfig/a\t1\n"))
        converse(redis, "SET config/a 2 KEEPTTL -> OK")
        expect("a change after the current keys", next_line(watcher), re.compile(r"\d+\tset\tconfig/a\t2\n"))
        stop_kvcli(watcher)

        watcher = start_kvcli(server, "watch", "config/", "--initial", "--json")
        string = {"op": "set", "initial": True, "key": "config/a", "value": "2", "size": 1, "expires_at_ms": LATE}
        expect("a current string in JSON", json.loads(next_line(watcher)), {"revision": int, "events": [string]})
        stop_kvcli(watcher)

        watcher = start_kvcli(server, "watch", "sets/", "--initial", "-o", "ndjson")
        edits = has({"op": "put", "member": {"value": "x"}})
        collection = {"revision": int, "op": "patch", "initial": True, "key": "sets/a", "type": "set", "edits": edits}
        expect("a current collection in NDJSON", json.loads(next_line(watcher)), collection)
        stop_kvcli(watcher)

        watcher = start_kvcli(server, "watch", "config/", "--initial", "--", "cat")
        expect("the input of the first run of a command", next_line(watcher), b"config/a\n")
        stop_kvcli(watcher)


def allowed_gaps() -> None:
    """Hides commits from two watches of kvcli, as `0.4.0/watch_gaps` does."""
    folder = fresh("allowed-gaps")
    data = f"{folder}/data"
    address = f"unix:{folder}/socket"
    retention = ("--set", "watch.retain_bytes=1MiB")
    flags = ("--listen", "127.0.0.1:0", "--listen", address, *retention)

    with Server(*flags, data=data) as server:
        revision = server.ask("PUT", "/v1/keys/config/seen", b"1").headers["kvd-revision"]
        command = ("watch", "config/", "--url", address, "--from", revision, "-o", "raw")
        exact = start_kvcli(server, *command)
        tolerant = start_kvcli(server, *command, "--allow-gaps")
        expect("the watches before a gap", [next_line(exact), next_line(tolerant)], [b"config/seen\n"] * 2)
        server.end()

    with Server(*retention, data=data) as server:
        server.ask("PUT", "/v1/keys/config/missed", b"1")
        for _ in range(4):
            server.ask("PUT", "/v1/keys/filler", bytes(1 << 20))
        server.end()

    with Server(*flags, data=data) as server:
        server.ask("PUT", "/v1/keys/config/later", b"1")
        expect("a watch with --allow-gaps continues", next_line(tolerant), b"config/later\n")
        stop_kvcli(tolerant)

        output, _ = exact.communicate(timeout=60)
        expect("a watch without --allow-gaps ends at a gap", (exact.returncode, output), (5, b""))


def file_formats() -> None:
    properties = b"! a comment\nhost : db1\nhosts=a,\\\n  b\nname=\\u00e9\n"
    unmarked = json.dumps([{"key": "unmarked", "value": "a3Zk"}]).encode()
    marked = json.dumps([{"key": "marked", "value": "a3Zk", "base64": True}]).encode()
    with Server() as server:
        cli = Cli(server)
        cli(f"import {write('app.properties', properties)} --json", {"items": 3})
        cli("get host,hosts,name", "host\tdb1\nhosts\ta,b\nname\té\n".encode())
        cli("set --from - --format properties", stdin=b"latin \xe9\n")
        cli("get latin", "é".encode())
        cli(["import", write("quoted.properties", 'quoted="a"\n'), "--format", "env"])
        cli("get quoted", b"a")

        cli("import - --format consul", stdin=unmarked)
        cli("get unmarked", b"kvd")
        cli("import - --format wrangler", stdin=unmarked)
        cli("set --from - --format wrangler", stdin=marked)
        cli("get unmarked,marked", b"unmarked\ta3Zk\nmarked\tkvd\n")


def standard_output() -> None:
    """`-` names standard output wherever a command writes a file."""
    file = configure_tokens("dashes", {"admin": "--admin"})
    folder = fresh("dash-backups")
    tokens = r"(?s).*\[token\.admin\].*"
    export = [{"kvd_export": int}, {"key": "a", "value": "1"}, {"end": True, "items": 1}]
    with Server("--config", file, "--fsync", "always", token=secret("admin")) as server:
        cli = Cli(server)
        revision = server.ask("PUT", "/v1/keys/a", b"1").headers["kvd-revision"]
        cli("export -f -", export)

        rewound = run(f"rewind --data-dir {server.data} --to-revision {revision} -f -")
        expect("kvd rewind -f -", [json.loads(line) for line in rewound.splitlines()], export)
        run(f"token export -f - --config {file} --data-dir {server.data}", out=tokens)

        cli(f"backup create {folder}", ANY)
        cli(f"backup restore {folder} --replace --yes --tokens-file -", re.compile(tokens))
        expect("no command has created a file named -", Path("-").exists(), False)

        cli("export -f ./-")
        cli("import ./- --json", {"items": 1})
        Path("-").unlink()


def replaced_files() -> None:
    folder = Path(fresh("replaced"))
    file = folder / "export.ndjson"
    file.touch()
    file.chmod(0o640)
    link = folder / "latest"
    link.symlink_to(file)

    with Server() as server:
        cli = Cli(server)
        cli("set a=1")
        cli(f"export -f {link}")
        cli(f"import {file} --json", {"items": 1})
        expect("a replaced file keeps its link", link.is_symlink(), True)
        expect("a replaced file keeps its permissions", file.stat().st_mode & 0o777, 0o640)


def certificates_from_standard_input() -> None:
    folder = fresh("piped-certificates")
    tls = f"{folder}/tls"
    run(f"cert new {tls} --host 127.0.0.1")
    run(f"cert client {tls} worker")
    file = configure_tokens("certified", {"admin": "--admin", "worker": "--read"})

    flags = ["--config", file, "--listen", "127.0.0.1:0", "--listen", "tls:127.0.0.1:0"]
    for setting, name in {"cert": "server.pem", "key": "server.key", "client_ca": "ca.pem"}.items():
        flags += ["--set", f"tls.{setting}={tls}/{name}"]

    with Server(*flags, token=secret("admin")) as server:
        cli = Cli(server)
        environment = {"KVD_TOKEN": "", "KVD_URL": "", "XDG_CONFIG_HOME": f"{folder}/config"}
        login = f"login https://127.0.0.1:{server.tls_port} --cacert - --cert {tls}/worker.pem --key {tls}/worker.key"
        cli(login, ANY, stdin=Path(tls, "ca.pem").read_bytes(), env=environment)
        cli("whoami --json", {"name": "worker"}, env=environment)


def options_as_data() -> None:
    """Without a terminal, kvcli only warns of an option that follows the name of a Redis command."""
    with Server() as server:
        cli = Cli(server)
        cli("redis rpush arguments --db 1", b"2\n", says=r"\S")
        cli("redis -- rpush arguments --help", b"3\n")
        converse(server.redis(), 'LRANGE arguments 0 -1 -> ["--db,"1,"--help]')


def caching() -> None:
    with Server() as server:
        converse(server.redis(), "SET plain 1 -> OK | SET expiring 1 EX 3600 -> OK | SADD set a -> 1")

        rest = Rest(server)
        never_stored = {"cache_control": re.compile(".*no-store.*")}
        rest("GET /v1/keys/expiring", has=never_stored)
        rest("HEAD /v1/keys/set", has=never_stored)
        rest("GET /v1/k64/", wanted=b"1", has=never_stored, Kvd_Key=k64(b"plain"))
        rest("GET /v1/keys/plain?query=header", wanted=b"1", has=never_stored, Kvd_Query="db=0")


def openapi_document() -> None:
    with Server() as server:
        document = server.ask("GET", "/openapi.json").json
        base_url = urljoin(f"{server.url}/openapi.json", document["servers"][0]["url"])
        expect("the OpenAPI document names its own server", base_url.rstrip("/"), server.url)
        methods = dict.fromkeys(["get", "put", "post"], dict)
        expect("the OpenAPI document has the functions", document["paths"], {"/v1/functions": methods})


def reloaded_settings() -> None:
    fresh("reloaded")
    first = write("reloaded/first.toml", 'memory.max = "1GiB"')
    second = write(
        "reloaded/second.toml",
        'memory = { max = "1GiB", policy = "evict" }\nresp.notify = "Ex"\nslow_log = { threshold = "5ms", entries_max = 7 }',
    )
    with Server("--config", first) as server:
        redis = server.redis()
        run(f"reload --data-dir {server.data} --config {second}")

        settings = {
            b"maxmemory-policy": re.compile("allkeys-.*"),
            b"notify-keyspace-events": re.compile("xE|Ex"),
            b"slowlog-log-slower-than": b"5000",
            b"slowlog-max-len": b"7",
        }
        expect("the settings after kvd reload --config", pairs(redis("CONFIG", "GET", *settings)), settings)

        Path(second).write_text('memory.max = "1GiB"\nslow_log.entries_max = 9')
        Rest(server)("POST /v1/admin/reload", None, 204)
        converse(redis, 'CONFIG GET slowlog-max-len -> ["slowlog-max-len,"9]', "after a reload of the new file:")


def throwaway_server() -> None:
    """Follows the manual's recipe for tests, and restarts that server with another configuration file."""
    folder = fresh("throwaway")
    file = write("throwaway.toml", "limits.batch_items_max = 77")

    def info(startup_line: str) -> object:
        url = re.findall(r"http://[0-9.:]*", startup_line)[0]
        return json.loads(subprocess.check_output([f"{kvd.BIN}/kvcli", "info", "--json", "--url", url], env=kvd.ENV, timeout=60))

    try:
        ready = run(f"start --config /dev/null --in-memory --data-dir {folder} --listen 0 --resp 0")
        expect("the REST address of a throwaway server", info(ready), {"epoch": str})
        port = re.findall(r"redis://127\.0\.0\.1:(\d+)", ready)[0]
        converse(Redis(int(port)), "PING -> PONG")

        ready = run(f"restart --data-dir {folder} --config {file}")
        expect("the settings after kvd restart --config", info(ready), {"limits": {"batch_items_max": 77}})
        run(f"stop --data-dir {folder}")
    finally:
        kvd.kvd("stop", "--force", "--data-dir", folder)


PARTS: list[Callable[[], None]] = [
    functions,
    function_payloads,
    killed_functions,
    libraries_over_rest,
    rights_for_functions,
    libraries_in_backups,
    libraries_in_snapshots,
    salvaged_libraries,
    libraries_in_mirrors,
    dump_and_restore,
    valkey_names,
    valkey_options,
    client_filters,
    listings_after_a_key,
    initial_keys,
    allowed_gaps,
    file_formats,
    standard_output,
    replaced_files,
    certificates_from_standard_input,
    options_as_data,
    caching,
    openapi_document,
    reloaded_settings,
    throwaway_server,
]
