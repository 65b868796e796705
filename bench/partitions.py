"""Compares the cost of requests in a store with 64 partitions, in an unpartitioned cluster, and in Valkey Cluster.

kvd has three nodes. Valkey has three primaries with two asynchronous replicas each, and `appendfsync always`. All servers and
the load share this machine. A result is the CPU time of all servers per request, and the median of alternating rounds. The
other clusters are suspended during a measurement.
"""

import argparse
import contextlib
import csv
import statistics
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import driver
from driver import Program, expect_equal
from workloads.store import VALUE, pipe, valkey_benchmark

from harness import usage
from harness.checks import wait_until
from harness.cluster import SLOTS, Mode, new_cluster, slot_of
from harness.commands import output
from harness.process import Lab, temporary_lab
from harness.programs import program
from harness.resp import Argument, encode
from harness.server import Server, Settings

CONNECTIONS, PARTITIONS, KEYS_PER_SLOT = 48, 64, 8
KEYS = SLOTS * KEYS_PER_SLOT
# valkey-benchmark replaces {tag} with a hash tag of the node that a connection leads to, and __rand_int__ with a number.
ANY_KEY, TAGGED_KEY = "key:__rand_int__", "key:{tag}:__rand_int__"
OVERLOAD_CONNECTIONS = [48, 144, 432, 1_296, 3_888]
PARTITION_COUNTS = [6, 12, PARTITIONS]
# The time in which a resumed cluster starts the elections that its overdue timers cause.
RESUME_SECONDS = 1
VALKEY, GROUP, PARTITIONED = "Valkey Cluster", "kvd, one group", "kvd, 64 partitions"

VALKEY_SETTINGS: Settings = {
    "cluster-enabled": "yes",
    "save": "",
    "appendonly": "yes",
    "appendfsync": "always",
    "auto-aof-rewrite-percentage": 0,
    "repl-diskless-sync-delay": 0,
    # A suspension must not change the primaries.
    "cluster-replica-no-failover": "yes",
}


class System(ABC):
    """The running servers of one cluster."""

    name: str
    servers: list[Server]
    # The servers that lead a share of the keys.
    leaders: list[Server]

    @abstractmethod
    def settle(self) -> None:
        """Waits until the cluster is healthy and its leaders are known. A suspension can cause elections."""

    def committing(self, commits_min: int) -> contextlib.AbstractContextManager[None]:
        """Fails unless kvd makes this many commits."""
        return contextlib.nullcontext()

    def cpu_seconds(self) -> list[float]:
        """Returns the CPU time of each server, including the child processes that rewrite Valkey's log."""
        return [usage.cpu_seconds(server.pid) for server in self.servers]


class KvdSystem(System):
    def __init__(self, lab: Lab, partitions: int = 0) -> None:
        """Without `partitions`, the cluster has one group."""
        self.name = f"kvd, {partitions} partitions" if partitions else GROUP
        mode = Mode.PARTITIONS if partitions else Mode.CLUSTER
        self.cluster = new_cluster(lab, mode, name=f"kvd-{partitions}-", partitions=partitions).start_and_wait()
        self.servers = self.cluster.nodes
        self.settle()

    def settle(self) -> None:
        self.cluster.wait_until_synced()
        self.cluster.wait_until_balanced()
        self.leaders = [self.cluster.leader()] if self.name == GROUP else self.servers

    def commits(self) -> int:
        """Returns the sum of the revisions of all groups."""
        if self.name == GROUP:
            return int(self.servers[0].get_json("/v1/stats")["revision"])
        return sum(partition["revision"] for partition in self.servers[0].get_json("/v1/partitions")["partitions"])

    @contextlib.contextmanager
    def committing(self, commits_min: int) -> Iterator[None]:
        before = self.commits()
        yield
        # A node learns the revisions of other nodes with a delay.
        wait_until(f"{commits_min} commits on {self.name}", lambda: self.commits() - before >= commits_min)


class ValkeySystem(System):
    def __init__(self, lab: Lab, valkey: Program) -> None:
        self.name = VALKEY
        self.servers = [Server(lab, f"valkey-{number}", VALKEY_SETTINGS, peer=valkey.path) for number in range(9)]
        for server in self.servers:
            server.configure({"cluster-port": server.cluster_port})
            server.start_and_wait()

        addresses = [server.resp_address for server in self.servers]
        output(program("valkey-cli"), "--cluster", "create", *addresses, "--cluster-replicas", 2, "--cluster-yes")
        self.leaders = self.servers[:3]
        self.settle()

    def settle(self) -> None:
        def is_ready(primary: Server) -> bool:
            is_replicated = primary.call("INFO", "replication").count(b"state=online") == 2
            return is_replicated and b"cluster_state:ok" in primary.call("CLUSTER", "INFO")

        wait_until("Valkey's primaries", lambda: all(map(is_ready, self.leaders)))


def fill(server: Server, keys: Iterable[str], *options: Argument) -> None:
    pipe(server, [b"".join(encode("SET", key, VALUE, *options) for key in keys)])


