"""The features that 0.4.0 has added, as programs and scripts use them. program.py runs these parts as `0.4.0/NAME`."""

import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from checks import Cli, Rest, converse, events, expect
from program_0_3 import next_event, start_kvcli
from program_52cb9eed import eventually, has
from program_b019f46 import ANY, fresh, metrics, run, write

import kvd
from kvd import Redis, Server, secret, until

# A command for a lock or a watch. It prints its process group, and reports SIGTERM. It ends by itself if a check fails.
JOB = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(os.getpgrp(), flush=True)
print("terminated" if signal.sigtimedwait([signal.SIGTERM], 50) else "timed out", flush=True)
"""


def pipeline(redis: Redis, commands: list[str]) -> list[object]:
    """Sends all commands before it reads the first reply."""
    redis.socket.sendall("".join(f"{command}\r\n" for command in commands).encode())
    return [redis.read() for _ in commands]


def next_line(process: subprocess.Popen[bytes]) -> bytes:
    assert process.stdout
    return process.stdout.readline()


def stall_until_closed(server: Server) -> None:
    """Pauses within a request until `limits.body_idle_timeout` has passed."""
    redis = server.redis()
    redis.socket.sendall(b"*2\r\n$3\r\nGET\r\n")
    redis.file.read()


def write_export(record: dict[str, object]) -> str:
    lines = [{"kvd_export": 2}, record, {"end": True, "items": 1}]
    return str(write("record.ndjson", "".join(f"{json.dumps(line)}\n" for line in lines)))


def dry_runs() -> None:
    with Server() as server:
        cli = Cli(server)
        redis = server.redis()
        converse(redis, "MSET a/1 x a/2 y -> OK | SET b z EX 3600 -> OK")

        cli("delete a/1,missing --dry-run", b"a/1\n")
        cli("delete a/1,missing --require --dry-run", b"a/1\n", code=1)
        cli("delete --keys-from - -0 --dry-run", b"a/2\n", stdin=b"a/2\0")
        cli("delete --prefix a/ --dry-run", b"a/1\na/2\n")
        cli("delete --prefix a/ --dry-run -o ndjson", [{"key": "a/1"}, {"key": "a/2"}])
        cli("delete --all --dry-run", b"a/1\na/2\nb\n")
        cli("expire -k a/1 1h --dry-run", b"a/1\n")
        cli("persist b --dry-run", b"b\n")
        cli("persist missing --dry-run", code=1)

        # A later version may accept the flag in a transaction, so only the keys are checked.
        server.cli("txn", stdin=b"expire -k a/2 1h --dry-run\n")
        converse(redis, "TTL a/1 -> -1 | TTL a/2 -> -1 | TTL b -> 3000..3600", "after the dry runs:")


def compare_and_swap() -> None:
    with Server() as server:
        cli = Cli(server)
        redis = server.redis()
        converse(redis, "MSET a old b old c other -> OK")

        cli("set a=lost,c=lost --if-value old", code=5)
        cli(["set", "missing=lost", "--if-value", ""], code=5)
        cli("set a=lost --if-value old --if-absent", code=2)
        cli("txn", ANY, code=5, stdin=b"set c=lost --if-value old\n")
        cli("set a=new,b=new --if-value old")
        converse(redis, 'MGET a b c missing -> ["new,"new,"other,nil]')

        redis("SET", "escaped", r"x,\n")
        cli(r"set escaped=new --if-value x,\n")


def comparisons() -> None:
    with Server() as source, Server() as target:
        cli = Cli(source)
        cli("diff dev/ prod/")
        cli("diff dev/* prod/*", code=2)
        cli("diff a.env b.env", code=2)

        file = write_export({"key": "scores", "type": "zset", "members": [{"value_b64": "YQ==", "score": 1}]})
        cli(f"import {file}")
        cli(["diff", "", "-f", file])

        file = write_export({"key": "scores", "type": "zset", "members": [{"value": "has no score"}]})
        cli(["diff", "", "-f", file], code=8)

        converse(source.redis(), "ZADD scores 0.9999999999999999 a -> 0")
        converse(target.redis(), "ZADD scores 1 a -> 1")
        file = write("target.ndjson", target.ask("GET", "/v1/export").body)
        cli(["diff", "", "-f", file], b"~\tscores\n", code=1)
        cli(f"mirror verify --from {source.url} --to {target.url} --json", {"differences": 1}, code=5)


def empty_exports() -> None:
    with Server() as server:
        cli = Cli(server)
        file = write("empty.ndjson", "an earlier export")
        cli(f"export missing/ --quiet -f {file}", says=r"\S")
        cli(f"import {file} --json", {"items": 0})


def raised_batch_limit() -> None:
    keys = [f"key{number}" for number in range(11_000)]
    with Server("--set", f"limits.batch_items_max={len(keys)}") as server:
        cli = Cli(server)
        cli("set --from - --format csv", stdin="".join(f"{key},v\n" for key in keys).encode())
        cli("delete --keys-from - --json", {"deleted": len(keys)}, stdin="\n".join(keys).encode())


def paused_imports() -> None:
    rows = "".join(f"key{number},{'v' * 1_000}\n" for number in range(2_000))
    with Server("--set", "limits.body_idle_timeout=2s") as server:
        command = [f"{kvd.BIN}/kvcli", "import", "-", "--format", "csv", "--json"]
        environment = {**kvd.ENV, "KVD_URL": server.url}
        importer = kvd.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        importer.stdin.write(rows.encode())
        importer.stdin.flush()
        until("the first imported key", lambda: server.ask("GET", "/v1/keys/key0").status == 200)
        stall_until_closed(server)

        output, _ = importer.communicate(b"last,v\n", timeout=60)
        expect("the exit code of a paused import", importer.returncode, 0)
        expect("the result of a paused import", json.loads(output), {"items": 2_001, "created": 2_001})


def process_groups() -> None:
    # The trailing command makes the job a child of the shell.
    script = ["sh", "-c", '"$@"; true', "sh", sys.executable, "-c", JOB]
    with Server() as server:
        cli = Cli(server)
        revision = server.ask("PUT", "/v1/keys/config/a", b"1").headers["kvd-revision"]
        for command in ("lock job", f"watch config/ --from {revision}"):
            process = start_kvcli(server, *command.split(), "--", *script)
            group = int(next_line(process))
            expect(f"the command of kvcli {command} has its own process group", group != os.getpgid(process.pid), True)

            process.terminate()
            output, _ = process.communicate(timeout=60)
            expect(f"SIGTERM reaches each step of kvcli {command}", output, b"terminated\n")

        cli("lock job --no-wait -- true")
        cli(f"watch config/ --from {revision} -- ./no-such-program", code=2)


def stopped_lock_holder() -> None:
    with Server() as server:
        holder = start_kvcli(server, "lock", "job", "--ttl", "3s", "--", "sh", "-c", "echo $$; exec sleep 50")
        job = os.pidfd_open(int(next_line(holder)))
        holder.send_signal(signal.SIGSTOP)
        until("the lock to expire", lambda: server.ask("GET", "/v1/keys/job").status == 404)

        # On a busy machine, a killed process may need some time to exit.
        exited, _, _ = select.select([job], [], [], 10)
        expect("the command of a stopped kvcli lock has ended", exited, [job])
        os.close(job)
        holder.kill()
        holder.wait(60)


def watch_gaps() -> None:
    """Hides commits from a watch of kvcli. It uses a Unix socket, whose address survives a restart."""
    folder = fresh("gaps")
    data = f"{folder}/data"
    address = f"unix:{folder}/socket"
    retention = ("--set", "watch.retain_bytes=1MiB")
    flags = ("--listen", "127.0.0.1:0", "--listen", address, *retention)

    with Server(*flags, data=data) as server:
        revision = server.ask("PUT", "/v1/keys/config/seen", b"1").headers["kvd-revision"]
        script = "echo ${KVD_WATCH_INCOMPLETE:-0} $(cat)"
        watcher = start_kvcli(server, "watch", "config/", "--url", address, "--from", revision, "--", "sh", "-c", script)
        expect("a watch before a gap", next_line(watcher), b"0 config/seen\n")
        server.end()

    # The filler exceeds the retention, so the gap remains if a later version retains commits across a restart.
    with Server(*retention, data=data) as server:
        server.ask("PUT", "/v1/keys/config/missed", b"1")
        for _ in range(4):
            server.ask("PUT", "/v1/keys/filler", bytes(1 << 20))
        server.end()

    with Server(*flags, data=data) as server:
        rest = Rest(server)
        with server.stream(f"/v1/watch?from={revision}&gaps=report") as stream:
            expect("a watch with gaps=report", events(stream, 1), [{"event": "lagged", "data": {"revision": int, "oldest": int}}])
        rest.refused(f"GET /v1/watch?from={revision}", 410, "snapshot-too-old")
        rest.refused("GET /v1/watch?from=999999999&gaps=report", 410, "snapshot-too-old")
        rest.refused("GET /v1/watch?gaps=nonsense", 400, "bad-query")

        expect("KVD_WATCH_INCOMPLETE after a restart", next_line(watcher), b"1\n")
        rest("PUT /v1/keys/config/later", b"1", 201)
        expect("a watch after a gap", next_line(watcher), b"0 config/later\n")
        watcher.terminate()
        watcher.communicate(timeout=60)


def json_messages() -> None:
    with Server() as server, server.stream("/v1/redis/subscribe/news", method="POST") as stream:
        next_event(stream)
        server.redis()("PUBLISH", "news", '{\r\n  "text": "a\\nb"\n}')
        message = next_event(stream).removeprefix(b"message,news,")
        expect("a JSON message with line breaks", json.loads(message), {"text": "a\nb"})


def closed_connections() -> None:
    reasons = ["memory", "pipeline", "subscriber", "timeout", "idle", "authentication", "protocol", "unreachable"]
    names = {reason: f'kvd_connections_closed_total{{reason="{reason}"}}' for reason in reasons}
    with Server("--set", "limits.body_idle_timeout=1s", "--set", "limits.keep_alive_timeout=1s") as server:
        expect("the metrics of closed connections", metrics(server), dict.fromkeys(names.values(), float))

        malformed = server.redis()
        malformed.socket.sendall(b"*1\r\n$nonsense\r\n")
        with socket.create_connection(("127.0.0.1", server.port)) as idle:
            idle.sendall(b"GET /v1/info HTTP/1.1\r\nHost: localhost\r\n\r\n")
            stall_until_closed(server)
            counted = {names[reason]: lambda count: count >= 1 for reason in ("protocol", "idle", "timeout")}
            eventually("the counts of closed connections", lambda: metrics(server), counted)


def oversized_requests() -> None:
    requests = {
        "limits.value_bytes_max": ["SET", "a", bytes(200_000)],
        "limits.batch_bytes_max": ["MSET", *["a", bytes(100_000)] * 30],
    }
    with Server("--set", "limits.value_bytes_max=128KiB", "--set", "limits.batch_bytes_max=1MiB") as server:
        for setting, request in requests.items():
            redis = server.redis()
            expect(f"a request above {setting}", redis(*request), re.compile(f"ERR .*{setting}.*"))
            converse(redis, "EXISTS a -> 0", f"after a request above {setting}:")


def reply_sizes() -> None:
    with Server("--set", "limits.value_bytes_max=128KiB", "--set", "limits.batch_bytes_max=1MiB") as server:
        redis = server.redis()
        redis("SET", "large", "v" * 100_000)
        for command in ("EXISTS", "TOUCH"):
            expect(f"{command} of values above the limit on a reply", redis(command, *["large"] * 30), 30)

        replies = pipeline(redis, ["MULTI", *["GETRANGE large 0 1", "STRLEN large"] * 30, "EXEC"])
        expect("MULTI with parts of large values", replies[-1], [b"vv", 100_000] * 30)


def long_pipelines() -> None:
    """Both the requests and the replies exceed the socket buffers."""
    value = b"v" * 16_000
    count = 3_000
    with Server() as server:
        redis = server.redis()
        for _ in range(count):
            redis.send("ECHO", value)
        expect("the replies to a long pipeline", sum(redis.read() == value for _ in range(count)), count)


def counted_writes() -> None:
    with Server() as server:
        replies = pipeline(server.redis(), ["SADD set a", "SADD set a", "SREM set c", "SADD set b"])
        expect("a pipeline with two changes", replies, [1, 0, 0, 1])
        eventually("ops.set after a pipeline", lambda: server.ask("GET", "/v1/stats").json, {"ops": {"set": 2}})


def conflicting_scripts() -> None:
    slow_script = "redis.call('incr', KEYS[1]) local start = os.clock() while os.clock() < start + 0.1 do end return 1"
    with Server() as server:
        slow = server.redis()
        rival = server.redis()
        slow.send("EVAL", slow_script, 1, "count")
        increments = 1
        while not select.select([slow.socket], [], [], 0)[0]:
            rival("EVAL", "return redis.call('incr', 'count')", 1, "other")
            increments += 1

        expect("a script that conflicts with undeclared writes", slow.read(), 1)
        expect("each script has taken effect once", int(rival("GET count")), increments)


def retyped_streams() -> None:
    with Server() as server:
        reader = server.redis()
        writer = server.redis()
        converse(writer, 'XADD jobs 1-0 a 1 -> "1-0')
        reader.send("XREAD BLOCK 0 STREAMS jobs $")
        blocked = {"clients": has({"state": "blocked"})}
        eventually("a blocked XREAD", lambda: server.ask("GET", "/v1/clients").json, blocked)

        converse(writer, "SET jobs text -> OK")
        eventually("XREAD stays blocked", lambda: server.ask("GET", "/v1/clients").json, blocked)
        converse(writer, 'DEL jobs -> 1 | XADD jobs 2-0 a 2 -> "2-0')
        expect("XREAD after its key had another type", reader.read(), [[b"jobs", [[b"2-0", [b"a", b"2"]]]]])


def late_configuration() -> None:
    """Creates kvd.toml in the working directory after the server has started."""
    folder = fresh("late")
    with Server() as server:
        file = Path(write("kvd.toml", f'security.tokens = "{folder}/tokens.toml"'))
        try:
            run(f"token create admin --admin --secret-from - --data-dir {server.data}", stdin=secret("admin").encode())
            run(f"reload --data-dir {server.data}")
            converse(server.redis(), f"GET a -> !NOAUTH | AUTH {secret('admin')} -> OK")
        finally:
            file.unlink()


def doubtful_lines() -> None:
    """Runs lines with an option that has no effect, or with doubtful input. A script must get no question about them."""
    with Server() as server:
        cli = Cli(server)
        cli("--read local set a=1")
        cli("incr a --read lease", b"2\n")
        cli("--read local redis SET b 1", ANY)
        cli("--read local delete b", ANY)
        cli(["import", write("doubtful.csv", "c,3\n"), "--read", "local"], ANY)
        cli("set url=http://host/a,d=4")
        cli("snapshot --json", ANY)
        cli("access read-write", ANY, env={"KVD_DB": "1"})
        converse(server.redis(), 'MGET a b c d -> ["2,nil,"3,"4]')


PARTS: list[Callable[[], None]] = [
    doubtful_lines,
    dry_runs,
    compare_and_swap,
    comparisons,
    empty_exports,
    raised_batch_limit,
    paused_imports,
    process_groups,
    stopped_lock_holder,
    watch_gaps,
    json_messages,
    closed_connections,
    oversized_requests,
    reply_sizes,
    long_pipelines,
    counted_writes,
    conflicting_scripts,
    retyped_streams,
    late_configuration,
]
