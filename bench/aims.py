"""Runs the same workloads against kvd and its alternatives, checks the results against targets, and updates the report.

A side is a program under test together with the protocol that reaches it. Each round measures every side once. The load comes
from `kvd-bench load` or wrk. The benchmarks `maps` and `journal` need no server, and run in `kvd-bench`. The report,
docs/bench/tables.md, describes each benchmark. Benchmarks that are not selected keep their results.

The benchmarks `connections`, `snapshot`, `expiry` and `growth` run at most three rounds.
"""

import argparse
import contextlib
import http.client
import json
import math
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aims_report
import driver
from aims_report import DURABLE_RATE, HTTP_GET_CPU, MSET_CPU, REDIS_ROUTE_CPU, Metric, Results
from driver import CORES, Program, expect_equal, pinned, turns
from workloads import rest_requests
from workloads.http_pipeline import HttpPipeline, encode_http
from workloads.rest_requests import RestRequest
from workloads.store import POLL_INTERVAL_S, START_INTERVAL_S, Store, check_commits

from harness import commands
from harness.checks import TIMEOUT_S, Failure, wait_until
from harness.commands import ENVIRONMENT, ROOT, output
from harness.process import Lab, Process, temporary_lab
from harness.programs import program
from harness.resp import Argument, encode
from harness.usage import cpu_seconds, suspended

# The results that `kvd-bench load` prints.
LoadResults = dict[str, Any]

SERVER_CORES, CLIENT_CORES = CORES[:1], CORES[1:2]
# The limit on the rounds of the benchmarks that load a new server for each measurement.
SLOW_ROUNDS_MAX = 3
# The Debian package with the source code of fasthttp.
FASTHTTP_PACKAGE = "golang-github-valyala-fasthttp-dev"

# The 16-byte keys and 64-byte values that `kvd-bench load` expects. Both contain the key's index.
KEY, VALUE = "key:%012d", "%010d" + "v" * 54
# The number of SETs in each pipeline that fills a store.
PIPELINE_DEPTH = 64
# Matches any reply that is not a simple string, such as OK.
NOT_OK = re.compile(rb"\n([^+].*)\r")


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


class SideStore(Store):
    """kvd, Valkey or Redis. Keys are set straight through sockets, because starting a client program would disturb latencies."""

    def endpoint(self, side: Side) -> Endpoint:
        return Endpoint(side, self.http_port if side.protocol == "http" else self.resp_port, self.pid)

    def send(self, pipelines: list[bytes], interval: float = 0) -> None:
        """Sends pipelines of SETs on four connections, one every `interval` seconds or as fast as the server replies."""
        with contextlib.ExitStack() as stack:
            connections = [stack.enter_context(self.connect()) for _ in range(4)]
            outstanding = dict.fromkeys(connections, 0)

            start = time.monotonic()
            for number, pipeline in enumerate(pipelines):
                if (delay := start + number * interval - time.monotonic()) > 0:
                    time.sleep(delay)
                connection = connections[number % len(connections)]
                connection.skip(outstanding[connection], NOT_OK)
                connection.send_encoded(pipeline)
                outstanding[connection] = pipeline.count(b"*")

            for connection, replies in outstanding.items():
                connection.skip(replies, NOT_OK)

    def fill(self, keys: range) -> None:
        """Sets the keys, and waits for any snapshot or log rewrite that the writes start."""
        with self.committing(len(keys)):
            self.send(set_pipelines(keys))
        self.wait_for_background_work()

    def wait_for_background_work(self) -> None:
        # Servers decide every 100 ms whether to start such work, so they must be idle for longer than that.
        last_busy = time.monotonic()
        while time.monotonic() - last_busy < 0.15:
            time.sleep(0.02)
            if self.has_background_work():
                last_busy = time.monotonic()

    def has_reached(self, revision_name: str) -> bool:
        """Returns whether a revision in kvd's durability statistics is the current revision."""
        stats = self.get_json("/v1/stats")
        return bool(stats["durability"][revision_name] == stats["revision"])

    def is_durable(self) -> bool:
        """Returns whether all writes would survive the end of the process."""
        if not self.peer:
            return self.has_reached("revision_durable")
        return self.info("persistence")["aof_buffer_length"] == 0

    def take_snapshot(self) -> None:
        """Returns when the snapshot is complete. Valkey and Redis rewrite the append-only file, from which they restart."""
        if not self.peer:
            self.request("POST", "/v1/admin/snapshot")
            wait_until("the snapshot", lambda: self.has_reached("snapshot_revision"), interval_s=POLL_INTERVAL_S)
        else:
            self.call("BGREWRITEAOF")
            wait_until("the rewrite", lambda: not self.has_background_work(), interval_s=POLL_INTERVAL_S)
            statuses = re.findall(rb"aof_last_bgrewrite_status:(\w+)", self.call("INFO", "persistence"))
            expect_equal("BGREWRITEAOF", statuses, [b"ok"])

    def snapshot_bytes(self) -> int:
        pattern = "appendonlydir/*.base.rdb" if self.peer else "*.snapshot"
        return max(path.stat().st_size for path in self.data_dir.glob(pattern))

    def restart(self, keys: int) -> float:
        """Kills the server with SIGKILL and starts it again. Returns the seconds from the start to the first response."""
        wait_until("the writes to be durable", self.is_durable, interval_s=POLL_INTERVAL_S)
        self.kill()

        start = time.monotonic()
        self.start_and_wait(START_INTERVAL_S)
        expect_equal("keys after the restart", self.call("DBSIZE"), keys)
        return time.monotonic() - start