def benchmark(servers: Sequence[Server], connections: int, *options: object) -> list[dict[str, str]]:
    """Runs one valkey-benchmark for each server at the same time, and returns their results."""

    def run(server: Server) -> dict[str, str]:
        lines = valkey_benchmark(server, "--csv", "-c", connections // len(servers), *options).splitlines()
        return next(csv.DictReader(line for line in lines if line.startswith('"')))

    with ThreadPoolExecutor(len(servers)) as threads:
        return list(threads.map(run, servers))


def find_tags(valkey: System) -> dict[Server, list[str]]:
    """Returns the hash tags that valkey-benchmark uses, by their primary."""
    tags: dict[Server, list[str]] = {}
    while sum(map(len, tags.values())) < SLOTS:
        benchmark(valkey.leaders[:1], 480, "--cluster", "-n", 100_000, "SET", "{tag}", "")
        tags = {primary: [key.decode() for key in primary.call("KEYS", "*")] for primary in valkey.leaders}
    return tags


def tagged_keys(tags: Iterable[str]) -> list[str]:
    return [f"key:{tag}:{number:012}" for tag in tags for number in range(KEYS_PER_SLOT)]


@dataclass(frozen=True)
class Case:
    title: str
    command: str
    depth: int = 1
    at_leader: bool = True
    # The system with which the partitioned store is compared.
    reference: str = GROUP


CASES = {
    "get": Case("GET at the leader", "GET"),
    "get-any": Case("GET at any node", "GET", at_leader=False),
    "get-16": Case("GET, 16 pipelined, at the leader", "GET", 16, reference=VALKEY),
    "set": Case("SET at the leader", "SET"),
    "set-16": Case("SET, 16 pipelined, at the leader", "SET", 16),
    "mset": Case("MSET of ten keys, latency", "MSET", at_leader=False),
}


def measure(system: System, case: Case, seconds: int) -> float:
    """Returns the CPU time per request in microseconds, or the median latency of MSET in milliseconds."""
    if case.command == "MSET":
        with system.committing(1):
            [result] = benchmark(system.leaders[:1], 1, "--duration", seconds, "-r", KEYS, "MSET", *[ANY_KEY, VALUE] * 10)
        return float(result["p50_latency_ms"])

    is_routed = case.at_leader and system.name != GROUP
    servers = system.leaders[:1] if is_routed else system.leaders
    options = ["--cluster", "-r", KEYS_PER_SLOT] if is_routed else ["-r", KEYS]
    options += ["-P", case.depth, case.command, TAGGED_KEY if is_routed else ANY_KEY, *[VALUE] * (case.command == "SET")]
    rates = [float(result["rps"]) for result in benchmark(servers, CONNECTIONS, "--duration", 1, *options)]
    requests = int(min(rates)) * seconds

    with system.committing(requests * len(servers) if case.command == "SET" else 0):
        before = sum(system.cpu_seconds())
        benchmark(servers, CONNECTIONS, "-n", requests, *options)
        used_seconds = sum(system.cpu_seconds()) - before
    return used_seconds * 1e6 / (requests * len(servers))


@contextlib.contextmanager
def alone(system: System, systems: list[System]) -> Iterator[None]:
    """Suspends the other systems, and waits until this one has recovered from its own suspension."""
    with usage.suspended(server.pid for other in systems if other is not system for server in other.servers):
        time.sleep(RESUME_SECONDS)
        system.settle()
        yield


def idle_percents(systems: list[System]) -> dict[str, float]:
    """Returns the share of a core that the average server of each system uses."""
    time.sleep(12)
    begun, before = time.monotonic(), [system.cpu_seconds() for system in systems]
    time.sleep(10)
    used = [statistics.mean(system.cpu_seconds()) - statistics.mean(was) for system, was in zip(systems, before, strict=True)]
    return {system.name: 100 * seconds / (time.monotonic() - begun) for system, seconds in zip(systems, used, strict=True)}


def footprint(system: System) -> dict[str, float]:
    """Returns the most threads and megabytes of disk space that a server has."""
    threads = max(len(usage.threads(server.pid)) for server in system.servers)
    disk = max(int(output("du", "--summarize", "--block-size=1", server.data_dir).split()[0]) for server in system.servers)
    return {"threads": threads, "disk_mb": disk / 1e6}


def overload(system: System, seconds: int) -> dict[str, Any]:
    """Triples the number of connections that send pipelined SETs, far beyond the peak. Any error reply ends the benchmark."""

    def leaderships() -> int:
        return sum(server.log.read_text().count("this member is now the leader") for server in system.servers)

    before, rates = leaderships(), {}
    expect_equal("leaderships in the logs", before >= PARTITIONS, True)
    for connections in OVERLOAD_CONNECTIONS:
        options = ["--duration", seconds, "-P", 16, "-r", KEYS, "SET", ANY_KEY, VALUE]
        with system.committing(connections):
            results = benchmark(system.leaders, connections, *options)
        rates[connections] = round(sum(float(result["rps"]) for result in results))
    return {"sets_per_second": rates, "elections": leaderships() - before}


def print_row(title: str, cells: dict[str, str], ratio: str = "") -> None:
    driver.print_row(title, *(cells.get(name, "") for name in (VALKEY, GROUP, PARTITIONED)), ratio)


def alternate(systems: list[System], case: Case, options: argparse.Namespace) -> dict[str, list[float]]:
    """Returns the results by round of each system that supports the case."""

    def measure_alone(system: System) -> float:
        with alone(system, systems):
            return round(measure(system, case, options.seconds), 3)

    capable = [system for system in systems if case.at_leader or system.name != VALKEY]
    return {system.name: runs for system, runs in driver.alternate(options.rounds, capable, measure_alone).items()}


def compare_counts(lab: Lab, options: argparse.Namespace) -> dict[str, list[float]]:
    """Prints the cost of a SET for several numbers of partitions, and returns each system's results by round."""
    systems: list[System] = [KvdSystem(lab, count) for count in [0, *PARTITION_COUNTS]]
    results = alternate(systems, CASES["set"], options)

    driver.print_header("Store", "SET at the leader", "Relative to one group")
    for name, runs in results.items():
        driver.print_row(name, driver.median_cell(runs, "µs"), driver.ratio(runs, results[GROUP]))
    print(flush=True)
    return results


def compare(systems: list[System], case: Case, options: argparse.Namespace) -> dict[str, list[float]]:
    """Prints one row of the table, and returns each system's results by round."""
    results = alternate(systems, case, options)

    ratio = driver.ratio(results[PARTITIONED], results[case.reference])
    unit = "ms" if case.command == "MSET" else "µs"
    cells = {name: driver.median_cell(runs, unit) for name, runs in results.items()}
    print_row(case.title, cells, f"{ratio} x {case.reference.removeprefix('kvd, ')}")
    return results


def compare_systems(lab: Lab, build: Program, options: argparse.Namespace) -> dict[str, Any]:
    valkey = ValkeySystem(lab, build)
    group = KvdSystem(lab)
    partitioned = KvdSystem(lab, PARTITIONS)
    systems = [valkey, group, partitioned]
    rows: dict[str, Any] = {}
    driver.print_header("Work", VALKEY, GROUP, PARTITIONED, "Ratio")

    if "idle" in options.only:
        rows["idle_percent"] = idle_percents(systems)
        rows["footprint"] = {system.name: footprint(system) for system in (group, partitioned)}
        print_row("Idle node: share of a core", {name: f"{share:.2f}%" for name, share in rows["idle_percent"].items()})
        cells = {name: f"{used['threads']}, {used['disk_mb']:.0f} MB" for name, used in rows["footprint"].items()}
        print_row("Idle node: threads, disk", cells)

    for primary, tags in find_tags(valkey).items():
        fill(primary, tagged_keys(tags))
        fill(partitioned.leaders[0], tagged_keys(tags))
    for system in (group, partitioned):
        fill(system.leaders[0], (f"key:{number:012}" for number in range(KEYS)))

    for name in (name for name in CASES if name in options.only):
        rows[name] = compare(systems, CASES[name], options)
    for system in (group, partitioned):
        system.settle()
        expect_equal(f"misses of {system.name}", system.servers[0].get_json("/v1/stats")["misses"], 0)

    if "expiry" in options.only:
        by_partition = {slot_of(key) * PARTITIONS // SLOTS: key for key in map(str, range(KEYS))}
        with alone(partitioned, systems):
            fill(partitioned.leaders[0], by_partition.values(), "EX", 3_600)
            rows["expiry_percent"] = idle_percents([partitioned])
        print_row("Idle node with expiring keys", {PARTITIONED: f"{rows['expiry_percent'][PARTITIONED]:.1f}%"})

    if "overload" in options.only:
        with alone(partitioned, systems):
            rows["overload"] = overload(partitioned, 2 * options.seconds)
        rates = ", ".join(f"{rate:,} with {count:,}" for count, rate in rows["overload"]["sets_per_second"].items())
        print(f"\nSETs per second by connections: {rates}. Elections: {rows['overload']['elections']}. No request failed.")
    return rows


def main() -> None:
    parts = ["counts", "idle", *CASES, "expiry", "overload"]
    parser = driver.new_parser(__doc__, rounds=5, parts=parts, has_peers=True, has_output=True)
    parser.add_argument("--seconds", type=driver.positive_integer, default=2, help="Set the duration of one measurement")
    options = parser.parse_args()
    kvd = driver.find_kvd(options.bin_dir)
    valkey = driver.find_peer("Valkey", options.peers)
    driver.raise_file_limit()

    rows: dict[str, Any] = {}
    if "counts" in options.only:
        with temporary_lab(options.bin_dir) as lab:
            rows["counts"] = compare_counts(lab, options)
    if options.only != ["counts"]:
        with temporary_lab(options.bin_dir) as lab:
            rows |= compare_systems(lab, valkey, options)

    driver.save_part(options.output, "costs", driver.new_part([kvd, valkey], options.rounds, rows))
    driver.print_setup([kvd, valkey], options.rounds)


if __name__ == "__main__":
    driver.run(main)
