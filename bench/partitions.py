#!/usr/bin/env python3
"""Compares the cost of requests in a store with 64 partitions, in an unpartitioned cluster, and in Valkey Cluster.

kvd has three nodes. Valkey has three primaries with two asynchronous replicas each, and `appendfsync always`. All servers and
the load share this machine. A result is the CPU time of all servers per request, and the median of alternating rounds. The
other clusters are suspended during a measurement.
"""

import argparse
import binascii
import contextlib
import csv
import json
import os
import re
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from peers import INSTALL, VALUE, cpu_seconds, encode, expect, newest, output, suspended, wait_until

CONNECTIONS, SLOTS, PARTITIONS, KEYS_PER_SLOT = 48, 16_384, 64, 8
KEYS = SLOTS * KEYS_PER_SLOT
# valkey-benchmark replaces {tag} with a hash tag of the node that a connection leads to, and __rand_int__ with a number.
ANY_KEY, TAGGED_KEY = "key:__rand_int__", "key:{tag}:__rand_int__"
OVERLOAD_CONNECTIONS = [48, 144, 432, 1_296, 3_888]
PARTITION_COUNTS = [6, 12, PARTITIONS]
# The time in which a resumed cluster starts the elections that its overdue timers cause.
RESUME_SECONDS = 1
VALKEY, GROUP, PARTITIONED = "Valkey Cluster", "kvd, one group", "kvd, 64 partitions"


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@dataclass
class System:
    """The servers of one cluster. Closing `stack` stops them."""

    name: str
    stack: contextlib.ExitStack
    tools: Path
    pids: list[int] = field(default_factory=list)
    directories: list[Path] = field(default_factory=list)
    logs: list[Path] = field(default_factory=list)
    # The Redis ports of the servers that accept writes, and the HTTP ports of kvd.
    ports: list[int] = field(default_factory=list)
    http_ports: list[int] = field(default_factory=list)
    # The Redis port of each server of kvd, by its cluster port.
    redis_ports: dict[int, int] = field(default_factory=dict)

    def start(self, command: Callable[[Path], Iterable[object]]) -> None:
        directory = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        log = self.stack.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115
        environment = {"PATH": os.environ["PATH"], "KVD_CONFIG": "/dev/null"}
        words = [str(word) for word in command(directory)]
        process = self.stack.enter_context(subprocess.Popen(words, stdout=log, stderr=log, env=environment))
        self.stack.callback(process.kill)
        self.pids.append(process.pid)
        self.directories.append(directory)
        self.logs.append(Path(log.name))

    def ask(self, port: int, *words: object) -> str:
        return output(self.tools / "valkey-cli", "-e", "-p", port, *words)

    def get_json(self, path: str) -> Any:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.http_ports[0]}/v1/{path}", timeout=30) as response:
            return json.load(response)

    def settle(self) -> None:
        """Waits until the cluster is healthy and its leaders are known. A suspension can cause elections."""
        if self.name == VALKEY:
            wait_until("Valkey's primaries", lambda: all(map(self.is_valkey_ready, self.ports)))
        else:
            wait_until("the nodes and their leaders", succeeds(self.is_kvd_ready))

    def is_valkey_ready(self, port: int) -> bool:
        is_replicated = self.ask(port, "INFO", "replication").count("state=online") == 2
        return is_replicated and "cluster_state:ok" in self.ask(port, "CLUSTER", "INFO")

    def is_kvd_ready(self) -> bool:
        """Also points `ports` to the leader, if there is only one group."""
        for http_port in self.http_ports:
            urllib.request.urlopen(f"http://127.0.0.1:{http_port}/readyz", timeout=30).close()
        health = self.get_json("health")
        if not health["healthy"] or health["copies"] != len(self.pids):
            return False

        if self.name != GROUP:
            return all(place["leader"] == place["wanted"][0] for place in self.get_json("partitions")["partitions"])
        leaders = [member["address"] for member in self.get_json("cluster")["members"] if member["role"] == "leader"]
        self.ports = [self.redis_ports[int(leader.rpartition(":")[2])] for leader in leaders]
        return len(leaders) == 1

    def commits(self) -> int:
        """Returns the sum of the revisions of kvd's partitions."""
        if self.name == GROUP:
            return int(self.get_json("stats")["revision"])
        return sum(place["revision"] for place in self.get_json("partitions")["partitions"])

    @contextlib.contextmanager
    def committing(self, commits_min: int) -> Iterator[None]:
        """Fails unless kvd makes this many commits. A node learns the revisions of other nodes with a delay."""
        before = self.commits() if self.name != VALKEY else None
        yield
        if before is not None:
            wait_until(f"{commits_min} commits on {self.name}", lambda: self.commits() - before >= commits_min)

    def fill(self, port: int, keys: Iterable[str], *options: object) -> None:
        requests = b"".join(encode("SET", key, VALUE, *options) for key in keys)
        command = [str(self.tools / "valkey-cli"), "-p", str(port), "--pipe"]
        subprocess.run(command, input=requests, capture_output=True, check=True)

    def cpu_seconds(self) -> list[float]:
        """Returns the CPU time of each server, including the child processes that rewrite Valkey's log."""
        return [cpu_seconds(pid) for pid in self.pids]

    def benchmark(self, ports: list[int], connections: int, *options: object) -> list[dict[str, str]]:
        """Runs one valkey-benchmark for each port, and returns their results. It fails on the first error reply."""
        command = [self.tools / "valkey-benchmark", "--csv", "-c", connections // len(ports)]
        commands = [[str(word) for word in (*command, "-p", port, *options)] for port in ports]
        clients = [subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) for words in commands]
        printed = [client.communicate()[0] for client in clients]
        if any(client.returncode for client in clients):
            sys.exit(f"error: valkey-benchmark failed on {self.name}: {' '.join(printed)[-500:]}")
        return [next(csv.DictReader(line for line in text.splitlines() if line.startswith('"'))) for text in printed]


