#!/usr/bin/env python3
"""Installs the Helm chart in each mode, and changes it under checked load. The logs stay in the work directory."""

import argparse
import base64
import json
import secrets
import shutil
import time
from pathlib import Path
from typing import Any

from kubelet import Kubernetes, Pod
from load import Load, find_master, request
from sandbox import DIST, Host, isolate, run, wait_until

MODES = ["standalone", "cluster", "partitioned"]

# Stands in for the Prometheus Operator's definition of a PodMonitor, and accepts any fields.
ANY_FIELDS = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
POD_MONITOR = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "podmonitors.monitoring.coreos.com"},
    "spec": {
        "group": "monitoring.coreos.com",
        "scope": "Namespaced",
        "names": {"kind": "PodMonitor", "plural": "podmonitors"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": ANY_FIELDS}],
    },
}


class Release:
    """A release in a namespace of its own, which admits only pods that meet the restricted security standard."""

    def __init__(self, cluster: Kubernetes, mode: str) -> None:
        self.cluster, self.namespace, self.replicas = cluster, mode, 1 if mode == "standalone" else 3
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        cluster.call("POST", "namespaces", {"metadata": {"name": mode, "labels": labels}})

    def tool(self, name: str, *arguments: object) -> str:
        return run(self.cluster.tools / name, "--namespace", self.namespace, *arguments)

    def apply(self, *values: str) -> None:
        options = [f"--set={value}" for value in (f"mode={self.namespace}", f"replicas={self.replicas}", *values)]
        self.tool("helm", "upgrade", "--install", "--reuse-values", "kvd", DIST / "helm/kvd", *options)
        self.tool("kubectl", "rollout", "status", "statefulset/kvd", "--timeout=300s")
        wait_until("the pods", lambda: len(self.pods()) == self.replicas)

    def expect_refusal(self, value: str, message: str) -> None:
        try:
            self.apply(value)
        except RuntimeError as error:
            assert message in str(error), error
        else:
            raise AssertionError(f"the chart accepts {value}")

    def pods(self) -> list[Pod]:
        return self.cluster.serving(self.namespace)

    def secret(self, key: str) -> str:
        return base64.b64decode(self.cluster.call("GET", f"namespaces/{self.namespace}/secrets/kvd")["data"][key]).decode()

    def set_secrets(self, values: dict[str, str | None]) -> None:
        data = {key: value and base64.b64encode(value.encode()).decode() for key, value in values.items()}
        self.cluster.call("PATCH", f"namespaces/{self.namespace}/secrets/kvd", {"data": data})

    def get(self, pod: Pod, path: str) -> dict[str, Any]:
        status, text = request(pod.container.address, "GET", path, self.secret("admin.token"))
        return dict(json.loads(text)) if status == 200 else {}

    def wait_until_healthy(self) -> None:
        def is_healthy(pod: Pod) -> bool:
            members = self.get(pod, "/v1/cluster").get("members", [])
            return len(members) == self.replicas and bool(self.get(pod, "/v1/health").get("healthy"))

        wait_until("full redundancy", lambda: len(pods := self.pods()) == self.replicas and all(map(is_healthy, pods)))

    def uninstall(self) -> None:
        pods = self.pods()
        self.tool("helm", "uninstall", "kvd")
        # All pods stop together, so none of them may wait for its grace period.
        wait_until("the pods to stop", lambda: all(pod.container.exit_code() is not None for pod in pods), 90)


def test_standalone(release: Release) -> None:
    directory = release.cluster.host.work / "tls"
    run(release.cluster.host.bin_dir / "kvd", "cert", "new", directory, "--host", "kvd.standalone.svc")
    release.tool(
        "kubectl", "create", "secret", "tls", "kvd-tls", f"--cert={directory}/server.pem", f"--key={directory}/server.key"
    )
    release.cluster.host.is_ipv6 = True
    release.apply("tls.secretName=kvd-tls", "ipv6=true", "userId=1000660000")
    token = release.secret("admin.token")
    assert request(release.pods()[0].container.address, "PUT", "/v1/keys/k", "", "v", tls=True)[0] == 401
    assert request(release.pods()[0].container.address, "PUT", "/v1/keys/k", token, "v", tls=True)[0] == 201
    release.apply("settings.history.versions=2", "settings.http.allowed_hosts=kv.example.com")
    container = release.pods()[0].container
    assert container.execute("/bin/kvcli", "get", "k").strip() == "v"
    container.execute("/bin/kvd", "token", "create", "app", "--read")
    container.execute("/bin/kvd", "token", "revoke", "app")
    assert request(release.pods()[0].container.address, "GET", "/v1/keys/k", token, tls=True) == (200, "v")
    print("ok: a standalone server with TLS, IPv6 and another user keeps its data and its token across an upgrade", flush=True)

    run(release.cluster.tools / "kubectl", "create", "--filename=-", stdin=json.dumps(POD_MONITOR))
    wait_until("the definition", lambda: "podmonitors" in release.tool("kubectl", "api-resources"))
    release.apply("monitoring.podMonitor=true")
    assert "key: tls.crt" in release.tool("helm", "get", "manifest", "kvd")
    authority = base64.b64encode((directory / "ca.pem").read_bytes()).decode()
    release.cluster.call("PATCH", "namespaces/standalone/secrets/kvd-tls", {"data": {"ca.crt": authority}})
    release.apply()
    assert "key: ca.crt" in release.tool("helm", "get", "manifest", "kvd")
    print("ok: Prometheus is given a certificate that the TLS Secret has", flush=True)

    pods = release.pods()
    release.tool("kubectl", "delete", "statefulset", "kvd", "--cascade=orphan")
    release.apply("storage.size=16Gi")
    assert release.pods() == pods, "a pod was replaced"
    print("ok: storage.size can be changed without a restart", flush=True)


