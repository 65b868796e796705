#!/usr/bin/env python3
"""Counts the instructions, locked instructions and cache misses per request of kvd's worker thread, with valgrind.

The counts do not depend on the machine's load. The server has a journal. Each case uses random keys and changing values, and a
case of a write fails unless the revision advances. Needs valgrind and a C compiler.

The cases `cluster-*` and `partitions-*` count all threads of one of three nodes, which leads the groups of the keys that are
written. Their counts include timers and heartbeats, so they grow on a busy machine. They simulate no caches, because that
would slow the node down until it loses its leaderships.
"""

import argparse
import binascii
import contextlib
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from partitions import SLOTS, free_ports, succeeds
from peers import encode, output
from workloads.resp import BenchmarkError, Connection
from workloads.scripts import TOKEN_BUCKET, sha

KEYS = 4_096
VALUE_BYTES = 64
REQUESTS = 1_024
DEPTH = 16
NODES = 3
# With the default of 64, a node under valgrind is too slow to keep its leaderships.
PARTITIONS = 6
# How long nodes may take to form a cluster and place its leaders, under valgrind.
FORMATION_SECONDS = 300
REPORT_SECONDS = 2
# The longest election timeout keeps the slow node in the lead, and has the fewest heartbeats.
ELECTION_SECONDS = 5

# The simulated caches are fixed, so that all machines count the same. The last level has the size of a usual L2 cache.
CACHES = ["--I1=32768,8,64", "--D1=32768,8,64", "--LL=1048576,16,64"]

RANDOM = random.Random(0)
SERIAL = itertools.count(1)


def key(name: str, count: int = KEYS) -> str:
    return f"{name}:{RANDOM.randrange(count):06}"


def value() -> str:
    return f"{next(SERIAL):0{VALUE_BYTES}}"


def http(line: str, body: str = "", content_type: str = "application/json") -> bytes:
    """Encodes a request. `Session.exchange` adds the token."""
    headers = f"Content-Type: {content_type}\r\nContent-Length: {len(body)}\r\n" if body else ""
    return f"{line} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n{body}".encode()


def fill(command: str, name: str, count: int, *words: object) -> list[bytes]:
    return [encode(command, f"{name}:{number:06}", *words) for number in range(count)]


def fill_members(command: str, name: str, keys: int, size: int, member: Callable[[int], list[object]]) -> list[bytes]:
    """Returns the commands that create collections of `size` members each."""
    requests = []
    for first in range(0, size, 500):
        words = [word for number in range(first, min(first + 500, size)) for word in member(number)]
        requests += fill(command, name, keys, *words)
    return requests


def fill_strings() -> list[bytes]:
    return fill("SET", "key", KEYS, "v" * VALUE_BYTES)


def fill_sessions() -> list[bytes]:
    return fill("SET", "session", 1_024, "v" * 4_000, "EX", 3_600)


def distinct_keys() -> list[str]:
    return [f"key:{number:06}" for number in RANDOM.sample(range(KEYS), 100)]


@dataclass(frozen=True)
class Case:
    name: str
    title: str
    request: Callable[[], bytes]
    setup: Callable[[], list[bytes]] = list
    # The share of the requests that must commit. Consecutive writes of one collection can share a commit.
    commits_min: float = 0.9
    depth: int = DEPTH
    is_http: bool = False
    # The replies to one request.
    replies: int = 1
    requests: int = REQUESTS
    fsync: str = "interval"
    # The number of partitions of a store with several nodes, 0 for a cluster without partitions, or None for a standalone server.
    partitions: int | None = None


def set_string() -> bytes:
    return encode("SET", key("key"), value())


def get_string() -> bytes:
    return encode("GET", key("key"))


def get_over_http() -> bytes:
    return http(f"GET /v1/keys/{key('key')}")


def count_in_multi() -> bytes:
    counter = key("window")
    return encode("MULTI") + encode("INCR", counter) + encode("EXPIRE", counter, 60) + encode("EXEC")