def succeeds(check: Callable[[], bool]) -> Callable[[], bool]:
    """Treats a server that does not respond yet as a failed check."""

    def run() -> bool:
        try:
            return check()
        except (OSError, subprocess.CalledProcessError):
            return False

    return run


def start_kvd(system: System, kvd: Path, partitions: int = PARTITIONS) -> System:
    system.ports, system.http_ports, peer_ports = (ports := free_ports(9))[:3], ports[3:6], ports[6:]
    system.redis_ports = dict(zip(peer_ports, system.ports, strict=True))
    secret = Path(system.stack.enter_context(tempfile.TemporaryDirectory()), "secret")
    secret.touch(mode=0o600)
    secret.write_text(os.urandom(32).hex())
    nodes = ",".join(f"127.0.0.1:{port}" for port in peer_ports)
    for port, http_port, peer_port in zip(system.ports, system.http_ports, peer_ports, strict=True):
        command: list[object] = [kvd, "serve", "--listen", f"127.0.0.1:{http_port}", "--resp", f"127.0.0.1:{port}"]
        command += ["--nodes", nodes, "--cluster", f"127.0.0.1:{peer_port}", f"--set=cluster.secret_file={secret}"]
        command += [f"--partitions={partitions}"] if system.name != GROUP else []
        system.start(lambda directory, command=command: [*command, "--data-dir", directory])  # type: ignore[misc]

    system.settle()
    return system


def start_valkey(system: System) -> System:
    ports = free_ports(18)
    for port, bus_port in zip(ports[:9], ports[9:], strict=True):
        command: list[object] = [system.tools / "valkey-server", "--bind", "127.0.0.1", "--port", port, "--save", ""]
        command += ["--cluster-enabled", "yes", "--cluster-port", bus_port, "--appendonly", "yes", "--appendfsync", "always"]
        command += ["--repl-diskless-sync-delay", 0, "--auto-aof-rewrite-percentage", 0]
        # A suspension must not change the primaries.
        command += ["--cluster-replica-no-failover", "yes"]
        system.start(lambda directory, command=command: [*command, "--dir", directory])  # type: ignore[misc]
    wait_until("Valkey", succeeds(lambda: all(system.ask(port, "PING") == "PONG" for port in ports[:9])))
    addresses = [f"127.0.0.1:{port}" for port in ports[:9]]
    output(system.tools / "valkey-cli", "--cluster", "create", *addresses, "--cluster-replicas", 2, "--cluster-yes")
    system.ports = ports[:3]
    system.settle()
    return system


def find_tags(valkey: System) -> dict[int, list[str]]:
    """Returns the hash tags that valkey-benchmark uses, by the port of their primary."""
    tags: dict[int, list[str]] = {}
    while sum(map(len, tags.values())) < SLOTS:
        valkey.benchmark(valkey.ports[:1], 480, "--cluster", "-n", 100_000, "SET", "{tag}", "")
        tags = {port: valkey.ask(port, "KEYS", "*").split() for port in valkey.ports}
    return tags


def tagged_keys(tags: Iterable[str]) -> list[str]:
    return [f"key:{tag}:{number:012}" for tag in tags for number in range(KEYS_PER_SLOT)]


@dataclass(frozen=True)
class Case:
    title: str
    command: str
    depth: int = 1
    at_leader: bool = True
    # The target is this multiple of the other system's result.
    target: tuple[float, str] = (1.3, GROUP)
    # The target for one group is this multiple of Valkey Cluster's result.
    group_target: float | None = None


