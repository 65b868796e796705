#!/usr/bin/env python3
"""Runs one failover test against three kvd members, and against three Valkey servers with three Sentinels.

Each server has its own network namespace, which it shares with one Sentinel. One redis-py client finds the leader through
Sentinel, and sets new keys one at a time. The time without writes is the longest interval between two acknowledged writes. A
write is lost if it was acknowledged and the final leader does not have it. Every trial starts new servers.
"""

import argparse
import itertools
import json
import os
import shutil
import statistics
import sys
import threading
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

import driver

from clients.sentinel.sentinels import (
    MASTER_NAME,
    SENTINEL_PORT,
    ask_sentinel,
    sentinel_addresses,
    start_cluster,
    wait_for_master,
)
from clients.sentinel.writers import lost_writes, writer_command
from harness.checks import expect, wait_until
from harness.cluster import Mode
from harness.commands import TARGET_DIR, output, run
from harness.network import Network, in_new_namespaces
from harness.process import Lab, spawn
from harness.programs import program
from harness.server import Server, Settings

KVD = "kvd"
VALKEY = "Valkey"
VALKEY_WITH_MIN_REPLICAS = "Valkey, `min-replicas-to-write 1`"
SYSTEMS = [KVD, VALKEY, VALKEY_WITH_MIN_REPLICAS]

ISOLATION_SECONDS = 5
KILL = "The leader is killed"
ISOLATE = f"The leader and the client are isolated for {ISOLATION_SECONDS} s"
FAULTS = [KILL, ISOLATE]

CLIENT = "redis-py"
CLIENT_TIMEOUT_SECONDS = 1
PAUSE_SECONDS = 0.01
# The client makes this many acknowledged writes before the fault, and again after the recovery.
STEADY_WRITES = 50

# Without the delay, a replica that needs a full synchronization is ready 5 s earlier.
VALKEY_SETTINGS: Settings = {"appendonly": "yes", "appendfsync": "everysec", "repl-diskless-sync-delay": 0}
# With the default lag of 10 s, an isolated master would accept writes throughout the isolation.
MIN_REPLICAS_SETTINGS: Settings = {"min-replicas-to-write": 1, "min-replicas-max-lag": 1}
# The first value equals kvd's default election timeout. After a split vote, Sentinels wait for twice the second value.
SENTINEL_SETTINGS: Settings = {"down-after-milliseconds": 1000, "failover-timeout": 3000}
SENTINEL_QUORUM = 2

# This directory has the data and the logs of the last trial.
TRIAL_DIR = TARGET_DIR / "bench-failover"


@dataclass(frozen=True)
class Result:
    acknowledged: int
    lost: int
    seconds_without_writes: float


class Writer:
    """Runs the client, and notes when each write is acknowledged."""

    def __init__(self, lab: Lab, servers: list[Server]) -> None:
        record = lab.directory / "acknowledged"
        os.mkfifo(record)
        self.acknowledged_at: dict[int, float] = {}
        self.reader = threading.Thread(target=self.read_record, args=[record], daemon=True)
        self.reader.start()

        environment = {
            "SENTINELS": sentinel_addresses(servers),
            "TIMEOUT_SECONDS": str(CLIENT_TIMEOUT_SECONDS),
            "PAUSE_SECONDS": str(PAUSE_SECONDS),
            "RECORD": str(record),
        }
        self.process = spawn(lab, CLIENT, *writer_command(CLIENT), environment=environment)

    def read_record(self, path: Path) -> None:
        with path.open() as record:
            for line in record:
                self.acknowledged_at[int(line)] = time.monotonic()

    def wait_for_writes(self) -> None:
        count = len(self.acknowledged_at) + STEADY_WRITES
        wait_until("the client's writes", lambda: len(self.acknowledged_at) >= count)

    def stop(self) -> None:
        self.process.kill()
        self.reader.join()

    def longest_pause(self) -> float:
        return max(later - earlier for earlier, later in itertools.pairwise(self.acknowledged_at.values()))


def start_valkey(lab: Lab, network: Network, settings: Settings) -> list[Server]:
    """Starts a master, two replicas and three Sentinels, and returns the master and the replicas."""
    valkey = program("valkey-server")
    servers = [Server(lab, f"valkey{number}", settings, peer=valkey, host=network.add_host()) for number in (1, 2, 3)]
    master, *replicas = servers
    for replica in replicas:
        replica.configure({"replicaof": [master.host.address, str(master.resp_port)]})
    for server in servers:
        server.start_and_wait()

    # A Sentinel that starts before the replicas are connected finds them only 10 s later.
    wait_until("the replicas", lambda: master.call("INFO", "replication").count(b"state=online") == len(replicas))

    for server in servers:
        start_sentinel(server, master)
    wait_until("the Sentinels to find each other", lambda: all(map(knows_all_servers, servers)))
    return servers