def set_pipelines(keys: range, *options: Argument) -> list[bytes]:
    """Encodes a SET with `options` for each key, in pipelines of PIPELINE_DEPTH commands."""
    template = encode("SET", KEY % 0, VALUE % 0, *options).decode().replace(KEY % 0, KEY).replace(VALUE % 0, VALUE)
    groups = (keys[first : first + PIPELINE_DEPTH] for first in range(0, len(keys), PIPELINE_DEPTH))
    return ["".join(template % (key, key) for key in group).encode() for group in groups]


def header_names(endpoint: Endpoint, path: str) -> list[str]:
    """Returns the sorted header names of the response to a GET, which must succeed."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", endpoint.port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        response.read()
    expect_equal(f"the status of {endpoint.side.name}", response.status, 200)
    return sorted(name.lower() for name in response.headers)


def read_line(process: "subprocess.Popen[str]") -> str:
    assert process.stdout
    if line := process.stdout.readline():
        return line
    raise Failure(f"{process.args!r} exited with status {process.wait()}")


def start_http_server(lab: Lab, build: Program, keys: int, *arguments: str) -> tuple[Process, int]:
    """Starts an HTTP server that supports only GET, and generates its keys itself. Returns the server and its port."""
    process = Process(lab, "baseline", [build.path, *arguments, f"--keys={keys}", "--value-bytes=64"], cpus=SERVER_CORES)
    process.start()

    def has_printed_address() -> bool:
        process.expect_running()
        return process.log.read_text().endswith("\n")

    wait_until(f"the address of {build.name}", has_printed_address)
    address = json.loads(process.log.read_text())["listen"][0]
    return process, int(address.rpartition(":")[2])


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

    def new_lab(self, stack: contextlib.ExitStack) -> Lab:
        return stack.enter_context(temporary_lab(self.options.bin_dir, self.options.dir))

    def start(self, stack: contextlib.ExitStack, side: Side, cores: list[int], *, syncs_always: bool = False) -> SideStore:
        return SideStore(self.new_lab(stack), self.programs[side.program], cores=cores, syncs_always=syncs_always)

    def filled_stores(self, sides: list[Side], keys: int) -> list[tuple[Side, SideStore]]:
        """Starts a store for each side on the server core, and sets its keys."""
        stores = []
        for side in sides:
            store = self.start(self.stack, side, SERVER_CORES)
            store.fill(range(keys))
            stores.append((side, store))
        return stores

    def new_stores(self, sides: list[Side], cores: list[int]) -> Iterator[tuple[Side, SideStore]]:
        """Yields an empty store for each side in each of at most SLOW_ROUNDS_MAX rounds. Only one store runs at a time."""
        for side in turns(min(self.options.rounds, SLOW_ROUNDS_MAX), sides):
            with self.stack.enter_context(contextlib.ExitStack()) as stack:
                yield side, self.start(stack, side, cores)

    def start_baseline(self, name: str, *arguments: str, keys: int | None = None) -> Endpoint:
        process, port = start_http_server(self.new_lab(self.stack), self.programs[name], keys or self.options.keys, *arguments)
        return Endpoint(Side(name, name, "http"), port, process.pid)

    def load_command(self, endpoint: Endpoint, **options: object) -> list[str]:
        options = {"protocol": endpoint.side.protocol, **options}
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        return [str(self.options.kvd_bench), "load", f"127.0.0.1:{endpoint.port}", *flags]

    def load(self, endpoint: Endpoint, **options: object) -> LoadResults:
        """Runs `kvd-bench load`, with a flag for each option. By default, 50 connections send GETs without pipelining."""
        results: LoadResults = json.loads(output(*self.load_command(endpoint, pid=endpoint.pid, **options), timeout_s=None))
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

            expect_equal("the load generator", read_line(process), "ready\n")
            yield end_period
            # Let the load generator print its last period and exit.
            process.communicate()


def record_gets(run: Run, endpoints: list[Endpoint], metric: str, seconds: float, **options: int) -> None:
    """Records the server CPU time per key of a read-only workload."""
    for endpoint in turns(run.options.rounds, endpoints):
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
    kvd_headers = header_names(store.endpoint(side), path)
    for baseline in baselines:
        expect_equal(f"the headers of {baseline.side.name}", header_names(baseline, path), kvd_headers)

    endpoints = [store.endpoint(side), *baselines]
    record_gets(run, endpoints, HTTP_GET_CPU, run.options.seconds)
    record_gets(run, endpoints, "GET, 16 pipelined: server CPU per request, us", run.options.seconds / 2, depth=16)


def replay(run: Run, endpoint: Endpoint, request: RestRequest, file: Path) -> tuple[int, float]:
    """Lets wrk send the requests in `file`. Returns their number, and the server's CPU time for each in microseconds."""
    options = ["--threads=1", f"--connections={rest_requests.CONNECTIONS}", f"--duration={math.ceil(run.options.seconds)}"]
    script = Path(__file__).with_name("replay.lua")

    cpu_before = cpu_seconds(endpoint.pid)
    with pinned(CLIENT_CORES):
        report = output(program("wrk"), *options, "--script", script, f"http://127.0.0.1:{endpoint.port}", "--", file)
    cpu = cpu_seconds(endpoint.pid) - cpu_before

    count, *errors = map(int, report.splitlines()[-1].split())
    expect_equal(f"the error statuses and socket errors of {request.name}", errors, [count if request.status >= 400 else 0, 0])
    return count, cpu * 1e6 / count


