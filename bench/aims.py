"""Compares REST requests, durable writes, memory, snapshots and the engine with their alternatives.

A side is a program together with the protocol that reaches it. docs/bench/tables.md describes each part. The parts that load a
new server for each measurement run at most three rounds.
"""

import argparse
import contextlib
import json
import math
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aims_report
import driver
from driver import CORES, Program, expect_equal, pinned, turns
from workloads import fasthttp, rest_requests
from workloads.http_pipeline import HttpPipeline
from workloads.rest_requests import RestRequest
from workloads.store import NUMBERED_KEY, NUMBERED_VALUE, POLL_INTERVAL_S, START_INTERVAL_S, Store, check_commits, encode_sets

from harness.checks import Failure, expect, wait_until
from harness.commands import TARGET_DIR, output
from harness.process import Lab, temporary_lab
from harness.programs import program
from harness.usage import cpu_seconds, resident_bytes, suspended

# The results that `kvd-bench load` prints.
LoadResults = dict[str, Any]

SERVER_CORES, CLIENT_CORES = CORES[:1], CORES[1:2]
SLOW_ROUNDS_MAX = 3
# Valkey and Redis accept at most 10,000 connections.
IDLE_CONNECTIONS = 5_000

# The number of SETs in each pipeline while a store grows.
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
    def endpoint(self, side: Side) -> Endpoint:
        return Endpoint(side, self.http_port if side.protocol == "http" else self.resp_port, self.pid)

    def send(self, pipelines: list[bytes], interval: float) -> None:
        """Sends pipelines of SETs on four connections, one every `interval` seconds. A client program would disturb latencies."""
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


def read_line(process: "subprocess.Popen[str]") -> str:
    assert process.stdout
    if line := process.stdout.readline():
        return line
    raise Failure(f"{process.args!r} exited with status {process.wait()}")


def find_program(name: str, options: argparse.Namespace) -> Program:
    return driver.find_kvd(options.bin_dir) if name == "kvd" else driver.find_peer(name, options.peers)


@dataclass
class Run:
    """The state of one running part. Closing `stack` stops the servers that last for all of its rounds."""

    options: argparse.Namespace
    stack: contextlib.ExitStack
    # The programs that have run, by name.
    programs: dict[str, Program] = field(default_factory=dict)
    # The results of each metric and side, by round.
    rows: dict[str, dict[str, list[float]]] = field(default_factory=dict)

    def record(self, name: str, side: str, value: float) -> None:
        """Records one round's value of a metric."""
        print(f"{name}: {side}: {value:.3f}", file=sys.stderr)
        self.rows.setdefault(name, {}).setdefault(side, []).append(round(value, 3))

    def record_latency(self, period: str, side: Side, results: LoadResults) -> None:
        for name, key in (("p50", "p50_us"), ("p99.9", "p99_9_us"), ("Maximum", "longest_us")):
            self.record(f"{name} latency {period}, us", side.name, results[key])

    def new_lab(self, stack: contextlib.ExitStack) -> Lab:
        return stack.enter_context(temporary_lab(self.options.bin_dir, self.options.work))

    def start(self, stack: contextlib.ExitStack, side: Side, cores: list[int], *, syncs_always: bool = False) -> SideStore:
        if side.program not in self.programs:
            self.programs[side.program] = find_program(side.program, self.options)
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
    file = store.lab.directory / "requests"

    run.programs["fasthttp"] = fasthttp.build()
    process, port = fasthttp.start(store.lab, run.programs["fasthttp"], rest_requests.KEYS)
    endpoints = [kvd, Endpoint(Side("fasthttp", "fasthttp", "http"), port, process.pid)]

    rest_requests.prepare(store)
    fasthttp.expect_same_headers(port, kvd.port, f"/v1/keys/{rest_requests.key_name(1)}")

    for row in rest_requests.ROUTES + rest_requests.CLIENTS:
        etag = rest_requests.prepare(store)
        with contextlib.ExitStack() as stack:
            connection = HttpPipeline(stack, store)
            connection.send([row.encode(etag)])
            connection.receive(row.status)

        for endpoint in turns(run.options.rounds, endpoints):
            request = row if endpoint == kvd else rest_requests.GET
            file.write_bytes(b"".join(request.encode(etag) + b"\0" for _ in range(4 * rest_requests.KEYS)))

            revision = store.revision()
            with suspended(other.pid for other in endpoints if other != endpoint):
                count, cpu_us = replay(run, endpoint, request, file)
            if request.writes:
                check_commits(store.revision() - revision, count)
            run.record(f"{row.title}, us", endpoint.side.name, cpu_us)


