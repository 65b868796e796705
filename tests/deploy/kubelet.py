"""The real API server and controllers of Kubernetes, with a substitute for the scheduler and the kubelet.

The substitute starts each pod as a sandbox container, keeps its ConfigMap and Secret volumes current, restarts it, and runs its
probes and its preStop hook. It does not enforce resource limits.
"""

import base64
import json
import os
import secrets
import ssl
import threading
import time
import traceback
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from deploy.load import request
from deploy.sandbox import ENTRYPOINT, Container, Mount, Sandbox
from harness.checks import wait_until
from harness.commands import output
from harness.process import spawn
from harness.programs import program

Json = dict[str, Any]
SERVER = "https://127.0.0.1:6443"
ZONE_LABEL = "topology.kubernetes.io/zone"
HOOK_TIMEOUT_S = 600


def kubernetes_program(name: str) -> Path:
    """Returns a program that is installed together with the API server."""
    return program("kube-apiserver").with_name(name)


class Kubernetes:
    """A running control plane. It uses its default ports, because the test has its own network namespace."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.token = secrets.token_hex()
        self.config = sandbox.lab.directory / "kubeconfig"
        self.pods: dict[str, Pod] = {}
        self.failed_zones: set[str] = set()

        self.write_config()
        self.start_control_plane()

        # The lab sets this event before it kills any process of the control plane.
        self.has_ended = threading.Event()
        sandbox.lab.cleanup.callback(self.has_ended.set)
        threading.excepthook = self.exit_on_error
        threading.Thread(target=self.watch_pods, daemon=True).start()

    def write_config(self) -> None:
        cluster = {"name": "test", "cluster": {"server": SERVER, "insecure-skip-tls-verify": True}}
        context = {"name": "test", "context": {"cluster": "test", "user": "test"}}
        user = {"name": "test", "user": {"token": self.token}}
        config = {"clusters": [cluster], "contexts": [context], "users": [user], "current-context": "test"}
        self.config.touch(0o600)
        self.config.write_text(json.dumps(config))

    def start_control_plane(self) -> None:
        lab = self.sandbox.lab
        (lab.directory / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        output(program("openssl"), "genrsa", "-out", lab.directory / "accounts.key", "2048")

        def start(name: str, *arguments: str) -> None:
            spawn(lab, name, kubernetes_program(name), *arguments)

        start("etcd", "--data-dir=etcd", "--unsafe-no-fsync")
        start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--cert-dir=certificates",
            "--token-auth-file=tokens.csv",
            f"--advertise-address={self.sandbox.network.clients.address}",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=test",
            "--service-cluster-ip-range=10.78.0.0/24",
        )
        wait_until("the API server", self.is_up)

        controllers = "statefulset,job,serviceaccount,garbagecollector,disruption,pvc-protection"
        start("kube-controller-manager", f"--kubeconfig={self.config}", f"--controllers={controllers}", "--leader-elect=false")

    def exit_on_error(self, failure: threading.ExceptHookArgs) -> None:
        """Fails the isolated test at once if a background thread raises an exception. After the test, the API server is gone."""
        if not self.has_ended.is_set():
            traceback.print_exception(failure.exc_value)
            print(f"the logs are in {self.sandbox.lab.directory}", flush=True)
            os._exit(1)

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        """Calls the core API. Returns an empty object if the resource does not exist."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        asked = urllib.request.Request(
            f"{SERVER}/api/v1/{path}", body and json.dumps(body).encode() or None, headers, method=method
        )
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
        )
        try:
            with opener.open(asked, timeout=60) as response:
                return dict(json.load(response))
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise
            return {}

    def is_up(self) -> bool:
        try:
            return bool(self.call("GET", "namespaces/default"))
        except OSError:
            return False

    def watch_pods(self) -> None:
        while True:
            for manifest in self.call("GET", "pods")["items"]:
                uid = manifest["metadata"]["uid"]
                if uid in self.pods:
                    self.pods[uid].manifest = manifest
                elif "deletionTimestamp" not in manifest["metadata"]:
                    self.pods[uid] = Pod(self, manifest)
            time.sleep(0.5)

    def serving(self, namespace: str) -> list["Pod"]:
        """Returns the pods to which the service sends connections, ordered by name."""
        pods = [pod for pod in list(self.pods.values()) if pod.namespace == namespace and pod.is_ready and not pod.is_deleted()]
        return sorted(pods, key=lambda pod: pod.name)


