#!/usr/bin/env python3
"""Runs the same workloads against kvd and its alternatives, checks the results against targets, and updates the report.

A side is a program under test together with the protocol that reaches it. Each round measures every side once. The load comes
from `kvd-bench load`. The benchmarks `maps` and `journal` need no server, and run in `kvd-bench`. The report,
docs/bench/tables.md, describes each benchmark.
"""

import argparse
import contextlib
import http.client
import json
import os
import random
import re
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import aims_report
from aims_report import DURABLE_RATE, HTTP_GET_CPU, MSET_CPU, REDIS_ROUTE_CPU, Metric, Results
from peers import CORES, INSTALL, Program, Server, check_commits, encode, expect, newest, output, suspended, wait_until

T = TypeVar("T")
# The results that `kvd-bench load` prints.
LoadResults = dict[str, Any]

REPOSITORY = Path(__file__).resolve().parent.parent
SERVER_CORES, CLIENT_CORES = CORES[:1], CORES[1:2]
# The limit on the rounds of the benchmarks that load a new server for each measurement.
SLOW_ROUNDS_MAX = 3
TIMEOUT_SECONDS = 60
# The Debian package with the source code of fasthttp.
FASTHTTP_PACKAGE = "golang-github-valyala-fasthttp-dev"

# The 16-byte keys and 64-byte values that `kvd-bench load` expects. Both contain the key's index.
KEY, VALUE = "key:%012d", "%010d" + "v" * 54
# The number of SETs in each pipeline that fills a store.
PIPELINE_DEPTH = 64


@dataclass(frozen=True)
class Side:
    name: str
    program: str
    protocol: str = "resp"


KVD, VALKEY, REDIS = Side("kvd", "kvd"), Side("Valkey", "Valkey"), Side("Redis", "Redis")
KVD_RESP, KVD_HTTP = Side("kvd, RESP", "kvd"), Side("kvd, HTTP", "kvd", "http")
STORES = [KVD, VALKEY, REDIS]


@dataclass(frozen=True)
class Endpoint:
    """A running side, as `kvd-bench load` reaches it."""

    side: Side
    port: int
    pid: int