def small_requests(run: Run) -> None:
    store = run.start(run.stack, KVD_HTTP, SERVER_CORES)
    kvd = store.endpoint(Side("kvd", "kvd", "http"))
    baselines = [run.start_baseline("fasthttp", keys=rest_requests.KEYS)] if "fasthttp" in run.programs else []
    file = store.lab.directory / "requests"

    # wrk runs for whole seconds, so the smoke test has only one row.
    rows = [rest_requests.PUT] if run.options.quick else rest_requests.ROUTES + rest_requests.CLIENTS
    for row in rows:
        etag = rest_requests.prepare(store)
        with contextlib.ExitStack() as stack:
            connection = HttpPipeline(stack, store)
            connection.send([row.encode(etag)])
            connection.receive(row.status)

        for endpoint in turns(run.options.rounds, [kvd, *baselines]):
            request = row if endpoint == kvd else rest_requests.GET
            file.write_bytes(b"".join(request.encode(etag) + b"\0" for _ in range(4 * rest_requests.KEYS)))

            revision = store.revision()
            with suspended(other.pid for other in [kvd, *baselines] if other != endpoint):
                count, cpu_us = replay(run, endpoint, request, file)
            if request.writes:
                check_commits(store.revision() - revision, count)
            run.record(f"{row.title}, us", endpoint.side.name, cpu_us)