class Pod:
    container: Container

    def __init__(self, cluster: Kubernetes, manifest: Json) -> None:
        self.cluster, self.manifest, self.is_ready, self.restarts = cluster, manifest, False, 0
        metadata = manifest["metadata"]
        self.name, self.namespace, self.spec = metadata["name"], metadata["namespace"], manifest["spec"]["containers"][0]
        self.path = f"namespaces/{self.namespace}/pods/{self.name}"
        self.zone = "abc"[int(metadata["labels"].get("apps.kubernetes.io/pod-index", 0)) % 3]
        self.user: int = manifest["spec"]["securityContext"]["runAsUser"]
        self.files: list[tuple[Path, Json]] = []
        threading.Thread(target=self.run, daemon=True).start()

    def is_deleted(self) -> bool:
        return "deletionTimestamp" in self.manifest["metadata"]

    def run(self) -> None:
        cluster, spec = self.cluster, self.manifest["spec"]
        cluster.call(
            "POST", f"{self.path}/binding", {"metadata": {"name": self.name}, "target": {"name": f"machine-{self.zone}"}}
        )
        environment = {variable["name"]: self.value_of(variable) for variable in self.spec.get("env", [])}
        volumes = {volume["name"]: self.prepare(volume) for volume in spec["volumes"]}
        mounts = [Mount(volumes[one["name"]], one["mountPath"], one.get("readOnly", False)) for one in self.spec["volumeMounts"]]
        self.update_files()

        command = [*self.spec.get("command", ENTRYPOINT), *self.spec.get("args", [])]
        self.container = Container(cluster.sandbox, self.name, command, environment, mounts, self.user)
        host_name = f"{self.name}.{spec.get('subdomain')}.{self.namespace}.svc.cluster.local"
        cluster.sandbox.set_address(host_name, self.container.address)
        self.container.start()

        if spec["restartPolicy"] == "Never":
            self.report("Succeeded" if self.container.wait(HOOK_TIMEOUT_S) == 0 else "Failed")
            wait_until("the deletion of the hook", self.is_deleted, HOOK_TIMEOUT_S)
        else:
            self.supervise()
            self.terminate()

        cluster.sandbox.network.disconnect(self.container.host)
        cluster.sandbox.set_address(host_name, None)
        cluster.call("DELETE", self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.manifest["metadata"]["uid"]}})

    def value_of(self, variable: Json) -> str:
        if "value" in variable:
            return str(variable["value"])
        assert variable["valueFrom"]["fieldRef"]["fieldPath"] == f"metadata.labels['{ZONE_LABEL}']", variable
        return self.zone

    def prepare(self, volume: Json) -> Path:
        if claim := volume.get("persistentVolumeClaim"):
            return self.cluster.sandbox.volume(f"{self.namespace}-{claim['claimName']}", self.user)
        directory = self.cluster.sandbox.volume(f"{self.manifest['metadata']['uid']}-{volume['name']}", self.user)
        self.files.append((directory, volume))
        return directory

    def update_files(self) -> None:
        for directory, volume in self.files:
            source = volume.get("secret") or volume["configMap"]
            resource = f"secrets/{source['secretName']}" if "secret" in volume else f"configmaps/{source['name']}"
            data = self.cluster.call("GET", f"namespaces/{self.namespace}/{resource}").get("data")
            for name, text in (data or {}).items():
                contents, path = base64.b64decode(text) if "secret" in volume else text.encode(), directory / name
                if not path.exists() or path.read_bytes() != contents:
                    new = directory / ".new"
                    new.write_bytes(contents)
                    new.chmod(source["defaultMode"])
                    os.chown(new, 0, self.user)
                    new.replace(path)
            for path in (path for path in directory.iterdir() if data and path.name not in data):
                path.unlink()

    def report(self, phase: str) -> None:
        ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime())}
        self.cluster.call("PATCH", f"{self.path}/status", {"status": {"phase": phase, "conditions": [ready]}})

    def probe(self, kind: str) -> bool:
        probe = self.spec[kind]
        is_tls = probe["httpGet"]["scheme"] == "HTTPS"
        return (
            request(self.container.address, "GET", probe["httpGet"]["path"], tls=is_tls, timeout=probe["timeoutSeconds"])[0]
            == 200
        )

    def supervise(self) -> None:
        """Runs the probes and restarts the container until the pod is deleted."""
        failures = {"readinessProbe": 0, "livenessProbe": 0}
        due = {kind: 0.0 for kind in failures} | {"files": 0.0}
        self.report("Running")
        while not self.is_deleted():
            time.sleep(0.2)
            for kind in (kind for kind in due if time.monotonic() >= due[kind]):
                due[kind] = time.monotonic() + (5 if kind == "files" else self.spec[kind]["periodSeconds"])
                if kind == "files":
                    self.update_files()
                    continue
                failures[kind] = 0 if self.probe(kind) else failures[kind] + 1
                has_failed = failures[kind] >= self.spec[kind]["failureThreshold"]
                if kind == "livenessProbe" and has_failed:
                    self.container.kill()
                elif kind == "readinessProbe" and (has_failed if self.is_ready else failures[kind] == 0):
                    self.is_ready = not self.is_ready
                    self.report("Running")
            if not self.container.is_running() and self.zone not in self.cluster.failed_zones and not self.is_deleted():
                self.restarts, failures["livenessProbe"], self.is_ready = self.restarts + 1, 0, False
                self.report("Running")
                time.sleep(2)
                self.container.start()

    def terminate(self) -> None:
        deadline = time.monotonic() + self.manifest["metadata"]["deletionGracePeriodSeconds"]
        if "lifecycle" in self.spec and self.container.is_running():
            self.container.execute(*self.spec["lifecycle"]["preStop"]["exec"]["command"], timeout_s=deadline - time.monotonic())
        self.container.terminate(deadline - time.monotonic())
        self.is_ready = False
