#!/usr/bin/env python3
"""Runs the services of compose.yaml with their exact commands and environment, as Compose resolves them."""

import argparse
import json
import os
import shutil
from pathlib import Path
from typing import Any

from load import Load, find_master, find_slot_owners, request
from sandbox import DIST, ENTRYPOINT, Container, Host, isolate, run, wait_until


def start(host: Host, name: str, service: dict[str, Any]) -> Container:
    mounts = [(host.volume(volume["source"]), volume["target"], volume.get("read_only", False)) for volume in service["volumes"]]
    container = Container(host, name, service.get("environment", {}), mounts)
    host.set_address(name, container.address)
    container.start([*(service.get("entrypoint") or ENTRYPOINT), *(service.get("command") or [])])
    return container


def resolve_services(compose: Path) -> dict[str, Any]:
    return dict(json.loads(run(compose, "--file", DIST / "compose.yaml", "config", "--format", "json"))["services"])


def test(host: Host, compose: Path) -> None:
    services = resolve_services(compose)
    first = start(host, "secrets", services.pop("secrets"))
    wait_until("the secrets", lambda: first.exit_code() == 0)
    nodes = {name: start(host, name, service) for name, service in services.items()}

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
    load = Load(ready, (host.volume("secrets") / "admin.token").read_text().strip())
    load.check("docker compose up")

    nodes["kvd-0"].stop(0)
    nodes["kvd-0"].remove()
    shutil.rmtree(host.volume("data-0"))
    nodes["kvd-0"] = start(host, "kvd-0", services["kvd-0"])
    wait_until_healthy()
    load.check("a node with a new volume", may_fail=True)

    for node in nodes.values():
        node.stop(60)
        node.remove()
    os.environ["KVD_PUBLISHED_HOST"] = "localhost"
    services = resolve_services(compose)
    del services["secrets"]
    nodes.update({name: start(host, name, service) for name, service in services.items()})
    wait_until_healthy()
    load.check("docker compose down, and up again", may_fail=True)
    published = {f"localhost:{service['ports'][1]['published']}" for service in services.values()}
    wait_for_master(published)
    if os.environ["KVD_PARTITIONS"] != "0":
        wait_until("the slots", lambda: all(find_slot_owners(node.address, load.token) == published for node in nodes.values()))
    load.stop()
    for node in nodes.values():
        node.stop(60)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=Path, required=True, help="the directory of kvd and kvcli")
    parser.add_argument("--tools", type=Path, required=True, help="the directory of docker-compose")
    parser.add_argument("--work", type=Path, required=True, help="a directory that the test empties and uses")
    parser.add_argument("--partitions", default="0", help="the value of KVD_PARTITIONS")
    options = parser.parse_args()
    isolate()
    os.environ["KVD_PARTITIONS"] = options.partitions
    test(Host(options.work, options.bin_dir), options.tools / "docker-compose")


if __name__ == "__main__":
    main()
