"""Checks the Helm chart and the Compose file without running them. test_chart.py covers the chart's lookups."""

import base64
import json
import re
import tomllib
from pathlib import Path

import pytest

from deploy.sandbox import CHART, COMPOSE_FILE, DIST
from harness.commands import ROOT, output, run
from harness.programs import program

VALUES_OF_EACH_MODE = [
    "mode=standalone,auth.enabled=false,sentinel.enabled=true",
    "mode=cluster,tls.secretName=tls,monitoring.podMonitor=true,sentinel.enabled=true,sentinel.auth=true",
    "mode=partitioned,zones=true,replicas=5,auth.existingSecret=own,tls.enabled=false,settings.history.versions=3",
]

MONITORED = "tls.secretName=tls,monitoring.podMonitor=true"

# The values, the template, the texts that its output must contain, and the texts that it must not contain.
CASES: list[tuple[str, str, list[str], list[str]]] = [
    ("", "statefulset", ["runAsUser: 65532\n", "fsGroup: 65532\n"], ["serviceAccountName"]),
    ("userId=1000660000", "statefulset", ["runAsUser: 1000660000\n", "runAsGroup: 1000660000\n", "fsGroup: 1000660000\n"], []),
    ("userId=auto", "statefulset", ["runAsNonRoot: true"], ["runAsUser", "runAsGroup", "fsGroup:"]),
    ("mode=partitioned", "configmap", ["cluster.partitions = 12\n"], []),
    ("mode=partitioned,partitions=64", "configmap", ["cluster.partitions = 64\n"], []),
    # `helm upgrade --reuse-values` passes on the default of the chart of 0.6.
    ("mode=cluster,partitions=64", "configmap", ["cluster.nodes"], ["cluster.partitions"]),
    ("settings.cluster.leader_zone=east", "configmap", ['cluster.leader_zone = "east"'], []),
    ("serviceAccountName=own", "statefulset", ['serviceAccountName: "own"'], []),
    ("", "configmap", ['"tls:0.0.0.0:7480"', '"tls:0.0.0.0:6679"'], ["insecure_no_tls", "[::]", "cluster.listen"]),
    ("", "statefulset", ["scheme: HTTPS", "secretName: kvd-generated-tls"], []),
    ("tls.secretName=own", "statefulset", ["scheme: HTTPS", "secretName: own"], ["generated"]),
    ("tls.enabled=false", "configmap", ['server.listen = "0.0.0.0:7480"', "insecure_no_tls = true"], ["tls:", "tls.cert"]),
    ("tls.enabled=false", "statefulset", ["scheme: HTTP}"], ["kvd-tls"]),
    ("tls.enabled=false,monitoring.podMonitor=true", "monitoring", ["path: /metrics"], ["https"]),
    ("monitoring.podMonitor=true", "monitoring", ["scheme: https", "{name: kvd-generated-tls, key: ca.crt}"], []),
    ("ipv6=true,sentinel.enabled=true", "configmap", ['"tls:[::]:26679"', '"[::]:7490"'], ["0.0.0.0"]),
    ("ipv6=true,mode=standalone,tls.secretName=tls", "configmap", ['"tls:[::]:7480"', '"tls:[::]:6679"'], ["cluster.listen"]),
    # Both services of a standalone server publish a pod that is not ready. In a cluster, only the headless service does.
    ("mode=standalone", "services", ["take over.\n  publishNotReadyAddresses: true"], []),
    ("mode=cluster", "services", ["spec:\n  selector:"], []),
    (MONITORED, "monitoring", ["key: ca.crt"], []),
    (f"{MONITORED},monitoring.tlsConfig.serverName=kv.example.com", "monitoring", ['"serverName":"kv.example.com"'], ["ca.crt"]),
]


def template_command(values: str) -> list[object]:
    return [program("helm"), "template", "kvd", CHART, f"--set={values}"]


@pytest.mark.parametrize("values", VALUES_OF_EACH_MODE)
def test_chart_passes_lint_and_renders(values: str) -> None:
    output(program("helm"), "lint", "--quiet", "--strict", CHART, f"--set={values}")

    rules = f"--set-file=monitoring.rules={DIST / 'monitoring/alerts.yml'}"
    assert "kind: StatefulSet" in output(program("helm"), "template", "kvd", CHART, f"--set={values}", rules)


@pytest.mark.parametrize(("values", "template", "expected", "unexpected"), CASES)
def test_manifest_follows_values(values: str, template: str, expected: list[str], unexpected: list[str]) -> None:
    manifest = output(*template_command(values), f"--show-only=templates/{template}.yaml")

    for text in expected:
        assert text in manifest
    for text in unexpected:
        assert text not in manifest


@pytest.mark.parametrize("values", ["userId=0", "userId=nobody", "ipv6=maybe", "tls.enabled=off", "tls.enable=false"])
def test_schema_rejects_invalid_values(values: str) -> None:
    result = run(*template_command(values))

    assert result.returncode != 0
    assert "schema" in result.stderr


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("tls.enabled=false,tls.secretName=own", "tls.enabled is false, but tls.secretName is set"),
        ("auth.existingSecret=own", "each rendering would generate another certificate"),
    ],
)
def test_chart_rejects_an_unclear_choice_of_tls(values: str, message: str) -> None:
    result = run(*template_command(values))

    assert result.returncode != 0
    assert message in result.stderr


def test_chart_rejects_partitions_in_another_mode() -> None:
    result = run(*template_command("mode=cluster,partitions=12"))

    assert result.returncode != 0
    assert "partitions applies only with mode=partitioned" in result.stderr


def test_generated_certificate_is_valid_for_the_service_and_the_pods(tmp_path: Path) -> None:
    manifest = output(*template_command(""), "--namespace=apps", "--show-only=templates/tls-secret.yaml")
    for name, text in re.findall(r"(\w+\.crt): (\S+)", manifest):
        (tmp_path / name).write_bytes(base64.b64decode(text))

    verify = [program("openssl"), "verify", "-x509_strict", "-purpose", "sslserver", "-CAfile", tmp_path / "ca.crt"]
    for host in ("kvd", "kvd.apps.svc", "kvd.apps.svc.cluster.local", "kvd-7.kvd-nodes.apps.svc.cluster.local", "localhost"):
        output(*verify, "-verify_hostname", host, tmp_path / "tls.crt")
    assert run(*verify, "-verify_hostname", "kvd.other.svc", tmp_path / "tls.crt").returncode != 0


def test_missing_values_have_their_defaults() -> None:
    """`helm upgrade --reuse-values` leaves out the values that an earlier chart did not have."""
    # Generated secrets would differ each time.
    values = f"{MONITORED},auth.existingSecret=own"
    without_newer_values = f"{values},userId=null,ipv6=null,monitoring.tlsConfig=null,tls.enabled=null"

    assert output(*template_command(without_newer_values)) == output(*template_command(values))


def test_chart_has_the_version_of_kvd() -> None:
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]

    assert f"appVersion: {version}" in (CHART / "Chart.yaml").read_text().splitlines()


def test_compose_file_publishes_its_plain_text_ports_only_on_loopback() -> None:
    command = [program("docker-compose"), "--file", COMPOSE_FILE, "config", "--format=json"]
    config = json.loads(output(*command, environment={"KVD_PUBLISHED_HOST": "kv.example.com"}))

    ports = [port for service in config["services"].values() for port in service.get("ports", [])]
    assert {port.get("host_ip") for port in ports} == {"127.0.0.1"}
