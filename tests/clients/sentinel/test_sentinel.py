"""Runs one scenario of sentinel.py, which starts this program in new namespaces and in an empty directory."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

from hosts import Network
from sentinel import JOB_LIBRARIES, parse_options
from sentinel_cluster import lost_writes, sentinel_addresses, start_cluster, wait_for_master
from sentinel_writers import writer
from workers_cluster import Cluster, Node, wait_until
from workers_libraries import LIBRARIES
from workers_scenario import Application, Client, client_environment, wait_for_progress, wait_for_remaining_jobs

# These values let the test pass on a busy machine, without elections or timeouts that no fault has caused.
ELECTION_TIMEOUT = "2s"
CLIENT_TIMEOUT_SECONDS = 2
WRITES_PER_SECOND = 10

# Celery and Sidekiq take jobs with BRPOP, which loses a job if its response is lost. They therefore push every other job to a
# queue that has no worker until the faults are over. A missing job of that queue is a lost write.
HELD_QUEUE = "held"
QUEUE_FLAGS = {"celery": "--queues", "sidekiq": "--queue"}


class Scenario:
    def __init__(self, network: Network, cluster: Cluster, writers: list[Client], applications: list[Application]) -> None:
        self.network = network
        self.cluster = cluster
        self.writers = writers
        self.applications = applications

    @contextmanager
    def fault(self, name: str, leader: Node) -> Iterator[None]:
        """Injects a fault, and repairs it at the end of the block."""
        followers = [host for host in self.network.servers if host != leader.host]

        if name == "kill":
            leader.kill()
            yield
            leader.start()
        elif name == "stop":
            leader.process.send_signal(signal.SIGSTOP)
            yield
            leader.process.send_signal(signal.SIGCONT)
        else:
            unreachable = followers if name == "split" else [*followers, self.network.clients]
            self.network.cut([leader.host], unreachable)
            yield
            self.network.heal()

    def fail_over(self, fault: str) -> None:
        """Checks that every client works while a fault persists, and after its repair."""
        master = wait_for_master(self.network.servers)
        leader = next(node for node in self.cluster.nodes if node.host == master.host)
        print(f"  {datetime.now(UTC):%H:%M:%S} {fault} the leader {leader.name}")

        started_at = time.monotonic()
        with self.fault(fault, leader):
            wait_for_master([host for host in self.network.servers if host != leader.host])
            wait_for_progress(self.applications, self.writers)
            print(f"  {datetime.now(UTC):%H:%M:%S} all clients have made progress, after {time.monotonic() - started_at:.0f} s")

        self.cluster.wait_until_healthy()
        wait_for_progress(self.applications, self.writers)

    def finish(self) -> None:
        """Stops the clients, and checks that no acknowledged write is missing."""
        for client in [*self.writers, *(application.producer for application in self.applications)]:
            client.stop()

        for application in self.applications:
            command = [*application.library.worker, f"{QUEUE_FLAGS[application.name]}={HELD_QUEUE}"]
            environment = {**application.environment, "PAUSE_SECONDS": "0"}
            application.workers.append(Client(f"{application.name}-held-worker", command, environment))

        lost = {client.name: self.check_writer(client) for client in self.writers}
        for application in self.applications:
            lost[application.name] = check_application(application)

        if any(lost.values()):
            raise SystemExit(f"error: these acknowledged writes are missing: {lost}")

    def check_writer(self, client: Client) -> list[int]:
        """Prints a writer's results, and returns its lost writes."""
        acknowledged = client.jobs()
        failed = max(acknowledged) + 1 - len(acknowledged)
        lost = lost_writes(wait_for_master(self.network.servers), client.name, acknowledged)

        print(f"  {client.name}: {len(acknowledged)} writes acknowledged, {len(lost)} lost, {failed} writes failed")
        return lost


def check_application(application: Application) -> list[int]:
    """Prints a job library's results, and returns the acknowledged jobs of the held queue that did not run."""

    def missing_held_jobs() -> list[int]:
        return [number for number in application.missing_jobs() if number % 2 == 1]

    # The timeout applies to each job.
    while missing := missing_held_jobs():
        if not wait_until(lambda: missing_held_jobs() != missing):
            break
    wait_for_remaining_jobs(application)

    for worker in application.workers:
        worker.check_is_running()

    lost = missing_held_jobs()
    held_worker = application.workers[-1]
    application.report()
    print(f"    of these, the held queue ran {len(set(held_worker.jobs()))} jobs and lost {len(lost)}")
    return lost


def main() -> None:
    options = parse_options()
    network = Network()
    flags = [f"--set=cluster.election_timeout={ELECTION_TIMEOUT}"]
    cluster = start_cluster(options.bin_dir, network, options.mode == ["partitions"], flags)
    wait_for_master(network.servers)

    environment = client_environment(WRITES_PER_SECOND, cluster.is_partitioned)
    environment["SENTINELS"] = sentinel_addresses(network)
    environment["TIMEOUT_SECONDS"] = str(CLIENT_TIMEOUT_SECONDS)
    environment["HELD_QUEUE"] = HELD_QUEUE

    writers = []
    applications = []
    for name in options.library:
        if name in JOB_LIBRARIES:
            applications.append(Application(name, LIBRARIES[name](options.work), environment, worker_count=1))
        else:
            writers.append(Client(name, writer(name, options.work, options.jedis_class_path).command, environment))
    wait_for_progress(applications, writers)

    scenario = Scenario(network, cluster, writers, applications)
    for fault in options.fault * options.count:
        scenario.fail_over(fault)
    scenario.finish()


if __name__ == "__main__":
    main()
