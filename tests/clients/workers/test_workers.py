"""Runs one scenario of workers.py, which starts this program in new namespaces and in an empty directory.

Arguments: BIN_DIR WORK MODE CHANGE COUNT RATE LIBRARY...
"""

import os
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from install import output
from workers_cluster import BALANCER_ADDRESS, HASH_TAG, TIMEOUT_SECONDS, Cluster, Node, spawn, wait_until
from workers_libraries import LIBRARIES, Library

WORKERS_PER_LIBRARY = 2

# A worker holds at most 10 jobs at a time, so it can run this many only if it still takes jobs from the store.
PROGRESS_JOBS = 12


class Client:
    """A producer or a worker. It is never restarted."""

    def __init__(self, name: str, command: list[str | Path], environment: dict[str, str]) -> None:
        self.name = name
        self.record = Path(f"{name}.jobs").resolve()
        self.record.touch()

        arguments = [str(argument).replace("{name}", name) for argument in command]
        self.process = spawn(name, arguments, {**environment, "RECORD": str(self.record)})

    def jobs(self) -> list[int]:
        complete_lines = self.record.read_text().split("\n")[:-1]
        return [int(line) for line in complete_lines]

    def newest_job(self) -> int:
        return max(self.jobs(), default=-1)

    def check_is_running(self) -> None:
        if self.process.poll() is not None:
            raise SystemExit(f"error: {self.name} exited with status {self.process.returncode}; see {self.name}.log")

    def stop(self) -> None:
        self.check_is_running()
        self.process.kill()
        self.process.wait()

    def wait_for_jobs(self, count: int) -> None:
        """Waits until this process has handled `count` jobs in total. The timeout applies to each job."""

        def has_more_jobs() -> bool:
            self.check_is_running()
            return len(self.jobs()) > handled

        while (handled := len(self.jobs())) < count:
            if not wait_until(has_more_jobs):
                raise SystemExit(f"error: {self.name} handled no job for {TIMEOUT_SECONDS} s; see {self.name}.log")


def client_environment(rate: int, is_partitioned: bool) -> dict[str, str]:
    """Returns the environment of the clients, except for the variables that say where the servers are."""
    environment = {**os.environ, "PAUSE_SECONDS": str(1 / rate)}
    if is_partitioned:
        environment["HASH_TAG"] = HASH_TAG
    return environment


class Application:
    """The producer and the workers of one library."""

    def __init__(self, name: str, library: Library, environment: dict[str, str], worker_count: int) -> None:
        self.name = name
        self.library = library
        self.environment = {**environment, **library.environment}

        self.workers = [Client(f"{name}-worker-{index}", library.worker, self.environment) for index in range(worker_count)]
        self.producer = Client(f"{name}-producer", library.producer, self.environment)

    def executed_jobs(self) -> list[int]:
        return [number for worker in self.workers for number in worker.jobs()]

    def missing_jobs(self) -> list[int]:
        """Returns the acknowledged jobs that no worker has run."""
        return sorted(set(self.producer.jobs()) - set(self.executed_jobs()))

    def reserved_jobs(self) -> set[int]:
        if self.library.list_reserved is None:
            return set()
        return {int(line) for line in output(*self.library.list_reserved, env=self.environment).split()}

    def report(self) -> None:
        acknowledged = self.producer.jobs()
        failed_pushes = max(acknowledged) + 1 - len(acknowledged)
        executed = self.executed_jobs()
        repeats = len(executed) - len(set(executed))

        missing = set(self.missing_jobs())
        lost = missing - self.reserved_jobs()
        print(
            f"  {self.name}: {len(acknowledged)} jobs acknowledged, {len(lost)} lost, {len(missing - lost)} still reserved, "
            f"{repeats} repeated, {failed_pushes} pushes failed"
        )