def batches(run: Run) -> None:
    batch = 100
    keys = run.options.keys
    stores = run.filled_stores([Side("kvd, JSON", "kvd", "http"), KVD_RESP, VALKEY, REDIS], keys)

    for side, store in turns(run.options.rounds, stores):
        with pinned(CLIENT_CORES), store.alone(other for _, other in stores):
            results = run.load(store.endpoint(side), keys=keys, batch=batch, seconds=run.options.seconds / 2)
        run.record(aims_report.MGET_CPU, side.name, results["server"]["cpu_us_per_request"] / batch)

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
        run.record(aims_report.MSET_CPU, side.name, cpu_seconds * 1e6 / (results["requests"] * batch))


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

        run.record("Writes/s", side.name, results["requests_per_second"])
        run.record(aims_report.DURABLE_CPU, side.name, results["server"]["cpu_us_per_request"])
        run.record("p50 latency, us", side.name, results["p50_us"])
        run.record("p99.9 latency, us", side.name, results["p99_9_us"])


def record_engine(run: Run, *arguments: object) -> None:
    """Runs a benchmark of `kvd-bench` that prints one line of JSON for each measurement."""
    options = run.options
    run.programs["kvd"] = driver.identify("kvd", options.kvd_bench)

    sizes = ["--keys", options.keys, "--rounds", options.rounds, "--seconds", options.seconds]
    text = output(options.kvd_bench, *arguments, *sizes, timeout_s=None)
    for line in text.splitlines():
        run.record(**json.loads(line))


def maps(run: Run) -> None:
    record_engine(run, "maps")


def journal(run: Run) -> None:
    record_engine(run, "journal", "--dir", run.options.work)


def memory(run: Run) -> None:
    step = 2 * run.options.keys
    for side, store in run.new_stores(STORES, SERVER_CORES):
        sizes = []
        for first in (0, step):
            store.fill(range(first, first + step))
            # Give the server time to return its buffers.
            time.sleep(5)
            store.wait_for_background_work()
            sizes.append(resident_bytes(store.pid))

        run.record(aims_report.MEMORY_PER_KEY, side.name, sizes[0] / step)
        run.record("Resident memory for each further key, B", side.name, (sizes[1] - sizes[0]) / step)


def idle_connections(run: Run) -> None:
    keys = 1_000
    count = IDLE_CONNECTIONS
    files_max = driver.raise_file_limit()
    expect(files_max >= count + 200, f"expected a limit of {count + 200} open files, found {files_max}: raise `ulimit -n`")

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
        with store.committing(1):
            store.call("SET", NUMBERED_KEY % 0, NUMBERED_VALUE % 0)
        store.wait_for_background_work()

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


def growth(run: Run) -> None:
    # All servers can sustain this rate on one core, with a journal and while serving GETs.
    sets_per_second = 200_000
    read_keys = min(1_000, run.options.keys // 2)
    new_keys = range(read_keys, run.options.keys)
    inserts = [encode_sets(new_keys[first : first + PIPELINE_DEPTH]) for first in range(0, len(new_keys), PIPELINE_DEPTH)]

    for side, store in run.new_stores(STORES, SERVER_CORES):
        store.fill(range(read_keys))
        with (
            store.committing(len(new_keys)),
            pinned(CLIENT_CORES),
            run.background_gets(store.endpoint(side), read_keys) as end_period,
        ):
            store.send(inserts, interval=PIPELINE_DEPTH / sets_per_second)
            run.record_latency("while the store grows", side, end_period())


PARTS: dict[str, Callable[[Run], None]] = {
    "requests": small_requests,
    "batches": batches,
    "durable": durable,
    "maps": maps,
    "journal": journal,
    "memory": memory,
    "connections": idle_connections,
    "snapshot": snapshot,
    "growth": growth,
}


def main() -> None:
    parser = driver.new_parser(__doc__, rounds=5, parts=PARTS, has_peers=True, has_output=True)
    driver.add_kvd_bench_option(parser)
    add = parser.add_argument
    add("--work", type=driver.absolute_path, default=TARGET_DIR, help="Set a directory on a disk for the servers' data")
    add("--keys", type=int, default=1_000_000, help="Set the number of keys, at least 100")
    add("--seconds", type=float, default=1.0, help="Scale the timed measurements, which take 0.5 to 1.5 times this duration")
    options = parser.parse_args()
    if options.keys < 100 or options.seconds <= 0:
        parser.error("--keys must be at least 100, and --seconds must be greater than 0")
    driver.expect_two_cores()

    for name in options.only:
        with contextlib.ExitStack() as stack:
            run = Run(options, stack)
            PARTS[name](run)

        rounds = max(len(results) for sides in run.rows.values() for results in sides.values())
        part = driver.new_part(run.programs.values(), rounds, run.rows)
        driver.save_part(options.output, name, part)
        print(f"## {aims_report.HEADINGS[name]}", "", aims_report.table(part), driver.setup_line(part), sep="\n", flush=True)


if __name__ == "__main__":
    driver.run(main)