def batches(run: Run) -> None:
    batch = 100
    keys = run.options.keys
    stores = run.filled_stores([Side("kvd, JSON", "kvd", "http"), KVD_RESP, VALKEY, REDIS], keys)

    endpoints = [store.endpoint(side) for side, store in stores]
    record_gets(run, endpoints, "Get of 100 keys: server CPU per key, us", run.options.seconds / 2, batch=batch)

    # Overwrite the data four times. With a million keys, each server then takes at least one snapshot or rewrites its log,
    # so the median cannot omit that cost.
    requests = 4 * keys // batch
    for side, store in turns(run.options.rounds, stores):
        with store.alone(other for _, other in stores), store.committing(requests):
            cpu_before = store.cpu_seconds()
            with pinned(CLIENT_CORES):
                results = run.load(store.endpoint(side), keys=keys, batch=batch, set_percent=100, requests=requests)
            store.wait_for_background_work()
            cpu_seconds = store.cpu_seconds() - cpu_before
        run.record(MSET_CPU, side.name, cpu_seconds * 1e6 / (results["requests"] * batch))


def post_all(store: SideStore, path: str, bodies: list[str]) -> list[bytes]:
    """Sends pipelined POST requests on one connection, and returns the bodies of the responses."""
    # The requests of one group fit in the socket's buffer, so sending them never waits for the server.
    group_size = 8
    responses = []
    with contextlib.ExitStack() as stack:
        connection = HttpPipeline(stack, store)
        for first in range(0, len(bodies), group_size):
            responses += connection.exchange([encode_http(f"POST {path}", body) for body in bodies[first : first + group_size]])
    return responses


def redis_route(run: Run) -> None:
    batch = 100
    [(_, store)] = run.filled_stores([KVD_HTTP], run.options.keys)
    requests = max(1, int(5_000 * run.options.seconds))
    indexes = [random.choices(range(run.options.keys), k=batch) for _ in range(requests)]

    sides = [
        ("kvd, /v1/redis/pipeline", [json.dumps([["get", KEY % index] for index in row]) for row in indexes]),
        ("/v1/mget", [json.dumps({"keys": [KEY % index for index in row]}) for row in indexes]),
    ]
    for side, bodies in turns(run.options.rounds, sides):
        cpu_before = store.cpu_seconds()
        with pinned(CLIENT_CORES):
            responses = post_all(store, side.removeprefix("kvd, "), bodies)
        run.record(REDIS_ROUTE_CPU, side, (store.cpu_seconds() - cpu_before) * 1e6 / (requests * batch))

        for response, row in zip(responses, indexes, strict=True):
            expect_equal(f"the values of {side}", re.findall(rb'"(\d{10})v+"', response), [b"%010d" % index for index in row])


def durable(run: Run) -> None:
    # With this few keys, memory access does not affect the results.
    keys = 100_000
    for side in turns(run.options.rounds, [KVD_RESP, KVD_HTTP, VALKEY, REDIS]):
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
    sizes = ["--keys", options.keys, "--rounds", options.rounds, "--seconds", options.seconds]
    text = output(options.kvd_bench, *arguments, *sizes, timeout_s=None)
    for line in text.splitlines():
        run.record(**json.loads(line))