def wait_for_progress(applications: list[Application], other_clients: Sequence[Client] = ()) -> None:
    """Waits until every producer and worker has handled further jobs. This also detects a worker that hangs."""
    clients = [client for application in applications for client in [application.producer, *application.workers]]
    targets = {client: len(client.jobs()) + PROGRESS_JOBS for client in [*other_clients, *clients]}

    for client, count in targets.items():
        client.wait_for_jobs(count)


class Scenario:
    def __init__(self, cluster: Cluster, applications: list[Application], is_planned: bool) -> None:
        self.cluster = cluster
        self.applications = applications
        self.is_planned = is_planned

    def log(self, action: str) -> None:
        """Prints an action with its time and the newest jobs, which relate the logs and any lost job to the action."""
        newest_jobs = ", ".join(f"{each.name} {each.producer.newest_job()}" for each in self.applications)
        print(f"  {datetime.now(UTC):%H:%M:%S} {action}, at the jobs {newest_jobs}")

    def restart(self, node: Node, role: str) -> None:
        """Stops or kills a node, and starts it again once the other nodes have a leader."""
        if self.is_planned:
            self.log(f"stop {role} {node.name}")
            node.stop()
        else:
            self.log(f"kill {role} {node.name}")
            node.kill()

        self.cluster.queue_leader()
        node.start()
        self.cluster.wait_until_healthy()
        wait_for_progress(self.applications)

    def transfer(self, target: Node, role: str) -> None:
        self.log(f"make {target.name} {role}")
        self.cluster.transfer_leadership(target)
        wait_for_progress(self.applications)

    def follower(self, index: int) -> Node:
        leader = self.cluster.queue_leader()
        followers = [node for node in self.cluster.nodes if node is not leader]
        return followers[index % len(followers)]

    def change_leader(self, number: int) -> None:
        """Moves the leadership of the queues to another node."""
        # Clients also reach the queues through the followers, and would otherwise gather on a node that never stops.
        if number % 4 == 0:
            self.restart(self.follower(number // 4), "the follower")

        is_odd = number % 2 == 1
        if self.is_planned and is_odd and not self.cluster.is_partitioned:
            self.transfer(self.follower(number // 2), f"the leader (change {number})")
            return

        # No command moves the leader of one partition, so every change with partitions stops a node.
        if is_odd and self.cluster.is_partitioned:
            self.transfer(self.cluster.nodes[number % len(self.cluster.nodes)], "the leader of the nodes' group")
        self.restart(self.cluster.queue_leader(), f"the leader (change {number})")

    def finish(self) -> None:
        """Stops the producers, waits for the remaining jobs, and checks the results."""
        for application in self.applications:
            application.producer.stop()

        for application in self.applications:
            wait_for_remaining_jobs(application)
            application.report()

        for application in self.applications:
            for worker in application.workers:
                worker.check_is_running()

        missing = {each.name: jobs for each in self.applications if (jobs := each.missing_jobs())}
        if missing and self.is_planned:
            raise SystemExit(f"error: after planned changes, these acknowledged jobs did not run: {missing}")


def wait_for_remaining_jobs(application: Application) -> None:
    """Waits until all acknowledged jobs have run, or until the library has run none for its recovery time."""
    while missing := application.missing_jobs():
        if not wait_until(lambda: application.missing_jobs() != missing, application.library.recovery_seconds):
            return


def main() -> None:
    bin_dir, work, mode, change, count, rate, *libraries = sys.argv[1:]
    output("ip", "link", "set", "lo", "up")

    cluster = Cluster(Path(bin_dir), is_partitioned=mode == "partitions")
    cluster.start_balancer()

    environment = client_environment(int(rate), cluster.is_partitioned)
    environment["SERVER_URL"] = f"redis://{BALANCER_ADDRESS}"
    applications = [Application(name, LIBRARIES[name](Path(work)), environment, WORKERS_PER_LIBRARY) for name in libraries]
    wait_for_progress(applications)

    scenario = Scenario(cluster, applications, is_planned=change == "planned")
    for number in range(1, int(count) + 1):
        scenario.change_leader(number)
    scenario.finish()


if __name__ == "__main__":
    main()
