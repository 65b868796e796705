#!/usr/bin/env python3
"""Runs one failover test against three kvd members, and against three Valkey servers with three Sentinels.

Each server has its own network namespace, which it shares with one Sentinel. One redis-py client finds the leader through
Sentinel, and sets new keys one at a time. The time without writes is the longest interval between two acknowledged writes. A
write is lost if it was acknowledged and the final leader does not have it. Every trial starts new servers.

The harness is in tests/clients/libraries, which must be in PYTHONPATH. `make bench-failover` sets that variable.
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import install
from hosts import Host, Network
from peers import processor
from sentinel_cluster import MASTER_NAME, SENTINEL_PORT, ask, lost_writes, sentinel_addresses, start_cluster, wait_for_master
from sentinel_writers import redis_py
from workers import check_namespaces, check_programs, run_isolated
from workers_cluster import TIMEOUT_SECONDS, spawn, wait_until

KVD = "kvd"
VALKEY = "Valkey"
VALKEY_WITH_MIN_REPLICAS = "Valkey, `min-replicas-to-write 1`"
SYSTEMS = [KVD, VALKEY, VALKEY_WITH_MIN_REPLICAS]

ISOLATION_SECONDS = 5
KILL = "The leader is killed"
ISOLATE = f"The leader and the client are isolated for {ISOLATION_SECONDS} s"
FAULTS = [KILL, ISOLATE]

CLIENT_TIMEOUT_SECONDS = 1
PAUSE_SECONDS = 0.01
# The client makes this many acknowledged writes before the fault, and again after the recovery.
STEADY_WRITES = 50

VALKEY_PORT = 6379
# Without the delay, a replica that needs a full synchronization is ready 5 s earlier.
VALKEY_SETTINGS = ["appendonly yes", "appendfsync everysec", "repl-diskless-sync-delay 0"]
# With the default lag of 10 s, an isolated master would accept writes throughout the isolation.
MIN_REPLICAS_SETTINGS = ["min-replicas-to-write 1", "min-replicas-max-lag 1"]
# The first value equals kvd's default election timeout. After a split vote, Sentinels wait for twice the second value.
SENTINEL_SETTINGS = {"down-after-milliseconds": 1000, "failover-timeout": 3000}
SENTINEL_QUORUM = 2

Processes = dict[Host, subprocess.Popen[bytes]]


@dataclass(frozen=True)
class Result:
    acknowledged: int
    lost: int
    seconds_without_writes: float


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    if not wait_until(condition):
        sys.exit(f"error: timed out after {TIMEOUT_SECONDS} s, waiting for {what}")


class Writer:
    """Runs the client, and notes when each write is acknowledged."""

    def __init__(self, work: Path, network: Network) -> None:
        environment = {
            **os.environ,
            "SENTINELS": sentinel_addresses(network),
            "TIMEOUT_SECONDS": str(CLIENT_TIMEOUT_SECONDS),
            "PAUSE_SECONDS": str(PAUSE_SECONDS),
            "RECORD": "acknowledged",
        }
        os.mkfifo(environment["RECORD"])

        self.acknowledged_at: dict[int, float] = {}
        self.reader = threading.Thread(target=self.read_record, args=[environment["RECORD"]], daemon=True)
        self.reader.start()
        self.process = spawn("redis-py", redis_py(work).command, environment)

    def read_record(self, path: str) -> None:
        with open(path) as record:
            for line in record:
                self.acknowledged_at[int(line)] = time.monotonic()

    def wait_for_writes(self) -> None:
        count = len(self.acknowledged_at) + STEADY_WRITES
        wait_for("the client's writes", lambda: len(self.acknowledged_at) >= count)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
        self.reader.join()

    def longest_pause(self) -> float:
        return max(later - earlier for earlier, later in itertools.pairwise(self.acknowledged_at.values()))


def start_valkey_process(program: Path, host: Host, name: str, settings: list[str], *flags: str) -> subprocess.Popen[bytes]:
    directory = Path(f"{name}-{host.address}").resolve()
    directory.mkdir()
    config = directory / "valkey.conf"
    config.write_text("\n".join([f'dir "{directory}"', f"bind {host.address}", "protected-mode no", *settings]) + "\n")

    process = spawn(directory.name, [*host.launcher, program, config, *flags])
    log = Path(f"{directory.name}.log")
    wait_for(f"{directory.name} to start", lambda: any(text in log.read_text() for text in ["Ready to accept", "+monitor"]))
    return process


def start_valkey(program: Path, network: Network, extra_settings: Sequence[str]) -> Processes:
    """Starts a master, two replicas and three Sentinels, and returns the processes of the master and the replicas."""
    master = network.servers[0]
    processes = {}
    for host in network.servers:
        settings = [f"port {VALKEY_PORT}", *VALKEY_SETTINGS, *extra_settings]
        if host != master:
            settings.append(f"replicaof {master.address} {VALKEY_PORT}")
        processes[host] = start_valkey_process(program, host, "valkey", settings)

    # A Sentinel that starts before the replicas are connected finds them only 10 s later.
    wait_for("the replicas", lambda: online_replicas(master) == 2)

    settings = [f"port {SENTINEL_PORT}", f"sentinel monitor {MASTER_NAME} {master.address} {VALKEY_PORT} {SENTINEL_QUORUM}"]
    settings += [f"sentinel {name} {MASTER_NAME} {value}" for name, value in SENTINEL_SETTINGS.items()]
    for host in network.servers:
        start_valkey_process(program, host, "sentinel", settings, "--sentinel")

    wait_for("the Sentinels to find each other", lambda: all(knows_all_servers(host) for host in network.servers))
    return processes


def online_replicas(master: Host) -> int:
    return sum("state=online" in line for line in ask(master, VALKEY_PORT, "INFO", "replication"))


def knows_all_servers(sentinel: Host) -> bool:
    return any("slaves=2,sentinels=3" in line for line in ask(sentinel, SENTINEL_PORT, "INFO", "sentinel"))


def start_system(options: argparse.Namespace, system: str, network: Network) -> Processes:
    if system == KVD:
        cluster = start_cluster(options.bin_dir, network, is_partitioned=False)
        return {node.host: node.process for node in cluster.nodes}
    return start_valkey(options.valkey, network, MIN_REPLICAS_SETTINGS if system == VALKEY_WITH_MIN_REPLICAS else [])


def run_trial(options: argparse.Namespace, system: str, fault: str) -> Result:
    """Measures one failover. The servers end with this process, which is the first process of its PID namespace."""
    network = Network()
    processes = start_system(options, system, network)
    leader = wait_for_master(network.servers).host
    survivors = [host for host in network.servers if host != leader]

    writer = Writer(options.work, network)
    writer.wait_for_writes()

    if fault == KILL:
        processes[leader].kill()
        wait_for_master(survivors)
    else:
        network.cut([leader, network.clients], survivors)
        time.sleep(ISOLATION_SECONDS)
        # After a split vote, the isolation lasts longer, so that every trial has a failover.
        wait_for_master(survivors)
        network.heal()

        # Valkey's old master accepts writes until a Sentinel makes it a replica, which is several seconds after the repair.
        if system != KVD:
            wait_for("the old master's demotion", lambda: ask(leader, VALKEY_PORT, "ROLE")[0] == "slave")

    writer.wait_for_writes()
    writer.stop()

    acknowledged = list(writer.acknowledged_at)
    lost = lost_writes(wait_for_master(survivors), "redis-py", acknowledged)
    return Result(len(acknowledged), len(lost), writer.longest_pause())


def run_isolated_trial(options: argparse.Namespace, system: str, fault: str) -> Result:
    directory = options.work / "failover"
    command = ["env", f"PYTHONPATH={install.HERE}", sys.executable, "-B", os.path.abspath(__file__), "--trial", system, fault]
    command += [f"--bin-dir={options.bin_dir}", f"--valkey={options.valkey}", f"--work={options.work}"]

    if not run_isolated(directory, command):
        sys.exit(f"error: a trial failed ({system}: {fault}); the logs are in {directory}")
    return Result(**json.loads((directory / "result.json").read_text()))


def print_results(results: dict[tuple[str, str], list[Result]]) -> None:
    print("| Fault | System | Acknowledged writes | Lost | Time without writes: median, longest |\n|---|---|--:|--:|--:|")

    for (fault, system), trials in results.items():
        acknowledged = sum(trial.acknowledged for trial in trials)
        lost = sum(trial.lost for trial in trials)
        pauses = [trial.seconds_without_writes for trial in trials]
        print(f"| {fault} | {system} | {acknowledged:,} | {lost:,} | {statistics.median(pauses):.1f}, {max(pauses):.1f} s |")


def print_settings(options: argparse.Namespace) -> None:
    def quoted(settings: Sequence[str]) -> str:
        return ", ".join(f"`{setting}`" for setting in settings)

    kvd_version = install.output(options.bin_dir / "kvd", "--version").strip()
    valkey_version = install.output(options.valkey, "--version").partition("v=")[2].split()[0]
    sentinel_settings = [f"{name} {value}" for name, value in SENTINEL_SETTINGS.items()]

    print(f"\nRounds: {options.rounds}. Writes are totals. Machine: {os.cpu_count()} cores, {''.join(processor())}.\n")
    print(f"- {kvd_version}: three members with `--sentinel` and the default `cluster.election_timeout` of 1 s.")
    print(f"- Valkey {valkey_version}: a master and two replicas with {quoted(VALKEY_SETTINGS)}.")
    print(f"  The second configuration adds {quoted(MIN_REPLICAS_SETTINGS)}.")
    print(f"- Valkey's Sentinels: three, with a quorum of {SENTINEL_QUORUM}, {quoted(sentinel_settings)}.")
    print(f"- redis-py {install.python_version('redis')}: timeouts of {CLIENT_TIMEOUT_SECONDS} s, no retries and no WAIT.")
    print(f"  It sends one SET at a time, and pauses for {PAUSE_SECONDS * 1000:.0f} ms after each response or error.")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, required=True, help="directory that contains kvd and kvcli")
    parser.add_argument("--valkey", type=Path, required=True, help="path of valkey-server")
    parser.add_argument("--work", type=Path, required=True, help="directory for redis-py and the logs of the last trial")
    parser.add_argument("--rounds", type=int, default=3, help="number of trials of each system and fault; default: 3")
    parser.add_argument("--trial", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()

    if options.rounds < 1:
        parser.error(f"expected a positive --rounds, found {options.rounds}")
    if not options.valkey.is_file():
        parser.error(f"{options.valkey} is missing: give the path of valkey-server")
    check_programs(parser, options.bin_dir)

    # The trials run in another directory.
    options.bin_dir = options.bin_dir.resolve()
    options.valkey = options.valkey.resolve()
    options.work = options.work.resolve()
    return options


def main() -> None:
    options = parse_options()
    if options.trial:
        result = run_trial(options, *options.trial)
        Path("result.json").write_text(json.dumps(asdict(result)))
        return

    # The trials have no network, so everything is installed first.
    check_namespaces()
    install.debian("redis-tools", "redis-cli", "--version")
    install.python(options.work)

    results: dict[tuple[str, str], list[Result]] = {case: [] for case in itertools.product(FAULTS, SYSTEMS)}
    for number in range(1, options.rounds + 1):
        for (fault, system), trials in results.items():
            trials.append(run_isolated_trial(options, system, fault))
            print(f"round {number}: {fault}: {system}: {trials[-1]}", file=sys.stderr)

    print_results(results)
    print_settings(options)


if __name__ == "__main__":
    main()