def maps(run: Run) -> None:
    record_engine(run, "maps")


def journal(run: Run) -> None:
    record_engine(run, "journal", "--dir", run.options.dir)


def idle_connections(run: Run) -> None:
    keys = 1_000
    count = run.options.idle
    files_max = driver.raise_file_limit()
    if files_max < count + 200:
        raise Failure(f"the system allows {files_max} open files, not {count + 200}: raise `ulimit -n` or give a smaller --idle")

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
                raise Failure(f"the keys expired before {side.name} had loaded them: is the machine busy?")
            time.sleep(seconds_left)
            run.record_latency("before the keys expire", side, end_period())
            seconds = seconds_until_size(store, half)
            run.record_latency("while the keys expire", side, end_period())

        run.record("Time until the keys are removed, s", side.name, seconds)


def seconds_until_size(store: SideStore, keys: int) -> float:
    start = time.monotonic()
    wait_until("the keys to expire", lambda: store.call("DBSIZE") == keys, interval_s=POLL_INTERVAL_S)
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
    discard_output = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]

    start = time.perf_counter()
    _, status = os.waitpid(os.posix_spawn(command[0], command, ENVIRONMENT, file_actions=discard_output), 0)
    seconds = time.perf_counter() - start

    expect_equal(f"the exit status of {command[0]}", os.waitstatus_to_exitcode(status), 0)
    return seconds * 1e3


def command_line(run: Run) -> None:
    stores = run.filled_stores(STORES, 2)
    for side, store in turns(run.options.rounds, stores):
        if side == KVD:
            client = [str(store.lab.kvcli), "--url", store.url]
        else:
            client = [str(store.program.path.with_name(f"{side.name.lower()}-cli")), "-p", str(store.resp_port)]
        command = [*client, "get", KEY % 1]
        expect_equal(f"the output of {client[0]}", output(*command), VALUE % 1)

        with pinned(CLIENT_CORES), store.alone(other for _, other in stores):
            run.record("Run time, ms", side.name, statistics.median(run_time_ms(command) for _ in range(50)))