CASES = [
    Case("get-1", "GET, not pipelined", get_string, fill_strings, commits_min=0, depth=1),
    Case("get", "GET", get_string, fill_strings, commits_min=0),
    Case("set-1", "SET, not pipelined", set_string, fill_strings, depth=1),
    Case("set", "SET", set_string, fill_strings),
    Case("set-always", "SET with `--fsync always`", set_string, fill_strings, fsync="always"),
    Case("incr", "INCR", lambda: encode("INCR", key("counter")), lambda: fill("SET", "counter", KEYS, 1)),
    Case("expire", "EXPIRE of 4 KB", lambda: encode("EXPIRE", key("session", 1_024), 3_600 + next(SERIAL)), fill_sessions),
    Case("getex", "GETEX of 4 KB", lambda: encode("GETEX", key("session", 1_024), "EX", 3_600 + next(SERIAL)), fill_sessions),
    Case(
        "hset",
        "HSET among 10 fields",
        lambda: encode("HSET", key("hash"), RANDOM.randrange(10), f"{next(SERIAL):014}"),
        lambda: fill_members("HSET", "hash", KEYS, 10, lambda number: [number, "v" * 14]),
    ),
    Case(
        "hset-large",
        "HSET among 50,000 fields",
        lambda: encode("HSET", f"table:{next(SERIAL) % 2:06}", key("field", 50_000), key("value", 1_000_000)),
        lambda: fill_members("HSET", "table", 2, 50_000, lambda number: [f"field:{number:06}", "v" * 12]),
    ),
    Case(
        "zincrby",
        "ZINCRBY among 100,000 members",
        lambda: encode("ZINCRBY", f"scores:{next(SERIAL) % 2:06}", RANDOM.randint(1, 1_000), key("player", 100_000)),
        lambda: fill_members("ZADD", "scores", 2, 100_000, lambda number: [number, f"player:{number:06}"]),
    ),
    Case(
        "lpush",
        "LPUSH",
        lambda: encode("LPUSH", key("list", 256), value()),
        lambda: fill_members("RPUSH", "list", 256, 200, lambda _: ["v" * VALUE_BYTES]),
    ),
    Case(
        "sadd",
        "SADD among 2,000 members",
        lambda: encode("SADD", key("set", 32), f"{next(SERIAL):014}"),
        lambda: fill_members("SADD", "set", 32, 2_000, lambda number: [f"member:{number:07}"]),
    ),
    Case("xadd", "XADD", lambda: encode("XADD", key("stream", 256), "*", "field", value())),
    Case(
        "setbit",
        "SETBIT in 8 KB",
        lambda: encode("SETBIT", key("bits", 256), RANDOM.randrange(64_000), 1),
        lambda: fill("SETBIT", "bits", 256, 63_999, 1),
    ),
    Case(
        "pfadd",
        "PFADD among 5,000 elements",
        lambda: encode("PFADD", key("visitors", 32), f"new:{next(SERIAL)}"),
        lambda: fill_members("PFADD", "visitors", 32, 5_000, lambda number: [number]),
        commits_min=0.7,
    ),
    Case("multi", "INCR and EXPIRE in MULTI", count_in_multi, lambda: fill("SET", "window", KEYS, 1), replies=4),
    Case(
        "script",
        "A token bucket in Lua",
        lambda: encode("EVALSHA", sha(TOKEN_BUCKET), 1, key("bucket", 1_024), 100, 10, next(SERIAL)),
        lambda: [encode("SCRIPT", "LOAD", TOKEN_BUCKET), *fill("HSET", "bucket", 1_024, "tokens", 100, "time", 0)],
    ),
    Case("http-get-1", "GET over HTTP, not pipelined", get_over_http, fill_strings, commits_min=0, depth=1, is_http=True),
    Case("http-get", "GET over HTTP", get_over_http, fill_strings, commits_min=0, is_http=True),
    Case(
        "put",
        "PUT, not pipelined",
        lambda: http(f"PUT /v1/keys/{key('key')}", value(), "application/octet-stream"),
        fill_strings,
        depth=1,
        is_http=True,
    ),
    Case(
        "mget",
        "`mget` of 100 keys as JSON",
        lambda: http("POST /v1/mget", json.dumps({"keys": distinct_keys()})),
        fill_strings,
        commits_min=0,
        depth=1,
        is_http=True,
        requests=64,
    ),
    Case(
        "mset",
        "`mset` of 100 keys as JSON",
        lambda: http("POST /v1/mset", json.dumps({"items": [{"key": name, "value": value()} for name in distinct_keys()]})),
        fill_strings,
        depth=1,
        is_http=True,
        requests=64,
    ),
    Case("cluster-set-1", "SET in a cluster, not pipelined", set_string, depth=1, requests=512, partitions=0),
    Case("cluster-set", "SET in a cluster", set_string, requests=4_096, partitions=0),
    Case("partitions-set-1", "SET in partitions, not pipelined", set_string, depth=1, requests=512, partitions=PARTITIONS),
    Case("partitions-set", "SET in partitions", set_string, partitions=PARTITIONS),
]