def rotate_secret(release: Release) -> None:
    def apply(values: dict[str, str | None]) -> None:
        logs = [release.cluster.host.work / "logs" / f"{pod.container.name}.log" for pod in release.pods()]
        before = [log.read_text().count("the cluster secrets have changed") for log in logs]
        release.set_secrets(values)
        for log, count in zip(logs, before, strict=True):
            wait_until("the new secret", lambda: log.read_text().count("the cluster secrets have changed") > count)  # noqa: B023
        release.wait_until_healthy()

    new = secrets.token_hex()
    apply({"cluster.secret.extra": new})
    apply({"cluster.secret": new, "cluster.secret.extra": None})


def test_cluster(release: Release) -> None:
    cluster, mode = release.cluster, release.namespace

    def check(step: str, *, may_fail: bool = False) -> None:
        release.wait_until_healthy()
        load.check(f"{mode}: {step}", may_fail=may_fail)

    cluster.host.is_ipv6 = mode == "partitioned"
    release.apply("zones=true", "sentinel.enabled=true", *(["partitions=4", "ipv6=true"] if mode == "partitioned" else []))
    if mode == "partitioned":
        release.expect_refusal("partitions=6", "has 4 partitions, which cannot be changed to 6")
    load = Load(lambda: [pod.container.address for pod in release.pods()], release.secret("admin.token"))
    check("the first start")
    pod_addresses = {f"kvd-{number}.kvd-nodes.{mode}.svc.cluster.local:6679" for number in range(release.replicas)}
    wait_until("the master", lambda: all(find_master(pod.container.address) in pod_addresses for pod in release.pods()))
    assert "healthy" in release.pods()[0].container.execute("/bin/kvcli", "status", "--json")
    assert "kvd_" in release.pods()[0].container.execute("/bin/kvd", "token", "create", "app", "--read")

    rotate_secret(release)
    check("a rotation of the cluster secret")

    old = release.pods()
    release.apply("settings.log.level=info")
    assert not set(old) & set(release.pods()), "a pod was not replaced"
    check("a rolling update")

    release.replicas = 5
    release.apply()
    check("scaling from 3 to 5")
    assert not any(pod.restarts for pod in release.pods()), "a container has restarted"

    cluster.failed_zones.add("a")
    for pod in (pod for pod in release.pods() if pod.zone == "a"):
        pod.container.stop(0)
    wait_until("the probes to fail", lambda: len(release.pods()) == 3)
    load.check(f"{mode}: losing a zone", may_fail=True)
    time.sleep(3)
    load.check(f"{mode}: running without that zone")
    cluster.failed_zones.clear()
    check("the return of the zone")

    release.replicas = 3
    release.apply()
    check("scaling from 5 to 3")

    victim = release.pods()[0]
    cluster.failed_zones.add(victim.zone)
    victim.container.stop(0)
    release.tool("kubectl", "delete", "pod", victim.name, "--wait=false")
    for path in cluster.host.volume(f"{mode}-data-{victim.name}").iterdir():
        shutil.rmtree(path)
    cluster.failed_zones.clear()
    wait_until("the new pod", lambda: victim not in release.pods())
    check("a lost volume", may_fail=True)

    release.replicas = 5
    release.apply()
    check("scaling up again, onto the retained volumes")
    load.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=Path, required=True, help="the directory of kvd and kvcli")
    parser.add_argument("--tools", type=Path, required=True, help="the directory of etcd, helm, kubectl and the control plane")
    parser.add_argument("--work", type=Path, required=True, help="a directory that the test empties and uses")
    parser.add_argument("--only", nargs="+", choices=MODES, default=MODES)
    options = parser.parse_args()
    isolate()
    cluster = Kubernetes(Host(options.work, options.bin_dir), options.tools.resolve())
    for mode in options.only:
        release = Release(cluster, mode)
        (test_standalone if mode == "standalone" else test_cluster)(release)
        release.uninstall()


if __name__ == "__main__":
    main()
