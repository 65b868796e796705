"""Runs the services of compose.yaml with their exact commands and environment, as Compose resolves them."""

import json
import shutil
from typing import Any

import pytest

from deploy.load import Load, find_master, find_slot_owners, request
from deploy.sandbox import COMPOSE_FILE, ENTRYPOINT, Container, Mount, Sandbox
from harness.checks import wait_until
from harness.commands import output
from harness.network import Network
from harness.process import Lab
from harness.programs import program

pytestmark = [pytest.mark.isolated, pytest.mark.root, pytest.mark.long, pytest.mark.needs("docker-compose")]

GRACE_PERIOD_S = 60


def resolve_services(variables: dict[str, str]) -> dict[str, Any]:
    config = output(program("docker-compose"), "--file", COMPOSE_FILE, "config", "--format=json", environment=variables)
    return dict(json.loads(config)["services"])


def start(sandbox: Sandbox, name: str, service: dict[str, Any]) -> Container:
    command = [*(service.get("entrypoint") or ENTRYPOINT), *(service.get("command") or [])]
    mounts = [Mount(sandbox.volume(each["source"]), each["target"], each.get("read_only", False)) for each in service["volumes"]]
    container = Container(sandbox, name, command, service.get("environment", {}), mounts)

    sandbox.set_address(name, container.address)
    container.start()
    return container


@pytest.mark.parametrize("partitions", [0, 4])
def test_services_keep_their_data(lab: Lab, network: Network, partitions: int) -> None:
    sandbox = Sandbox(lab, network)
    variables = {"KVD_PARTITIONS": str(partitions)}
    services = resolve_services(variables)
    start(sandbox, "secrets", services.pop("secrets")).wait_for_success()
    nodes = {name: start(sandbox, name, service) for name, service in services.items()}

    def ready() -> list[str]:
        return [node.address for node in list(nodes.values()) if request(node.address, "GET", "/readyz", timeout=1)[0] == 200]

    def wait_until_healthy() -> None:
        wait_until("the nodes", lambda: len(ready()) == 3)
        for node in nodes.values():
            node.execute("/bin/kvcli", "status", "--wait")
            node.execute("/bin/kvd", "status")

    def wait_for_master(addresses: set[str]) -> None:
        wait_until("the master", lambda: all(find_master(node.address) in addresses for node in nodes.values()))

    wait_until_healthy()
    wait_for_master({f"{name}:6679" for name in nodes})
    for name, node in nodes.items():
        assert services[name]["ports"][0]["target"] == 7480
        assert request(node.address, "GET", "/ui/")[0] == 200
        assert request(node.address, "GET", "/v1/keys/k")[0] == 401
    load = Load(ready, (sandbox.volume("secrets") / "admin.token").read_text().strip())
    load.check("docker compose up")

    nodes["kvd-0"].kill()
    network.disconnect(nodes["kvd-0"].host)
    shutil.rmtree(sandbox.volume("data-0"))
    nodes["kvd-0"] = start(sandbox, "kvd-0", services["kvd-0"])
    wait_until_healthy()
    load.check("a node with a new volume", may_fail=True)

    for node in nodes.values():
        node.terminate(GRACE_PERIOD_S)
        network.disconnect(node.host)
    services = resolve_services(variables | {"KVD_PUBLISHED_HOST": "localhost"})
    del services["secrets"]
    nodes.update({name: start(sandbox, name, service) for name, service in services.items()})
    wait_until_healthy()
    load.check("docker compose down, and up again", may_fail=True)

    published = {f"localhost:{service['ports'][1]['published']}" for service in services.values()}
    wait_for_master(published)
    if partitions:
        wait_until("the slots", lambda: all(find_slot_owners(node.address, load.token) == published for node in nodes.values()))
    load.stop()