BENCHMARKS: dict[str, Callable[[Run], None]] = {
    "http": http_gets,
    "requests": small_requests,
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


def optional_output(name: str, *arguments: object) -> str:
    """Returns the output of a command, or an empty string if the command fails or is not installed."""
    if not shutil.which(name):
        return ""
    result = commands.run(name, *arguments)
    return result.stdout.strip() if result.returncode == 0 else ""


def build_fasthttp(parent: Path) -> Program | None:
    """Builds bench/fasthttp offline from Debian's source package. A clean build takes a minute, so its cache is kept."""
    version = optional_output("dpkg-query", "--show", "--showformat=${Version}", FASTHTTP_PACKAGE)
    if not version:
        print(f"note: skipping fasthttp; to include it, run `apt-get install golang-go {FASTHTTP_PACKAGE}`", file=sys.stderr)
        return None

    directory = (parent / "bench-fasthttp").resolve()
    environment = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOFLAGS": "", "GOCACHE": str(directory / "go-cache")}
    path = directory / "fasthttp"
    source = ROOT / "bench/fasthttp/main.go"
    output(program("go"), "build", "-trimpath", "-o", path, source, environment=environment, timeout_s=None)
    return Program("fasthttp", f"{version} with {output(program('go'), 'env', 'GOVERSION')}", path)


def find_programs(options: argparse.Namespace) -> dict[str, Program]:
    """Finds the programs that the selected benchmarks need."""
    with_servers = set(options.only) - {"maps", "journal"}
    programs = []
    if with_servers:
        programs.append(driver.find_kvd(options.bin_dir))
    if "http" in with_servers:
        programs.append(driver.identify("epoll loop", options.kvd_bench))

    if with_servers - {"http", "requests", "redis-route"}:
        programs += driver.find_peers(options.peers)
    if with_servers & {"http", "requests"} and (fasthttp := build_fasthttp(options.dir)):
        programs.append(fasthttp)

    for build in programs:
        print(f"using {build} ({build.path})", file=sys.stderr)
    return {build.name: build for build in programs}


def describe_machine() -> dict[str, Any]:
    load_average = round(os.getloadavg()[0], 2)
    if load_average > 0.5:
        print(f"warning: the machine is busy (load average {load_average}); results will be noisy", file=sys.stderr)

    # New results do not make the commit dirty, because one benchmark writes them before the next one starts.
    git = ("git", "-C", ROOT)
    commit = optional_output(*git, "rev-parse", "--short", "HEAD") or "unknown"
    if optional_output(*git, "status", "--porcelain", "--untracked-files=no", "--", ".", ":(exclude)docs/bench"):
        commit += "-dirty"

    huge_pages = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    return {
        "cpu": "".join(driver.processor()) or "unknown",
        "cores": os.cpu_count(),
        "memory_bytes": os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
        "kernel": os.uname().release,
        "huge_pages": huge_pages.read_text().strip() if huge_pages.exists() else "unknown",
        "load_average_before": load_average,
        "commit": commit,
    }


def recorded_command() -> str:
    """Returns the command that repeats this run, without the paths that are specific to this machine."""
    paths = argparse.ArgumentParser(add_help=False)
    for flag in ("--bin-dir", "--kvd-bench", "--peers", "--dir", "--output-dir"):
        paths.add_argument(flag)
    others = " ".join(paths.parse_known_args()[1])
    return f'make bench-aims ARGS="{others}"' if others else "make bench-aims"


def parse_options() -> argparse.Namespace:
    parser = driver.new_parser(__doc__, rounds=5, parts=BENCHMARKS, has_peers=True)
    driver.add_kvd_bench_option(parser)
    add = parser.add_argument
    add("--dir", type=Path, help="Set a directory on a real disk for temporary data (default: the parent of --bin-dir)")
    add("--output-dir", type=Path, help="Set the directory of aims.json and tables.md (default: docs/bench)")
    add("--keys", type=int, default=1_000_000, help="Set the number of keys, at least 100")
    add("--seconds", type=float, default=1.0, help="Scale the timed measurements, which take 0.5 to 1.5 times this duration")
    add("--idle", type=int, default=5_000, help="Set the number of idle connections; Valkey and Redis accept at most 10,000")
    add("--quick", action="store_true", help="Run a smoke test, whose results go to a temporary directory by default")
    add("--report-only", action="store_true", help="Regenerate tables.md from aims.json without measuring")
    options = parser.parse_args()

    if options.keys < 100 or min(options.seconds, options.idle) <= 0:
        parser.error("--keys must be at least 100, and --seconds and --idle must be greater than 0")
    if options.quick:
        vars(options).update(keys=1_000, rounds=1, seconds=0.005, idle=100)
        options.output_dir = options.output_dir or Path(tempfile.gettempdir(), "kvd-bench-quick")
    options.output_dir = options.output_dir or ROOT / "docs/bench"
    options.dir = options.dir or options.bin_dir.parent
    return options


def measure(options: argparse.Namespace, raw_data: Path) -> None:
    """Runs the selected benchmarks. Saves after each one, so that an interrupted run keeps its results."""
    driver.expect_two_cores()
    machine = describe_machine()
    programs = find_programs(options)
    versions = driver.versions(programs[name] for name in sorted(programs))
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
        raise Failure(f"{raw_data} does not exist: run a benchmark first")

    report = options.output_dir / "tables.md"
    results = aims_report.read(raw_data)
    aims_report.write(report, results)
    print(aims_report.targets_table(results), end="")
    print(f"report: {report}", file=sys.stderr)


if __name__ == "__main__":
    driver.run(main)