def callgrind(work: Path, *options: str) -> list[str]:
    """Returns the start of a command that writes its profiles to `work`."""
    command = ["valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", "--collect-bus=yes"]
    return [*command, "--compress-strings=no", f"--callgrind-out-file={work}/profile", *options]


def profile(pid: int, work: Path, send: Callable[[], None], revision: Callable[[], int], commits_min: float) -> list[Path]:
    """Counts one call of `send` in an instrumented process, and returns the profiles."""
    for stale in work.glob("profile.*"):
        stale.unlink()

    before = revision()
    # The first run warms up the server and the simulated caches.
    send()
    output("callgrind_control", "--zero", pid)
    send()
    output("callgrind_control", "--dump", pid)

    commits = revision() - before
    if commits < 2 * commits_min:
        raise BenchmarkError(f"expected at least {2 * commits_min:.0f} commits in two runs, found {commits}")
    return list(work.glob("profile.*"))


class Session:
    """A server under callgrind, with one connection for each protocol."""

    def __init__(self, stack: contextlib.ExitStack, kvd: Path, fsync: str, has_tokens: bool) -> None:
        self.work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        settings = self.work / "kvd.toml"
        settings.write_text(f'storage.dir = "{self.work}/data"\nstorage.snapshot_journal_bytes = "64GiB"\n')
        secret = ""
        if has_tokens:
            settings.write_text(f'{settings.read_text()}security.tokens = "{self.work}/tokens.toml"\n')
            secret = output(kvd, "token", "create", "bench", "--read", "--write", "--config", settings)
        self.authorization = f"Authorization: Bearer {secret}\r\n".encode() if secret else b""

        library = self.work / "slow_clock.so"
        output("cc", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_clock.c"))
        command = callgrind(self.work, "--separate-threads=yes", "--cache-sim=yes", *CACHES)
        command += [str(kvd), "serve", "--config", str(settings), "--workers", "1", "--fsync", fsync, "--log-format", "json"]
        command += ["--listen", "127.0.0.1:0", "--resp", "127.0.0.1:0"]
        log = stack.enter_context((self.work / "log").open("w"))
        environment = {"PATH": os.environ["PATH"], "LD_PRELOAD": str(library)}
        # valgrind counts `rep movsb` once for each byte, so glibc must copy with vector instructions instead.
        environment["GLIBC_TUNABLES"] = "glibc.cpu.x86_rep_movsb_threshold=1000000000"
        self.process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=environment))
        stack.callback(self.process.kill)

        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            raise BenchmarkError(f"kvd did not start: {(self.work / 'log').read_text()}")
        addresses = json.loads(line)
        self.http = stack.enter_context(contextlib.closing(Connection(port_of(addresses["listen"]))))
        self.resp = stack.enter_context(contextlib.closing(Connection(port_of(addresses["resp"]))))
        if secret:
            self.load([encode("AUTH", secret)])

    def load(self, requests: list[bytes]) -> None:
        for first in range(0, len(requests), 64):
            pipeline = requests[first : first + 64]
            self.resp.send(b"".join(pipeline))
            for _ in pipeline:
                self.resp.read()

    def exchange(self, requests: list[bytes]) -> bytes:
        """Sends HTTP requests in one write, checks their statuses, and returns the last body."""
        self.http.send(b"".join(request.replace(b"\r\n", b"\r\n" + self.authorization, 1) for request in requests))
        body = b""
        for _ in requests:
            status, *headers = iter(self.http.reader.readline, b"\r\n")
            lengths = [int(header.split(b":")[1]) for header in headers if header.lower().startswith(b"content-length:")]
            body = self.http.reader.read(sum(lengths))
            if not status.startswith(b"HTTP/1.1 2"):
                raise BenchmarkError(f"expected a success, found {status.decode().strip()} {body.decode()}")
        return body

    def revision(self) -> int:
        return int(json.loads(self.exchange([http("GET /v1/stats")]))["revision"])

    def send(self, case: Case) -> None:
        for _ in range(case.requests // case.depth):
            pipeline = [case.request() for _ in range(case.depth)]
            if case.is_http:
                self.exchange(pipeline)
                continue

            self.resp.send(b"".join(pipeline))
            if None in [self.resp.read() for _ in range(case.depth * case.replies)]:
                raise BenchmarkError("expected a result, found a null")

    def measure(self, case: Case) -> Path:
        """Runs a case, and returns the profile of the worker thread."""
        self.load(case.setup())
        output("callgrind_control", "--instr=on", self.process.pid)
        threads = profile(self.process.pid, self.work, lambda: self.send(case), self.revision, case.commits_min * case.requests)
        output("callgrind_control", "--instr=off", self.process.pid)

        runtimes = [path for path in threads if "tokio::runtime::io::driver" in path.read_text()]
        return max(runtimes, key=lambda path: totals(path)["Ir"])


class Cluster:
    """Three nodes, of which the first runs under callgrind and has the client's connection.

    It uses only settings and routes that release 0.1.2 has, so that it can compare old builds too.
    """

    def __init__(self, stack: contextlib.ExitStack, kvd: Path, partitions: int) -> None:
        self.work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.partitions = partitions
        ports = free_ports(3 * NODES)
        resp_ports, self.http_ports = ports[:NODES], ports[NODES : 2 * NODES]
        self.addresses = [f"127.0.0.1:{port}" for port in ports[2 * NODES :]]
        secret = self.work / "secret"
        secret.touch(mode=0o600)
        secret.write_text(os.urandom(32).hex())

        self.pids = []
        for node, address in enumerate(self.addresses):
            command = callgrind(self.work, "--fair-sched=yes") if node == 0 else []
            command += [str(kvd), "serve", "--workers", "1", "--data-dir", f"{self.work}/data-{node}"]
            command += ["--listen", f"127.0.0.1:{self.http_ports[node]}", "--resp", f"127.0.0.1:{resp_ports[node]}"]
            command += ["--nodes", ",".join(self.addresses), "--cluster", address, f"--set=cluster.secret_file={secret}"]
            command += [f"--set=cluster.election_timeout={ELECTION_SECONDS}s"]
            command += [f"--partitions={partitions}"] if partitions else []
            log = stack.enter_context((self.work / f"log-{node}").open("w"))
            environment = {"PATH": os.environ["PATH"], "KVD_CONFIG": "/dev/null"}
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log, env=environment))
            stack.callback(process.kill)
            self.pids.append(process.pid)

        self.wait_until("the nodes", self.is_healthy)
        # Instrumenting stalls the node, which can cost it its leaderships.
        output("callgrind_control", "--instr=on", self.pids[0])
        time.sleep(2 * ELECTION_SECONDS)
        self.wait_until("the instrumented node", self.is_healthy)
        self.wait_until("the leaders", self.are_leaders_placed if partitions else self.take_leadership)
        self.resp = stack.enter_context(contextlib.closing(Connection(resp_ports[0])))
        # The server closes a new connection that stays silent.
        self.resp.send(encode("PING"))
        self.resp.read()

    def log_tail(self) -> str:
        return "\n".join((self.work / "log-0").read_text().splitlines()[-20:])

    def wait_until(self, what: str, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + FORMATION_SECONDS
        while not succeeds(is_done)():
            if time.monotonic() > deadline:
                raise BenchmarkError(f"timed out waiting for {what}\n{self.log_tail()}")
            time.sleep(0.5)

    def call(self, path: str, method: str = "GET") -> Any:
        """Sends a request to a node that is not measured."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.http_ports[1]}/v1/{path}", method=method)
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.loads(response.read() or "null")

    def is_healthy(self) -> bool:
        health = self.call("health")
        return bool(health["healthy"] and health["copies"] == NODES)

    def are_leaders_placed(self) -> bool:
        return all(place["leader"] == place["wanted"][0] for place in self.call("partitions")["partitions"])

    def first_member(self) -> Any:
        return next(member for member in self.call("cluster")["members"] if member["address"] == self.addresses[0])

    def take_leadership(self) -> bool:
        """Returns whether the first node is the leader, and otherwise asks for a transfer."""
        member = self.first_member()
        if member["role"] == "leader":
            return True

        self.call(f"admin/lead?member={member['id']}", "POST")
        return False

    def led_partitions(self) -> set[int]:
        """Returns the partitions that the first node leads. A cluster without partitions counts as partition 0."""
        member = self.first_member()
        if not self.partitions:
            return {0} if member["role"] == "leader" else set()

        places = self.call("partitions")["partitions"]
        return {place["number"] for place in places if place["leader"] == member["id"]}

    def partition_of(self, request: bytes) -> int:
        name = request.split(b"\r\n")[4]
        return binascii.crc_hqx(name, 0) % SLOTS * self.partitions // SLOTS

    def revision(self) -> int:
        """Returns the number of commits in all groups."""
        if not self.partitions:
            return int(self.call("stats")["revision"])

        # The revisions of partitions come from the nodes' periodic reports.
        time.sleep(REPORT_SECONDS)
        return sum(place["revision"] for place in self.call("partitions")["partitions"])

    def measure(self, case: Case) -> Path:
        """Runs a case, and returns the profile of all threads of the first node."""
        led = self.led_partitions()
        if not led:
            raise BenchmarkError("expected the measured node to be a leader, found a follower")
        requests = (request for request in iter(case.request, None) if self.partition_of(request) in led)

        def send() -> None:
            for _ in range(case.requests // case.depth):
                self.resp.send(b"".join(itertools.islice(requests, case.depth)))
                self.resp.skip(case.depth)

        try:
            [path] = profile(self.pids[0], self.work, send, self.revision, case.commits_min * case.requests)
        except BenchmarkError as error:
            raise BenchmarkError(f"{error}\n{self.log_tail()}") from error

        if self.led_partitions() != led:
            raise BenchmarkError("a leader changed during the measurement; run it again on a quieter machine")
        return path


def port_of(addresses: str | list[str]) -> int:
    return int((addresses if isinstance(addresses, str) else addresses[0]).rpartition(":")[2])


def totals(profile: Path) -> dict[str, int]:
    """Returns the total of each event in a profile, which omits zeros at the end."""
    lines = dict(line.split(": ", 1) for line in profile.read_text().splitlines() if line.startswith(("events: ", "totals: ")))
    counts = itertools.chain(map(int, lines["totals"].split()), itertools.repeat(0))
    return dict(zip(lines["events"].split(), counts, strict=False))


def report(subject: Session | Cluster, case: Case, profiles: Path | None) -> None:
    """Measures a case, and prints its row of the table."""
    try:
        path = subject.measure(case)
    except BenchmarkError as error:
        raise BenchmarkError(f"{case.title}: {error}") from error

    events = totals(path)
    misses = events["ILmr"] + events["DLmr"] + events["DLmw"] if "ILmr" in events else None
    cells = ["" if count is None else f"{count / case.requests:,.0f}" for count in (events["Ir"], events["Ge"], misses)]
    print("|", " | ".join([case.title, *cells]), "|", flush=True)
    if profiles:
        profiles.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, profiles / case.name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kvd", nargs="?", type=Path, default="target/release/kvd", help="the server's binary")
    parser.add_argument("--tokens", action="store_true", help="send a token with every request, and skip the clusters")
    parser.add_argument("--only", nargs="+", choices=[case.name for case in CASES], help="the cases to run")
    parser.add_argument("--profiles", type=Path, help="a directory that gets each case's profile, for callgrind_annotate")
    options = parser.parse_args()
    cases = [case for case in CASES if not options.only or case.name in options.only]
    if options.tokens:
        cases = [case for case in cases if case.partitions is None]

    print("| Request | Instructions | Locked instructions | L2 misses |\n|---|--:|--:|--:|")
    kvd = options.kvd.absolute()
    for (fsync, partitions), group in itertools.groupby(cases, lambda case: (case.fsync, case.partitions)):
        with contextlib.ExitStack() as stack:
            subject = Session(stack, kvd, fsync, options.tokens) if partitions is None else Cluster(stack, kvd, partitions)
            for case in group:
                report(subject, case, options.profiles)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except (BenchmarkError, OSError) as error:
        sys.exit(f"error: {error}")