class Store(Server):
    """kvd, Valkey or Redis. Commands go straight to a socket, because starting a client program would disturb latencies."""

    def endpoint(self, side: Side) -> Endpoint:
        return Endpoint(side, self.http_port if side.protocol == "http" else self.port, self.process.pid)

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), TIMEOUT_SECONDS)

    def ask(self, *words: object) -> str:
        """Sends a command, and returns its string or integer reply."""
        with self.connect() as connection, connection.makefile("rb") as replies:
            connection.sendall(encode(*words))
            line = replies.readline().decode().rstrip()
            if line.startswith(("+", ":")):
                return line[1:]
            if re.fullmatch(r"\$\d+", line):
                return replies.read(int(line[1:])).decode()
        sys.exit(f"error: unexpected reply of {self.program.name} to {words[0]}: {line!r}")

    def send(self, pipelines: list[bytes], interval: float = 0) -> None:
        """Sends pipelines of SETs on four connections, one every `interval` seconds or as fast as the server replies."""
        with contextlib.ExitStack() as stack:
            connections = [stack.enter_context(self.connect()) for _ in range(4)]
            readers = [stack.enter_context(connection.makefile("rb")) for connection in connections]
            expected_replies = [b""] * len(connections)

            def receive(index: int) -> None:
                expect("replies to SET", readers[index].read(len(expected_replies[index])), expected_replies[index])

            start = time.monotonic()
            for number, pipeline in enumerate(pipelines):
                if (delay := start + number * interval - time.monotonic()) > 0:
                    time.sleep(delay)
                index = number % len(connections)
                receive(index)
                connections[index].sendall(pipeline)
                expected_replies[index] = b"+OK\r\n" * pipeline.count(b"*")

            for index in range(len(connections)):
                receive(index)

    def fill(self, keys: range) -> None:
        """Sets the keys, and waits for any snapshot or log rewrite that the writes start."""
        with self.committing(len(keys)):
            self.send(set_pipelines(keys))
        self.wait_for_background_work()

    def has_background_work(self) -> bool:
        """Returns whether a snapshot or a rewrite of the append-only file is in progress or about to start."""
        return bool(re.search("(rdb_bgsave_in_progress|aof_rewrite_(in_progress|scheduled)):1", self.ask("INFO", "persistence")))

    def wait_for_background_work(self) -> None:
        # Servers decide every 100 ms whether to start such work, so they must be idle for longer than that.
        last_busy = time.monotonic()
        while time.monotonic() - last_busy < 0.15:
            time.sleep(0.02)
            if self.has_background_work():
                last_busy = time.monotonic()

    def has_reached(self, revision_name: str) -> bool:
        """Returns whether a revision in kvd's durability statistics is the current revision."""
        stats = json.loads(http_request(self.http_port, "GET", "/v1/stats")[1])
        return bool(stats["durability"][revision_name] == stats["revision"])

    def is_durable(self) -> bool:
        """Returns whether all writes would survive the end of the process."""
        if self.program.name == "kvd":
            return self.has_reached("revision_durable")
        return "aof_buffer_length:0\r\n" in self.ask("INFO", "persistence")

    def take_snapshot(self) -> None:
        """Returns when the snapshot is complete. Valkey and Redis rewrite the append-only file, from which they restart."""
        if self.program.name == "kvd":
            http_request(self.http_port, "POST", "/v1/admin/snapshot")
            wait_until("the snapshot", lambda: self.has_reached("snapshot_revision"))
        else:
            self.ask("BGREWRITEAOF")
            wait_until("the rewrite", lambda: not self.has_background_work())
            expect("BGREWRITEAOF", re.findall(r"aof_last_bgrewrite_status:(\w+)", self.ask("INFO", "persistence")), ["ok"])

    def snapshot_bytes(self) -> int:
        pattern = "*.snapshot" if self.program.name == "kvd" else "appendonlydir/*.base.rdb"
        return max(path.stat().st_size for path in self.directory.glob(pattern))

    def restart(self, keys: int) -> float:
        """Kills the server with SIGKILL and starts it again. Returns the seconds from the start to the first response."""
        wait_until("the writes to be durable", self.is_durable)
        self.process.kill()
        self.process.wait()

        start = time.monotonic()
        self.start()
        expect("keys after the restart", self.ask("DBSIZE"), str(keys))
        return time.monotonic() - start


def set_pipelines(keys: range, *options: object) -> list[bytes]:
    """Encodes a SET with `options` for each key, in pipelines of PIPELINE_DEPTH commands."""
    template = encode("SET", KEY % 0, VALUE % 0, *options).decode().replace(KEY % 0, KEY).replace(VALUE % 0, VALUE)
    groups = (keys[first : first + PIPELINE_DEPTH] for first in range(0, len(keys), PIPELINE_DEPTH))
    return ["".join(template % (key, key) for key in group).encode() for group in groups]