CASES = {
    "get": Case("GET at the leader", "GET"),
    "get-any": Case("GET at any node", "GET", at_leader=False, target=(2, GROUP)),
    "get-16": Case("GET, 16 pipelined, at the leader", "GET", 16, target=(1.3, VALKEY)),
    "set": Case("SET at the leader", "SET", target=(4, GROUP), group_target=1.1),
    "set-16": Case("SET, 16 pipelined, at the leader", "SET", 16, target=(3, GROUP)),
    "mset": Case("MSET of ten keys, latency", "MSET", at_leader=False, target=(4, GROUP)),
}


def measure(system: System, case: Case, seconds: int) -> float:
    """Returns the CPU time per request in microseconds, or the median latency of MSET in milliseconds."""
    if case.command == "MSET":
        with system.committing(1):
            [result] = system.benchmark(system.ports[:1], 1, "--duration", seconds, "-r", KEYS, "MSET", *[ANY_KEY, VALUE] * 10)
        return float(result["p50_latency_ms"])
    is_routed = case.at_leader and system.name != GROUP
    ports = system.ports[:1] if is_routed else system.ports
    options = ["--cluster", "-r", KEYS_PER_SLOT] if is_routed else ["-r", KEYS]
    options += ["-P", case.depth, case.command, TAGGED_KEY if is_routed else ANY_KEY, *[VALUE] * (case.command == "SET")]
    rates = [float(result["rps"]) for result in system.benchmark(ports, CONNECTIONS, "--duration", 1, *options)]
    requests = int(min(rates)) * seconds

    with system.committing(requests * len(ports) if case.command == "SET" else 0):
        before = sum(system.cpu_seconds())
        system.benchmark(ports, CONNECTIONS, "-n", requests, *options)
        used_seconds = sum(system.cpu_seconds()) - before
    return used_seconds * 1e6 / (requests * len(ports))


@contextlib.contextmanager
def alone(system: System, systems: list[System]) -> Iterator[None]:
    """Suspends the other systems, and waits until this one has recovered from its own suspension."""
    with suspended(pid for other in systems if other is not system for pid in other.pids):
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
    threads = max(len(os.listdir(f"/proc/{pid}/task")) for pid in system.pids)
    disk = max(int(output("du", "--summarize", "--block-size=1", directory).split()[0]) for directory in system.directories)
    return {"threads": threads, "disk_mb": disk / 1e6}


def overload(system: System, seconds: int) -> dict[str, Any]:
    """Triples the number of connections that send pipelined SETs, far beyond the peak. Any error reply ends the benchmark."""

    def leaderships() -> int:
        return sum(log.read_text().count("this member is now the leader") for log in system.logs)

    before, rates = leaderships(), {}
    expect("leaderships in the logs", before >= PARTITIONS, True)
    for connections in OVERLOAD_CONNECTIONS:
        options = ["--duration", seconds, "-P", 16, "-r", KEYS, "SET", ANY_KEY, VALUE]
        with system.committing(connections):
            results = system.benchmark(system.ports, connections, *options)
        rates[connections] = round(sum(float(result["rps"]) for result in results))
    return {"sets_per_second": rates, "elections": leaderships() - before}


def print_row(title: str, cells: dict[str, str], target: str) -> None:
    print("|", " | ".join([title, *(cells.get(name, "") for name in (VALKEY, GROUP, PARTITIONED)), target]), "|", flush=True)


def alternate(systems: list[System], case: Case, rounds: int, seconds: int) -> dict[str, list[float]]:
    """Returns the results by round of each system that supports the case."""
    capable = [system for system in systems if case.at_leader or system.name != VALKEY]
    results: dict[str, list[float]] = {system.name: [] for system in capable}
    for turn in range(rounds):
        first = turn % len(capable)
        for system in capable[first:] + capable[:first]:
            with alone(system, systems):
                results[system.name].append(round(measure(system, case, seconds), 3))
    return results


def compare_counts(kvd: Path, tools: Path, rounds: int, seconds: int) -> dict[str, list[float]]:
    """Prints the cost of a SET for several numbers of partitions, and returns each system's results by round."""
    with contextlib.ExitStack() as stack:
        systems = [start_kvd(System(GROUP, stack, tools), kvd)]
        systems += [start_kvd(System(f"kvd, {count} partitions", stack, tools), kvd, count) for count in PARTITION_COUNTS]
        results = alternate(systems, CASES["set"], rounds, seconds)

    print("| Store | SET at the leader | Relative to one group |\n|---|--:|--:|")
    for name, runs in results.items():
        ratio = statistics.median(ours / theirs for ours, theirs in zip(runs, results[GROUP], strict=True))
        print(f"| {name} | {statistics.median(runs):.0f} µs | {ratio:.1f} |")
    print(flush=True)
    return results


