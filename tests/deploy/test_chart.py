"""Installs the Helm chart in each mode, and changes it under checked load."""

import base64
import json
import secrets
import shutil
import socket
import ssl
import time
from typing import Any

import pytest

from deploy.kubelet import Kubernetes, Pod, kubernetes_program
from deploy.load import Load, find_master, request
from deploy.sandbox import CHART, Sandbox
from harness.checks import Failure, wait_until
from harness.cluster import Mode
from harness.commands import output
from harness.network import Network
from harness.process import Lab
from harness.programs import program

pytestmark = [pytest.mark.isolated, pytest.mark.root, pytest.mark.long, pytest.mark.needs("helm", "kube-apiserver", "openssl")]

CHART_MODES = {Mode.STANDALONE: "standalone", Mode.CLUSTER: "cluster", Mode.PARTITIONS: "partitioned"}

# helm and kubectl have timeouts of their own, of five minutes.
TOOL_TIMEOUT_S = 360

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

    def __init__(self, cluster: Kubernetes, mode: Mode) -> None:
        self.cluster = cluster
        self.namespace = CHART_MODES[mode]
        self.replicas = 1 if mode is Mode.STANDALONE else 3

        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        cluster.call("POST", "namespaces", {"metadata": {"name": self.namespace, "labels": labels}})
        self.options = [f"--kubeconfig={cluster.config}", f"--namespace={self.namespace}"]

    def helm(self, *arguments: object) -> str:
        return output(program("helm"), *self.options, *arguments, timeout_s=TOOL_TIMEOUT_S)

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return output(kubernetes_program("kubectl"), *self.options, *arguments, stdin=stdin, timeout_s=TOOL_TIMEOUT_S)

    def apply(self, *values: str, reuse: bool = True) -> None:
        options = [f"--set={value}" for value in (f"mode={self.namespace}", f"replicas={self.replicas}", *values)]
        self.helm("upgrade", "--install", "--reuse-values" if reuse else "--reset-values", "kvd", CHART, *options)
        self.kubectl("rollout", "status", "statefulset/kvd", "--timeout=300s")
        wait_until("the pods", lambda: len(self.pods()) == self.replicas)

    def pods(self) -> list[Pod]:
        return self.cluster.serving(self.namespace)

    def secret(self, key: str) -> str:
        return base64.b64decode(self.cluster.call("GET", f"namespaces/{self.namespace}/secrets/kvd")["data"][key]).decode()

    def set_secrets(self, values: dict[str, str | None]) -> None:
        data = {key: value and base64.b64encode(value.encode()).decode() for key, value in values.items()}
        self.cluster.call("PATCH", f"namespaces/{self.namespace}/secrets/kvd", {"data": data})

    def get(self, pod: Pod, path: str) -> dict[str, Any]:
        status, text = request(pod.container.address, "GET", path, self.secret("admin.token"), tls=True)
        return dict(json.loads(text)) if status == 200 else {}

    def wait_until_healthy(self) -> None:
        def is_healthy(pod: Pod) -> bool:
            members = self.get(pod, "/v1/cluster").get("members", [])
            return len(members) == self.replicas and bool(self.get(pod, "/v1/health").get("healthy"))

        wait_until("full redundancy", lambda: len(pods := self.pods()) == self.replicas and all(map(is_healthy, pods)))

    def uninstall(self) -> None:
        pods = self.pods()
        self.helm("uninstall", "kvd")
        # All pods stop together, so none of them may wait for its grace period.
        wait_until("the pods to stop", lambda: not any(pod.container.is_running() for pod in pods), 90)


@pytest.fixture
def release(lab: Lab, network: Network, mode: Mode) -> Release:
    return Release(Kubernetes(Sandbox(lab, network)), mode)


@pytest.mark.parametrize("mode", [Mode.STANDALONE])
def test_standalone(lab: Lab, release: Release) -> None:
    directory = lab.directory / "tls"
    output(lab.kvd, "cert", "new", directory, "--host", "kvd.standalone.svc")
    release.kubectl("create", "secret", "tls", "kvd-tls", f"--cert={directory}/server.pem", f"--key={directory}/server.key")

    # A server with TLS, IPv6 and another user keeps its data and its token across an upgrade.
    release.cluster.sandbox.is_ipv6 = True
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

    # Prometheus is given a certificate that the TLS Secret has.
    release.kubectl("create", "--filename=-", stdin=json.dumps(POD_MONITOR))
    wait_until("the definition", lambda: "podmonitors" in release.kubectl("api-resources"))
    release.apply("monitoring.podMonitor=true")
    assert "key: tls.crt" in release.helm("get", "manifest", "kvd")
    authority = base64.b64encode((directory / "ca.pem").read_bytes()).decode()
    release.cluster.call("PATCH", "namespaces/standalone/secrets/kvd-tls", {"data": {"ca.crt": authority}})
    release.apply()
    assert "key: ca.crt" in release.helm("get", "manifest", "kvd")

    # storage.size can be changed without a restart.
    pods = release.pods()
    release.kubectl("delete", "statefulset", "kvd", "--cascade=orphan")
    release.apply("storage.size=16Gi")
    assert release.pods() == pods, "a pod was replaced"

    release.uninstall()


