"""Runs clients that are configured for Sentinel against three nodes whose leader fails, with and without partitions.

Every client must work again while the fault persists, and no acknowledged write may be missing at the end. The faults are:

  split    the leader loses its connection to the other nodes, but the clients still reach it
  kill     SIGKILL
  stop     SIGSTOP
  isolate  the leader loses its connection to the other nodes and to the clients
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from clients.sentinel.sentinels import sentinel_addresses, start_cluster, wait_for_master
from clients.sentinel.writers import JEDIS_CLASSPATH, WRITER_PROGRAMS, lost_writes, writer_command
from clients.workers.applications import (
    LIBRARY_PROGRAMS,
    Application,
    Client,
    client_environment,
    log,
    wait_for_progress,
    wait_while_shrinking,
)
from clients.workers.options import parametrize_libraries
from harness.checks import TIMEOUT_S
from harness.cluster import Cluster, Mode
from harness.network import Network
from harness.process import Lab
from harness.server import Server

# The first fault hits the Sentinel that the clients ask first. The second hits another, after the clients have failed over once.
DEFAULT_FAULTS = 2

# These values let the test pass on a busy machine, without elections or timeouts that no fault has caused.
ELECTION_TIMEOUT = "2s"
CLIENT_TIMEOUT_S = 2
WRITES_PER_SECOND = 10

# Celery and Sidekiq take jobs with BRPOP, which loses a job if its response is lost. They therefore push every other job to a
# queue that has no worker until the faults are over. A missing job of that queue is a lost write.
HELD_QUEUE = "held"
QUEUE_FLAGS = {"sidekiq": "--queue", "celery": "--queues"}

JEDIS_ADVICE = "set JEDIS_CLASSPATH to the JAR files of Jedis and its dependencies, separated by colons"


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    programs = WRITER_PROGRAMS | {name: LIBRARY_PROGRAMS[name] for name in QUEUE_FLAGS}
    available = [name for name in programs if name != "jedis" or JEDIS_CLASSPATH]
    parametrize_libraries(metafunc, programs, default=available)


@pytest.mark.isolated
@pytest.mark.long
@pytest.mark.needs("nft", "redis-cli")
@pytest.mark.parametrize("fault", ["split", "kill", "stop", "isolate"])
def test_clients_follow_the_leader(
    lab: Lab, network: Network, mode: Mode, fault: str, libraries: list[str], pytestconfig: pytest.Config
) -> None:
    count = pytestconfig.option.count or DEFAULT_FAULTS
    assert JEDIS_CLASSPATH or "jedis" not in libraries, f"Jedis is missing: {JEDIS_ADVICE}"

    print(f"\n{mode}, {fault}: {count} failovers", flush=True)
    if not JEDIS_CLASSPATH and not pytestconfig.option.library:
        print(f"!! NOT TESTED HERE: Jedis. To test it, {JEDIS_ADVICE}")

    cluster = start_cluster(lab, network, mode, {"cluster.election_timeout": ELECTION_TIMEOUT})
    leader = wait_for_master(cluster.nodes)
    environment = client_environment(mode, WRITES_PER_SECOND) | {
        "SENTINELS": sentinel_addresses([leader, *(node for node in cluster.nodes if node is not leader)]),
        "TIMEOUT_SECONDS": str(CLIENT_TIMEOUT_S),
        "HELD_QUEUE": HELD_QUEUE,
    }
    writers = [Client(lab, name, writer_command(name), environment) for name in libraries if name in WRITER_PROGRAMS]
    applications = [Application(lab, name, environment, worker_count=1) for name in libraries if name in QUEUE_FLAGS]
    wait_for_progress(applications, writers)

    scenario = Scenario(network, cluster, writers, applications)
    for _ in range(count):
        scenario.fail_over(fault)

    lost = {library: numbers for library, numbers in scenario.finish().items() if numbers}
    assert not lost, f"these acknowledged writes are missing: {lost}"


@dataclass(frozen=True)
class Scenario:
    network: Network
    cluster: Cluster[Server]
    writers: list[Client]
    applications: list[Application]

    def fail_over(self, fault: str) -> None:
        """Checks that every client works while a fault persists, and after its repair."""
        leader = wait_for_master(self.cluster.nodes)
        followers = [node for node in self.cluster.nodes if node is not leader]
        log(f"{fault} the leader {leader.name}")

        started_at = time.monotonic()
        with self.inject(fault, leader, followers):
            wait_for_master(followers)
            wait_for_progress(self.applications, self.writers)
            log(f"all clients have made progress, after {time.monotonic() - started_at:.0f} s")

        self.cluster.wait_until_synced()
        wait_for_progress(self.applications, self.writers)

    @contextmanager
    def inject(self, fault: str, leader: Server, followers: list[Server]) -> Iterator[None]:
        """Injects a fault, and repairs it at the end of the block."""
        if fault == "kill":
            leader.kill()
            yield
            leader.start()
        elif fault == "stop":
            leader.set_paused(True)
            yield
            leader.set_paused(False)
        else:
            unreachable = [node.host for node in followers]
            if fault == "isolate":
                unreachable.append(self.network.clients)
            self.network.cut([leader.host], unreachable)
            yield
            self.network.heal()

    def finish(self) -> dict[str, list[int]]:
        """Stops the clients, and returns the lost writes of each library."""
        for client in [*self.writers, *(application.producer for application in self.applications)]:
            client.expect_running()
            client.kill()

        held_workers = {application: start_held_worker(application) for application in self.applications}
        master = wait_for_master(self.cluster.nodes)

        lost = {writer.name: check_writer(writer, master) for writer in self.writers}
        for application, held_worker in held_workers.items():
            lost[application.name] = check_application(application, held_worker)
        return lost


def start_held_worker(application: Application) -> Client:
    command = [*application.library.worker, f"{QUEUE_FLAGS[application.name]}={HELD_QUEUE}"]
    environment = {**application.environment, "PAUSE_SECONDS": "0"}
    worker = Client(application.lab, f"{application.name}-held-worker", command, environment)
    application.workers.append(worker)
    return worker


def check_writer(writer: Client, master: Server) -> list[int]:
    """Prints a writer's results, and returns its lost writes."""
    acknowledged = writer.jobs()
    lost = lost_writes(master, writer.name, acknowledged)
    print(f"  {writer.name}: {len(acknowledged)} writes acknowledged, {len(lost)} lost, {writer.count_failures()} writes failed")
    return lost


def check_application(application: Application, held_worker: Client) -> list[int]:
    """Prints a job library's results, and returns the acknowledged jobs of the held queue that did not run."""

    def missing_held_jobs() -> list[int]:
        return [number for number in application.missing_jobs() if number % 2 == 1]

    wait_while_shrinking(missing_held_jobs, TIMEOUT_S)
    application.wait_for_remaining_jobs()
    for worker in application.workers:
        worker.expect_running()

    lost = missing_held_jobs()
    application.print_results()
    print(f"    of these, the held queue ran {len(set(held_worker.jobs()))} jobs and lost {len(lost)}")
    return lost