def http_request(port: int, method: str, path: str) -> tuple[list[str], bytes]:
    """Returns the sorted header names and the body of the response. Exits unless the status is 2xx."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        body = response.read()
    if not 200 <= response.status < 300:
        sys.exit(f"error: {method} {path} returned {response.status}: {body!r}")
    return sorted(name.lower() for name in response.headers), body


def read_line(process: "subprocess.Popen[str]") -> str:
    assert process.stdout
    return process.stdout.readline() or sys.exit(f"error: {process.args!r} exited with status {process.wait()}")


@contextlib.contextmanager
def pinned(cores: list[int]) -> Iterator[None]:
    """Pins this process, and the processes that it starts in the meantime."""
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, CORES)


def rotations(rounds: int, sides: Sequence[T]) -> Iterator[T]:
    """Yields each side once per round. The order rotates, so that no side is always first."""
    for number in range(rounds):
        first = number % len(sides)
        yield from sides[first:]
        yield from sides[:first]


@dataclass
class Run:
    """The state of one running benchmark. Closing `stack` stops the servers that last for all of its rounds."""

    options: argparse.Namespace
    programs: dict[str, Program]
    stack: contextlib.ExitStack
    metrics: list[Metric] = field(default_factory=list)

    def record(self, name: str, side: str, value: float) -> None:
        """Records one round's value of a metric."""
        print(f"{name}: {side}: {value:.3f}", file=sys.stderr)
        if values := aims_report.values(self.metrics, name, side):
            values.append(value)
        else:
            self.metrics.append(Metric(name=name, side=side, values=[value]))

    def record_latency(self, period: str, side: Side, results: LoadResults) -> None:
        for name, key in (("p50", "p50_us"), ("p99.9", "p99_9_us"), ("Maximum", "longest_us")):
            self.record(f"{name} latency {period}, us", side.name, results[key])

    def installed(self, sides: list[Side]) -> list[Side]:
        return [side for side in sides if side.program in self.programs]

    def start(self, stack: contextlib.ExitStack, side: Side, cores: list[int], *, syncs_always: bool = False) -> Store:
        program = self.programs[side.program]
        return Store(stack, program, program.path.parent, syncs_always=syncs_always, cores=cores, parent=self.options.dir)

    def filled_stores(self, sides: list[Side], keys: int) -> list[tuple[Side, Store]]:
        """Starts a store for each side on the server core, and sets its keys."""
        stores = []
        for side in self.installed(sides):
            store = self.start(self.stack, side, SERVER_CORES)
            store.fill(range(keys))
            stores.append((side, store))
        return stores

    def new_stores(self, sides: list[Side], cores: list[int]) -> Iterator[tuple[Side, Store]]:
        """Yields an empty store for each side in each of at most SLOW_ROUNDS_MAX rounds. Only one store runs at a time."""
        for side in rotations(min(self.options.rounds, SLOW_ROUNDS_MAX), self.installed(sides)):
            with self.stack.enter_context(contextlib.ExitStack()) as stack:
                yield side, self.start(stack, side, cores)

    def start_baseline(self, name: str, *arguments: str) -> Endpoint:
        """Starts an HTTP server that supports only GET, and generates its keys itself."""
        command = [str(self.programs[name].path), *arguments, f"--keys={self.options.keys}", "--value-bytes=64"]
        with pinned(SERVER_CORES):
            process = self.stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.stack.callback(process.kill)

        address = json.loads(read_line(process))["listen"][0]
        return Endpoint(Side(name, name, "http"), int(address.rpartition(":")[2]), process.pid)

    def load_command(self, endpoint: Endpoint, **options: object) -> list[str]:
        options = {"protocol": endpoint.side.protocol, **options}
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        return [str(self.options.kvd_bench), "load", f"127.0.0.1:{endpoint.port}", *flags]

    def load(self, endpoint: Endpoint, **options: object) -> LoadResults:
        """Runs `kvd-bench load`, with a flag for each option. By default, 50 connections send GETs without pipelining."""
        results: LoadResults = json.loads(output(*self.load_command(endpoint, pid=endpoint.pid, **options)))
        return results

    @contextlib.contextmanager
    def background_gets(self, endpoint: Endpoint, keys: int) -> Iterator[Callable[[], LoadResults]]:
        """Sends GETs at a rate far below any server's capacity, so that high latency indicates a pause.

        Yields a function that returns the results since its previous call, or since the GETs began.
        """
        command = [*self.load_command(endpoint, keys=keys, connections=16, rate=5_000), "--interactive"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

            def end_period() -> LoadResults:
                print(file=process.stdin, flush=True)
                results: LoadResults = json.loads(read_line(process))
                return results

            expect("the load generator", read_line(process), "ready\n")
            yield end_period
            # Let the load generator print its last period and exit.
            process.communicate()


def record_gets(run: Run, endpoints: list[Endpoint], metric: str, seconds: float, **options: int) -> None:
    """Records the server CPU time per key of a read-only workload."""
    for endpoint in rotations(run.options.rounds, endpoints):
        with pinned(CLIENT_CORES), suspended(other.pid for other in endpoints if other != endpoint):
            results = run.load(endpoint, keys=run.options.keys, seconds=seconds, **options)
        run.record(metric, endpoint.side.name, results["server"]["cpu_us_per_request"] / options.get("batch", 1))


def http_gets(run: Run) -> None:
    [(side, store)] = run.filled_stores([Side("kvd", "kvd", "http")], run.options.keys)
    baselines = [run.start_baseline("epoll loop", "floor")]
    if "fasthttp" in run.programs:
        baselines.append(run.start_baseline("fasthttp"))

    # Shorter responses are cheaper, so a fair comparison requires the same headers from every server.
    path = f"/v1/keys/{KEY % 1}"
    kvd_headers, _ = http_request(store.http_port, "GET", path)
    for baseline in baselines:
        expect(f"the headers of {baseline.side.name}", http_request(baseline.port, "GET", path)[0], kvd_headers)

    endpoints = [store.endpoint(side), *baselines]
    record_gets(run, endpoints, HTTP_GET_CPU, run.options.seconds)
    record_gets(run, endpoints, "GET, 16 pipelined: server CPU per request, us", run.options.seconds / 2, depth=16)


def batches(run: Run) -> None:
    batch = 100
    keys = run.options.keys
    stores = run.filled_stores([Side("kvd, JSON", "kvd", "http"), KVD_RESP, VALKEY, REDIS], keys)

    endpoints = [store.endpoint(side) for side, store in stores]
    record_gets(run, endpoints, "Get of 100 keys: server CPU per key, us", run.options.seconds / 2, batch=batch)

    # Overwrite the data four times. With a million keys, each server then takes at least one snapshot or rewrites its log,
    # so the median cannot omit that cost.
    requests = 4 * keys // batch
    for side, store in rotations(run.options.rounds, stores):
        with store.alone(other for _, other in stores), store.committing(requests):
            cpu_before = store.cpu_seconds()
            with pinned(CLIENT_CORES):
                results = run.load(store.endpoint(side), keys=keys, batch=batch, set_percent=100, requests=requests)
            store.wait_for_background_work()
            cpu_seconds = store.cpu_seconds() - cpu_before
        run.record(MSET_CPU, side.name, cpu_seconds * 1e6 / (results["requests"] * batch))


def post_all(store: Store, path: str, bodies: list[bytes]) -> list[bytes]:
    """Sends pipelined POST requests on one connection, and returns the bodies of the responses."""
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n".encode()
    # The requests of one group fit in the socket's buffer, so sending them never waits for the server.
    group_size = 8
    responses = []
    with socket.create_connection(("127.0.0.1", store.http_port), TIMEOUT_SECONDS) as connection:
        reader = connection.makefile("rb")
        for first in range(0, len(bodies), group_size):
            group = bodies[first : first + group_size]
            connection.sendall(b"".join(head % len(body) + body for body in group))
            for _ in group:
                expect(f"the status of {path}", reader.readline(), b"HTTP/1.1 200 OK\r\n")
                responses.append(reader.read(int(http.client.parse_headers(reader)["Content-Length"])))
    return responses


def redis_route(run: Run) -> None:
    batch = 100
    [(_, store)] = run.filled_stores([KVD_HTTP], run.options.keys)
    requests = max(1, int(5_000 * run.options.seconds))
    indexes = [random.choices(range(run.options.keys), k=batch) for _ in range(requests)]

    sides = [
        ("kvd, /v1/redis/pipeline", [json.dumps([["get", KEY % index] for index in row]).encode() for row in indexes]),
        ("/v1/mget", [json.dumps({"keys": [KEY % index for index in row]}).encode() for row in indexes]),
    ]
    for side, bodies in rotations(run.options.rounds, sides):
        cpu_before = store.cpu_seconds()
        with pinned(CLIENT_CORES):
            responses = post_all(store, side.removeprefix("kvd, "), bodies)
        run.record(REDIS_ROUTE_CPU, side, (store.cpu_seconds() - cpu_before) * 1e6 / (requests * batch))

        for response, row in zip(responses, indexes, strict=True):
            expect(f"the values of {side}", re.findall(rb'"(\d{10})v+"', response), [b"%010d" % index for index in row])


def durable(run: Run) -> None:
    # With this few keys, memory access does not affect the results.
    keys = 100_000
    for side in rotations(run.options.rounds, run.installed([KVD_RESP, KVD_HTTP, VALKEY, REDIS])):
        with contextlib.ExitStack() as stack:
            store = run.start(stack, side, CORES, syncs_always=True)
            endpoint = store.endpoint(side)
            results = run.load(endpoint, keys=keys, connections=64, set_percent=100, seconds=1.5 * run.options.seconds)
            if side.program == "kvd":
                check_commits(store.revision(), results["requests"])

        run.record(DURABLE_RATE, side.name, results["requests_per_second"])
        run.record("Server CPU per write, us", side.name, results["server"]["cpu_us_per_request"])
        run.record("p50 latency, us", side.name, results["p50_us"])
        run.record("p99.9 latency, us", side.name, results["p99_9_us"])


def record_engine(run: Run, *arguments: object) -> None:
    """Runs a benchmark of `kvd-bench` that prints one line of JSON for each measurement."""
    options = run.options
    text = output(options.kvd_bench, *arguments, "--keys", options.keys, "--rounds", options.rounds, "--seconds", options.seconds)
    for line in text.splitlines():
        run.record(**json.loads(line))


def maps(run: Run) -> None:
    record_engine(run, "maps")


def journal(run: Run) -> None:
    record_engine(run, "journal", "--dir", run.options.dir)


def raise_file_limit(files: int) -> None:
    """Raises the limit on open files. Processes that start later inherit it."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard_limit < files:
        sys.exit(f"error: the system allows {hard_limit} open files, not {files}: raise `ulimit -n` or give a smaller --idle")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft_limit, files), hard_limit))


def idle_connections(run: Run) -> None:
    keys = 1_000
    count = run.options.idle
    raise_file_limit(count + 200)

    for side, store in run.new_stores([KVD_RESP, KVD_HTTP, VALKEY, REDIS], SERVER_CORES):
        store.fill(range(keys))
        # The load generator reads the server's memory before it disconnects. The first load warms the server up.
        before = run.load(store.endpoint(side), keys=keys, connections=1, requests=100)
        after = run.load(store.endpoint(side), keys=keys, connections=count, requests=count)
        added_bytes = max(after["server"]["resident_bytes"] - before["server"]["resident_bytes"], 0)
        run.record("Resident memory per connection, B", side.name, added_bytes / count)


def snapshot(run: Run) -> None:
    keys = run.options.keys
    for side, store in run.new_stores(STORES, CORES):
        store.fill(range(keys))
        run.record("Restart after the load, s", side.name, store.restart(keys))
        # Write one key, because kvd skips a snapshot if nothing has changed.
        store.fill(range(1))

        with run.background_gets(store.endpoint(side), keys) as end_period:
            time.sleep(run.options.seconds / 2)
            run.record_latency("before the snapshot", side, end_period())
            start = time.monotonic()
            store.take_snapshot()
            seconds = time.monotonic() - start
            run.record_latency("during the snapshot", side, end_period())

        run.record("Duration of the snapshot, s", side.name, seconds)
        run.record("Size of the snapshot, MiB", side.name, store.snapshot_bytes() / 2**20)
        run.record("Restart after the snapshot, s", side.name, store.restart(keys))


def expiry(run: Run) -> None:
    half = run.options.keys // 2
    # The servers are not pinned, so background expiry can use another core, as it would in production.
    for side, store in run.new_stores(STORES, CORES):
        # Allow three times as long for the expiring keys as for the permanent ones, plus two seconds for a log rewrite.
        start = time.monotonic()
        store.fill(range(half))
        expires_at = time.time() + 3 * (time.monotonic() - start) + 2
        with store.committing(half):
            store.send(set_pipelines(range(half, 2 * half), "PXAT", int(expires_at * 1e3)))
        store.wait_for_background_work()

        with run.background_gets(store.endpoint(side), half) as end_period:
            seconds_left = expires_at - time.time()
            if seconds_left <= 0:
                sys.exit(f"error: the keys expired before {side.name} had loaded them: is the machine busy?")
            time.sleep(seconds_left)
            run.record_latency("before the keys expire", side, end_period())
            seconds = seconds_until_size(store, half)
            run.record_latency("while the keys expire", side, end_period())

        run.record("Time until the keys are removed, s", side.name, seconds)


def seconds_until_size(store: Store, keys: int) -> float:
    start = time.monotonic()
    wait_until("the keys to expire", lambda: store.ask("DBSIZE") == str(keys))
    return time.monotonic() - start


def growth(run: Run) -> None:
    # All servers can sustain this rate on one core, with a journal and while serving GETs.
    sets_per_second = 200_000
    read_keys = min(1_000, run.options.keys // 2)
    inserts = set_pipelines(range(read_keys, run.options.keys))

    for side, store in run.new_stores(STORES, SERVER_CORES):
        store.fill(range(read_keys))
        with (
            store.committing(run.options.keys - read_keys),
            pinned(CLIENT_CORES),
            run.background_gets(store.endpoint(side), read_keys) as end_period,
        ):
            store.send(inserts, interval=PIPELINE_DEPTH / sets_per_second)
            run.record_latency("while the store grows", side, end_period())


def run_time_ms(command: list[str]) -> float:
    """Times a command with posix_spawn, because the overhead of `subprocess` is significant in a run of 2 ms."""
    environment = dict(os.environ)
    discard_output = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]

    start = time.perf_counter()
    _, status = os.waitpid(os.posix_spawn(command[0], command, environment, file_actions=discard_output), 0)
    seconds = time.perf_counter() - start

    expect(f"the exit status of {command[0]}", os.waitstatus_to_exitcode(status), 0)
    return seconds * 1e3


def command_line(run: Run) -> None:
    stores = run.filled_stores(STORES, 2)
    for side, store in rotations(run.options.rounds, stores):
        if side == KVD:
            client = [str(store.tools / "kvcli"), "--url", f"http://127.0.0.1:{store.http_port}"]
        else:
            client = [str(store.tools / f"{side.name.lower()}-cli"), "-p", str(store.port)]
        command = [*client, "get", KEY % 1]
        expect(f"the output of {client[0]}", output(*command), VALUE % 1)

        with pinned(CLIENT_CORES), store.alone(other for _, other in stores):
            run.record("Run time, ms", side.name, statistics.median(run_time_ms(command) for _ in range(50)))


BENCHMARKS: dict[str, Callable[[Run], None]] = {
    "http": http_gets,
    "batches": batches,
    "redis-route": redis_route,
    "durable": durable,
    "maps": maps,
    "journal": journal,
    "connections": idle_connections,
    "snapshot": snapshot,
    "expiry": expiry,
    "growth": growth,
    "process": command_line,
}


def optional_output(*command: object) -> str:
    """Returns the output of a command, or an empty string if the command fails or is not installed."""
    try:
        return output(*command)
    except (FileNotFoundError, subprocess.CalledProcessError):
        return ""


def build_fasthttp(parent: Path) -> Program | None:
    """Builds bench/fasthttp offline from Debian's source package. A clean build takes a minute, so its cache is kept."""
    version = optional_output("dpkg-query", "--show", "--showformat=${Version}", FASTHTTP_PACKAGE)
    if not version:
        print(f"note: skipping fasthttp; to include it, run `apt-get install golang-go {FASTHTTP_PACKAGE}`", file=sys.stderr)
        return None

    directory = (parent / "bench-fasthttp").resolve()
    environment = ["GO111MODULE=off", "GOPATH=/usr/share/gocode", "GOFLAGS=", f"GOCACHE={directory / 'go-cache'}"]
    output("env", *environment, "go", "build", "-trimpath", "-o", directory / "fasthttp", REPOSITORY / "bench/fasthttp/main.go")
    return Program("fasthttp", f"{version} with {output('go', 'env', 'GOVERSION')}", directory / "fasthttp")


def find_programs(options: argparse.Namespace) -> dict[str, Program]:
    """Finds the programs that the selected benchmarks need."""
    with_servers = set(options.only) - {"maps", "journal"}
    programs = []
    if with_servers:
        kvd = (options.bin_dir / "kvd").resolve()
        programs.append(Program("kvd", output(kvd, "--version").removeprefix("kvd "), kvd))
    if "http" in with_servers:
        programs.append(Program("epoll loop", output(options.kvd_bench, "--version").split()[-1], options.kvd_bench))

    if not options.without_peers:
        if with_servers - {"http", "redis-route"}:
            directories = [*options.peers.glob("*/bin"), *map(Path, os.get_exec_path())]
            programs += [newest("Valkey", directories), newest("Redis", directories)]
        if "http" in with_servers and (fasthttp := build_fasthttp(options.dir)):
            programs.append(fasthttp)

    for program in programs:
        print(f"using {program.name} {program.version} ({program.path})", file=sys.stderr)
    return {program.name: program for program in programs}


def describe_machine() -> dict[str, Any]:
    load_average = round(os.getloadavg()[0], 2)
    if load_average > 0.5:
        print(f"warning: the machine is busy (load average {load_average}); results will be noisy", file=sys.stderr)

    # New results do not make the commit dirty, because one benchmark writes them before the next one starts.
    git = ["git", "-C", REPOSITORY]
    commit = optional_output(*git, "rev-parse", "--short", "HEAD") or "unknown"
    if optional_output(*git, "status", "--porcelain", "--untracked-files=no", "--", ".", ":(exclude)docs/bench"):
        commit += "-dirty"

    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    huge_pages = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    return {
        "cpu": cpu[1] if cpu else "unknown",
        "cores": os.cpu_count(),
        "memory_bytes": os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
        "kernel": os.uname().release,
        "huge_pages": huge_pages.read_text().strip() if huge_pages.exists() else "unknown",
        "load_average_before": load_average,
        "commit": commit,
    }


def recorded_command() -> str:
    """Returns the command line, without the paths that are specific to this machine."""
    paths = argparse.ArgumentParser(add_help=False)
    for flag in ("--bin-dir", "--kvd-bench", "--peers", "--dir", "--output-dir"):
        paths.add_argument(flag)
    return " ".join(["bench/aims.py", *paths.parse_known_args()[1]])


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, epilog=INSTALL, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", nargs="+", choices=BENCHMARKS, default=BENCHMARKS, help="the benchmarks to run; the others keep their results")
    add("--bin-dir", type=Path, default="target/release", help="the directory of kvd and kvcli")
    add("--kvd-bench", type=Path, default="target/release/kvd-bench", help="the load generator")
    add("--peers", type=Path, default="target/peers", help="a directory whose */bin is searched, like PATH")
    add("--without-peers", action="store_true", help="skip third-party servers")
    add("--dir", type=Path, help="a directory on a real disk for temporary data; by default, the parent of --bin-dir")
    add("--output-dir", type=Path, help="the directory of aims.json and tables.md; by default, docs/bench")
    add("--keys", type=int, default=1_000_000, help="the number of keys, at least 100")
    add("--rounds", type=int, default=5, help="connections, snapshot, expiry and growth run at most three")
    add("--seconds", type=float, default=1.0, help="a timed measurement takes from 0.5 to 1.5 times this duration")
    add("--idle", type=int, default=5_000, help="the number of idle connections; Valkey and Redis accept at most 10,000")
    add("--quick", action="store_true", help="run a smoke test, whose results go to a temporary directory by default")
    add("--report-only", action="store_true", help="regenerate tables.md from aims.json without measuring")
    options = parser.parse_args()

    if options.keys < 100 or min(options.rounds, options.seconds, options.idle) <= 0:
        parser.error("--keys must be at least 100, and --rounds, --seconds and --idle must be greater than 0")
    if options.quick:
        vars(options).update(keys=1_000, rounds=1, seconds=0.005, idle=100)
        options.output_dir = options.output_dir or Path(tempfile.gettempdir(), "kvd-bench-quick")
    options.output_dir = options.output_dir or REPOSITORY / "docs/bench"
    options.dir = options.dir or options.bin_dir.parent
    options.kvd_bench = options.kvd_bench.resolve()
    return options


def measure(options: argparse.Namespace, raw_data: Path) -> None:
    """Runs the selected benchmarks. Saves after each one, so that an interrupted run keeps its results."""
    if len(CORES) < 2:
        sys.exit("error: the benchmark needs two cores, one for the server and one for the load")
    machine = describe_machine()
    programs = find_programs(options)
    versions = {name: program.version for name, program in sorted(programs.items())}
    command = recorded_command()

    results = aims_report.read(raw_data)
    for name in options.only:
        start = time.monotonic()
        with contextlib.ExitStack() as stack:
            run = Run(options, programs, stack)
            BENCHMARKS[name](run)
        print(f"the {name} benchmark took {time.monotonic() - start:.0f} s", file=sys.stderr)

        results[name] = Results(machine=machine, command=command, servers=versions, keys=options.keys, metrics=run.metrics)
        aims_report.save(raw_data, results)


def main() -> None:
    options = parse_options()
    raw_data = options.output_dir / "aims.json"
    if not options.report_only:
        measure(options, raw_data)
    elif not raw_data.exists():
        sys.exit(f"error: {raw_data} does not exist: run a benchmark first")

    report = options.output_dir / "tables.md"
    results = aims_report.read(raw_data)
    aims_report.write(report, results)
    print(aims_report.targets_table(results), end="")
    print(f"report: {report}", file=sys.stderr)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