@pytest.mark.parametrize("mode", [Mode.STANDALONE])
def test_tls_changes_only_on_request(lab: Lab, release: Release) -> None:
    def certificate() -> dict[str, str]:
        return dict(release.cluster.call("GET", "namespaces/standalone/secrets/kvd-generated-tls")["data"])

    def status(*, tls: bool) -> int:
        return request(release.pods()[0].container.address, "GET", "/v1/info", release.secret("admin.token"), tls=tls)[0]

    def expect_refusal() -> None:
        with pytest.raises(Failure, match="this release has no generated certificate"):
            release.apply(reuse=False)

    # A new release uses TLS, and a client that trusts the generated authority can verify the server.
    release.apply()
    generated = certificate()
    context = ssl.create_default_context(cadata=base64.b64decode(generated["ca.crt"]).decode())
    for port in (7480, 6679):
        with socket.create_connection((release.pods()[0].container.address, port)) as connection:
            context.wrap_socket(connection, server_hostname="kvd.standalone.svc").close()
    assert status(tls=True) == 200
    assert status(tls=False) != 200

    for values, reuse in [((), True), ((), False), (("tls.enabled=true",), False)]:
        release.apply(*values, reuse=reuse)
        assert certificate() == generated

    # Plain text stays until the values ask for TLS.
    release.apply("tls.enabled=false")
    assert status(tls=False) == 200
    expect_refusal()
    release.apply("tls.enabled=true")
    assert status(tls=True) == 200

    # An upgrade that forgets the release's own certificate does not replace it.
    directory = lab.directory / "tls"
    output(lab.kvd, "cert", "new", directory, "--host", "kvd.standalone.svc")
    release.kubectl("create", "secret", "tls", "own", f"--cert={directory}/server.pem", f"--key={directory}/server.key")
    release.apply("tls.secretName=own", reuse=False)
    expect_refusal()

    release.uninstall()


@pytest.mark.parametrize("mode", [Mode.PARTITIONS])
def test_an_upgrade_keeps_the_number_of_partitions(release: Release) -> None:
    def upgrade(*options: str) -> str:
        release.helm("upgrade", "--install", "--no-hooks", "kvd", CHART, "--set=mode=partitioned", *options)
        return release.helm("get", "manifest", "kvd")

    installed = upgrade("--set=partitions=64")
    assert "cluster.partitions = 64\n" in installed
    assert upgrade("--reset-values") == installed
    assert upgrade("--reuse-values") == installed
    with pytest.raises(Failure, match="has 64 partitions, which cannot be changed to 12"):
        upgrade("--set=partitions=12")


def rotate_secret(release: Release) -> None:
    pods = release.pods()

    def count_changes() -> list[int]:
        return [pod.container.log.read_text().count("the cluster secrets have changed") for pod in pods]

    def apply(values: dict[str, str | None]) -> None:
        before = count_changes()
        release.set_secrets(values)
        wait_until("the new secret", lambda: all(now > then for now, then in zip(count_changes(), before, strict=True)))
        release.wait_until_healthy()

    new = secrets.token_hex()
    apply({"cluster.secret.extra": new})
    apply({"cluster.secret": new, "cluster.secret.extra": None})


def test_cluster(release: Release, mode: Mode) -> None:
    cluster = release.cluster

    def check(step: str, *, may_fail: bool = False) -> None:
        release.wait_until_healthy()
        load.check(step, may_fail=may_fail)

    if mode is Mode.PARTITIONS:
        cluster.sandbox.is_ipv6 = True
        release.apply("zones=true", "sentinel.enabled=true", "partitions=4", "ipv6=true")
        with pytest.raises(Failure, match="has 4 partitions, which cannot be changed to 6"):
            release.apply("partitions=6")
    else:
        release.apply("zones=true", "sentinel.enabled=true")

    load = Load(lambda: [pod.container.address for pod in release.pods()], release.secret("admin.token"), tls=True)
    check("the first start")
    pod_addresses = {f"kvd-{number}.kvd-nodes.{release.namespace}.svc.cluster.local:6679" for number in range(release.replicas)}
    wait_until("the master", lambda: all(find_master(pod.container.address, tls=True) in pod_addresses for pod in release.pods()))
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
        pod.container.kill()
    wait_until("the probes to fail", lambda: len(release.pods()) == 3)
    load.check("losing a zone", may_fail=True)
    time.sleep(3)
    load.check("running without that zone")
    cluster.failed_zones.clear()
    check("the return of the zone")

    release.replicas = 3
    release.apply()
    check("scaling from 5 to 3")

    victim = release.pods()[0]
    cluster.failed_zones.add(victim.zone)
    victim.container.kill()
    release.kubectl("delete", "pod", victim.name, "--wait=false")
    for path in cluster.sandbox.volume(f"{release.namespace}-data-{victim.name}").iterdir():
        shutil.rmtree(path)
    cluster.failed_zones.clear()
    wait_until("the new pod", lambda: victim not in release.pods())
    check("a lost volume", may_fail=True)

    release.replicas = 5
    release.apply()
    check("scaling up again, onto the retained volumes")
    load.stop()

    release.uninstall()