def compare(systems: list[System], case: Case, rounds: int, seconds: int) -> dict[str, list[float]]:
    """Prints one row of the table, and returns each system's results by round."""
    results = alternate(systems, case, rounds, seconds)

    limit, other = case.target
    ratio = statistics.median(ours / theirs for ours, theirs in zip(results[PARTITIONED], results[other], strict=True))
    unit = "ms" if case.command == "MSET" else "µs"
    cells = {name: f"{statistics.median(runs):#.3g}".rstrip(".") + f" {unit}" for name, runs in results.items()}
    verdict = f"{ratio:.2f} x {other.removeprefix('kvd, ')} (target {limit})"
    if case.group_target:
        ratio = statistics.median(ours / theirs for ours, theirs in zip(results[GROUP], results[VALKEY], strict=True))
        verdict += f"; one group: {ratio:.2f} x {VALKEY} (target {case.group_target})"
    print_row(case.title, cells, verdict)
    return results


def run(stack: contextlib.ExitStack, kvd: Path, tools: Path, parts: list[str], rounds: int, seconds: int) -> dict[str, Any]:
    valkey = start_valkey(System(VALKEY, stack, tools))
    group, partitioned = (start_kvd(System(name, stack, tools), kvd) for name in (GROUP, PARTITIONED))
    systems, rows = [valkey, group, partitioned], dict[str, Any]()
    print(f"| Work | {VALKEY} | {GROUP} | {PARTITIONED} | Ratio or target |\n|---|--:|--:|--:|--:|")
    if "idle" in parts:
        rows["idle_percent"], rows["footprint"] = idle_percents(systems), {one.name: footprint(one) for one in systems[1:]}
        print_row("Idle node: share of a core", {name: f"{share:.2f}%" for name, share in rows["idle_percent"].items()}, "1%")
        cells = {name: f"{used['threads']}, {used['disk_mb']:.0f} MB" for name, used in rows["footprint"].items()}
        print_row("Idle node: threads, disk", cells, "16, 70 MB")
    tags = find_tags(valkey)
    for port, own in tags.items():
        valkey.fill(port, tagged_keys(own))
        partitioned.fill(partitioned.ports[0], tagged_keys(own))
    for system in (group, partitioned):
        system.fill(system.ports[0], (f"key:{number:012}" for number in range(KEYS)))
    for name in (name for name in CASES if name in parts):
        rows[name] = compare(systems, CASES[name], rounds, seconds)
    for system in (group, partitioned):
        system.settle()
        expect(f"misses of {system.name}", system.get_json("stats")["misses"], 0)
    if "expiry" in parts:
        by_partition = {binascii.crc_hqx(key.encode(), 0) % SLOTS * PARTITIONS // SLOTS: key for key in map(str, range(KEYS))}
        with alone(partitioned, systems):
            partitioned.fill(partitioned.ports[0], by_partition.values(), "EX", 3_600)
            rows["expiry_percent"] = idle_percents([partitioned])
        print_row("Idle node with expiring keys", {PARTITIONED: f"{rows['expiry_percent'][PARTITIONED]:.1f}%"}, "2%")
    if "overload" in parts:
        with alone(partitioned, systems):
            rows["overload"] = overload(partitioned, 2 * seconds)
        rates = ", ".join(f"{rate:,} with {count:,}" for count, rate in rows["overload"]["sets_per_second"].items())
        print(f"\nSETs per second by connections: {rates}. Elections: {rows['overload']['elections']}. No request failed.")
    return rows


def main() -> None:
    parts = ["counts", "idle", *CASES, "expiry", "overload"]
    parser = argparse.ArgumentParser(description=__doc__, epilog=INSTALL, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd")
    parser.add_argument("--peers", type=Path, default="target/peers", help="a directory whose */bin is searched, like PATH")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="the duration of one measurement")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts, help="the cases to run")
    parser.add_argument("--output", type=Path, help="a file for the results of every round, as JSON")
    options = parser.parse_args()
    valkey = newest("Valkey", [*options.peers.glob("*/bin"), *map(Path, os.get_exec_path())])
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    kvd = (options.bin_dir / "kvd").resolve()

    rows: dict[str, Any] = {}
    if "counts" in options.only:
        rows["counts"] = compare_counts(kvd, valkey.path.parent, options.rounds, options.seconds)
    if options.only != ["counts"]:
        with contextlib.ExitStack() as stack:
            rows |= run(stack, kvd, valkey.path.parent, options.only, options.rounds, options.seconds)

    if options.output:
        processor = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[:1]
        options.output.write_text(json.dumps({"valkey": valkey.version, "processor": processor, "rows": rows}, indent=1) + "\n")


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