def start_sentinel(neighbor: Server, master: Server) -> None:
    """Starts one of Valkey's Sentinels on the host of `neighbor`."""
    settings: Settings = {
        "port": SENTINEL_PORT,
        f"sentinel monitor {MASTER_NAME}": [master.host.address, str(master.resp_port), str(SENTINEL_QUORUM)],
        **{f"sentinel {name} {MASTER_NAME}": value for name, value in SENTINEL_SETTINGS.items()},
    }
    valkey_sentinel = program("valkey-server").with_name("valkey-sentinel")
    sentinel = Server(neighbor.lab, f"{neighbor.name}-sentinel", settings, peer=valkey_sentinel, host=neighbor.host)

    sentinel.start()
    wait_until(f"{sentinel.name} to start", lambda: "+monitor" in sentinel.log.read_text())


def knows_all_servers(server: Server) -> bool:
    return any("slaves=2,sentinels=3" in line for line in ask_sentinel(server.host, "INFO", "sentinel"))


def start_system(lab: Lab, network: Network, system: str) -> list[Server]:
    if system == KVD:
        return start_cluster(lab, network, Mode.CLUSTER).nodes
    return start_valkey(lab, network, VALKEY_SETTINGS | (MIN_REPLICAS_SETTINGS if system == VALKEY_WITH_MIN_REPLICAS else {}))


def run_trial(lab: Lab, fault: str, system: str) -> Result:
    """Measures one failover. This process must be the first process of new namespaces."""
    network = Network()
    servers = start_system(lab, network, system)
    leader = wait_for_master(servers)
    survivors = [server for server in servers if server is not leader]

    writer = Writer(lab, servers)
    writer.wait_for_writes()

    if fault == KILL:
        leader.kill()
        wait_for_master(survivors)
    else:
        network.cut([leader.host, network.clients], [server.host for server in survivors])
        time.sleep(ISOLATION_SECONDS)
        # After a split vote, the isolation lasts longer, so that every trial has a failover.
        wait_for_master(survivors)
        network.heal()

        # Valkey's old master accepts writes until a Sentinel makes it a replica, which is several seconds after the repair.
        if system != KVD:
            wait_until("the old master's demotion", lambda: leader.call("ROLE")[0] == b"slave")

    writer.wait_for_writes()
    writer.stop()

    acknowledged = list(writer.acknowledged_at)
    lost = lost_writes(wait_for_master(survivors), CLIENT, acknowledged)
    return Result(len(acknowledged), len(lost), writer.longest_pause())


def run_isolated_trial(bin_dir: Path, fault: str, system: str) -> Result:
    if TRIAL_DIR.exists():
        shutil.rmtree(TRIAL_DIR)
    TRIAL_DIR.mkdir()

    command = in_new_namespaces(sys.executable, "-B", __file__, "--bin-dir", bin_dir, "--trial", fault, system)
    trial = run(*command, timeout_s=None)
    expect(trial.returncode == 0, f"a trial failed ({fault}: {system}); the logs are in {TRIAL_DIR}\n{trial.stderr}")

    result = Result(**json.loads(trial.stdout))
    print(f"{fault}: {system}: {result}", file=sys.stderr)
    return result


def print_results(results: dict[tuple[str, str], list[Result]]) -> None:
    driver.print_header("Fault", "System", "Acknowledged writes", "Lost", "Time without writes: median, longest", text_columns=2)

    for (fault, system), trials in results.items():
        acknowledged = sum(trial.acknowledged for trial in trials)
        lost = sum(trial.lost for trial in trials)
        pauses = [trial.seconds_without_writes for trial in trials]
        driver.print_row(fault, system, f"{acknowledged:,}", f"{lost:,}", f"{statistics.median(pauses):.1f}, {max(pauses):.1f} s")


def main() -> None:
    parser = driver.new_parser(__doc__, rounds=3)
    parser.add_argument("--trial", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()

    if options.trial:
        with ExitStack() as cleanup:
            result = run_trial(Lab(options.bin_dir, TRIAL_DIR, cleanup), *options.trial)
        print(json.dumps(asdict(result)))
        return

    # The trials have no network, so everything is installed first.
    kvd = driver.find_kvd(options.bin_dir)
    valkey = driver.find_peer("Valkey")
    for name in ["unshare", "ip", "nft", "redis-cli"]:
        program(name)
    python = program("libraries-python")
    client = driver.Program(CLIENT, output(python, "-c", "import redis; print(redis.__version__)"), python)

    cases = list(itertools.product(FAULTS, SYSTEMS))
    results = driver.alternate(options.rounds, cases, lambda case: run_isolated_trial(options.bin_dir, *case))
    print_results(results)
    driver.print_setup([kvd, valkey, client], options.rounds)


if __name__ == "__main__":
    driver.run(main)
