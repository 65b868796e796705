"""Runs busy Celery, BullMQ and Sidekiq workers through leader changes, with and without partitions.

No worker may exit or stop taking jobs. Planned changes must also lose no acknowledged job.
"""

from dataclasses import dataclass

import pytest

from clients.workers.applications import HASH_TAG, LIBRARY_PROGRAMS, Application, client_environment, log, wait_for_progress
from clients.workers.options import parametrize_libraries
from harness.balancer import Balancer
from harness.cluster import Cluster, Mode
from harness.commands import describe
from harness.process import Lab
from harness.server import Server

DEFAULT_CHANGES = 20
WORKERS_PER_LIBRARY = 2


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    parametrize_libraries(metafunc, LIBRARY_PROGRAMS, default=list(LIBRARY_PROGRAMS))


@pytest.mark.isolated
@pytest.mark.long
@pytest.mark.needs("haproxy")
@pytest.mark.parametrize("change", ["planned", "kill"])
def test_workers_survive_leader_changes(
    lab: Lab, cluster: Cluster[Server], change: str, libraries: list[str], pytestconfig: pytest.Config
) -> None:
    count = pytestconfig.option.count or DEFAULT_CHANGES
    print(f"\n{cluster.mode}, {change}: {count} leader changes", flush=True)

    environment = client_environment(cluster.mode, pytestconfig.option.rate)
    environment["SERVER_URL"] = f"redis://{Balancer(lab, cluster.nodes).address}"
    applications = [Application(lab, name, environment, WORKERS_PER_LIBRARY) for name in libraries]
    wait_for_progress(applications)

    scenario = Scenario(cluster, applications, is_planned=change == "planned")
    for number in range(1, count + 1):
        scenario.change_leader(number)
    scenario.finish()

    if scenario.is_planned:
        missing = {each.name: jobs for each in applications if (jobs := each.missing_jobs())}
        assert not missing, f"after planned changes, these acknowledged jobs did not run: {missing}"


@dataclass(frozen=True)
class Scenario:
    cluster: Cluster[Server]
    applications: list[Application]
    is_planned: bool

    def change_leader(self, number: int) -> None:
        """Moves the leadership of the queues to another node."""
        # Clients also reach the queues through the followers, and would otherwise gather on a node that never stops.
        if number % 4 == 0:
            self.restart(self.follower(number // 4), "the follower")

        is_odd = number % 2 == 1
        if self.is_planned and is_odd and self.cluster.mode is Mode.CLUSTER:
            self.transfer(self.follower(number // 2), f"the leader (change {number})")
            return

        # No command moves the leader of one partition, so every change with partitions stops a node.
        if is_odd and self.cluster.mode is Mode.PARTITIONS:
            self.transfer(self.cluster.nodes[number % len(self.cluster.nodes)], "the leader of the nodes' group")
        self.restart(self.cluster.leader(HASH_TAG), f"the leader (change {number})")

    def follower(self, index: int) -> Server:
        leader = self.cluster.leader(HASH_TAG)
        followers = [node for node in self.cluster.nodes if node is not leader]
        return followers[index % len(followers)]

    def restart(self, node: Server, role: str) -> None:
        """Kills a node or stops it as the manual recommends, and starts it again once the other nodes have a leader."""
        if self.is_planned:
            self.announce(f"stop {role} {node.name}")
            drain = node.kvd("cluster", "drain")
            assert drain.returncode == 0, describe(drain)
            node.stop()
        else:
            self.announce(f"kill {role} {node.name}")
            node.kill()

        self.cluster.leader(HASH_TAG)
        node.start()
        self.cluster.wait_until_synced()
        wait_for_progress(self.applications)

    def transfer(self, target: Server, role: str) -> None:
        """Runs `kvcli member lead`. With partitions, this moves the leader of the nodes' group, which relays pub/sub."""
        self.announce(f"make {target.name} {role}")
        lead = target.kvcli("member", "lead", target.cluster_address)
        assert lead.returncode == 0, describe(lead)
        wait_for_progress(self.applications)

    def announce(self, action: str) -> None:
        """Logs an action with the newest jobs, which relate any lost job to the action."""
        newest_jobs = ", ".join(f"{each.name} {max(each.producer.jobs())}" for each in self.applications)
        log(f"{action}, at the jobs {newest_jobs}")

    def finish(self) -> None:
        """Stops the producers, waits for the remaining jobs, and checks that no client has exited."""
        for application in self.applications:
            application.producer.expect_running()
            application.producer.kill()

        for application in self.applications:
            application.wait_for_remaining_jobs()
            application.print_results()

        for application in self.applications:
            for worker in application.workers:
                worker.expect_running()
