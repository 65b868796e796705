"""Checks the Helm chart and the Compose file without running them. test_chart.py covers the chart's lookups."""

import tomllib

import pytest

from deploy.sandbox import CHART, COMPOSE_FILE, DIST
from harness.commands import ROOT, output, run
from harness.programs import program

VALUES_OF_EACH_MODE = [
    "mode=standalone,auth.enabled=false,sentinel.enabled=true",
    "mode=cluster,tls.secretName=tls,monitoring.podMonitor=true,sentinel.enabled=true,sentinel.auth=true",
    "mode=partitioned,zones=true,replicas=5,auth.existingSecret=own,settings.history.versions=3",
]

MONITORED = "tls.secretName=tls,monitoring.podMonitor=true"

# The values, the template, the texts that its output must contain, and the texts that it must not contain.
CASES: list[tuple[str, str, list[str], list[str]]] = [
    ("", "statefulset", ["runAsUser: 65532\n", "fsGroup: 65532\n"], ["serviceAccountName"]),
    ("userId=1000660000", "statefulset", ["runAsUser: 1000660000\n", "runAsGroup: 1000660000\n", "fsGroup: 1000660000\n"], []),
    ("userId=auto", "statefulset", ["runAsNonRoot: true"], ["runAsUser", "runAsGroup", "fsGroup:"]),
    ("serviceAccountName=own", "statefulset", ['serviceAccountName: "own"'], []),
    ("", "configmap", ['server.listen = "0.0.0.0:7480"'], ["[::]", "cluster.listen"]),
    ("ipv6=true,sentinel.enabled=true", "configmap", ['"[::]:7480"', '"[::]:6679"', '"[::]:26679"', '"[::]:7490"'], ["0.0.0.0"]),
    ("ipv6=true,mode=standalone,tls.secretName=tls", "configmap", ['"tls:[::]:7480"', '"tls:[::]:6679"'], ["cluster.listen"]),
    # Both services of a standalone server publish a pod that is not ready. In a cluster, only the headless service does.
    ("mode=standalone", "services", ["take over.\n  publishNotReadyAddresses: true"], []),
    ("mode=cluster", "services", ["spec:\n  selector:"], []),
    (MONITORED, "monitoring", ["key: ca.crt"], []),
    (f"{MONITORED},monitoring.tlsConfig.serverName=kv.example.com", "monitoring", ['"serverName":"kv.example.com"'], ["ca.crt"]),
]


def template_command(values: str) -> list[object]:
    """Returns the command that renders the chart. It names a Secret, because a generated one would differ each time."""
    return [program("helm"), "template", "kvd", CHART, "--set=auth.existingSecret=own", f"--set={values}"]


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


@pytest.mark.parametrize("values", ["userId=0", "userId=nobody", "ipv6=maybe"])
def test_schema_rejects_invalid_values(values: str) -> None:
    result = run(*template_command(values))

    assert result.returncode != 0
    assert "schema" in result.stderr


def test_missing_values_have_their_defaults() -> None:
    """`helm upgrade --reuse-values` leaves out the values that an earlier chart did not have."""
    without_newer_values = f"{MONITORED},userId=null,ipv6=null,monitoring.tlsConfig=null"

    assert output(*template_command(without_newer_values)) == output(*template_command(MONITORED))


def test_chart_has_the_version_of_kvd() -> None:
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]

    assert f"appVersion: {version}" in (CHART / "Chart.yaml").read_text().splitlines()


def test_compose_file_is_valid() -> None:
    output(program("docker-compose"), "--file", COMPOSE_FILE, "config", "--quiet")
