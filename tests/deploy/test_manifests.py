#!/usr/bin/env python3
"""Checks the manifests that the Helm chart renders without a cluster. test_chart.py covers the chart's lookups."""

import argparse
from pathlib import Path

from sandbox import DIST, run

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

INVALID_VALUES = ["userId=0", "userId=nobody", "ipv6=maybe"]

# `helm upgrade --reuse-values` leaves out the values that an earlier chart did not have.
WITHOUT_NEWER_VALUES = "userId=null,ipv6=null,monitoring.tlsConfig=null"


def render(helm: Path, values: str, *options: str) -> str:
    return run(helm, "template", "kvd", DIST / "helm/kvd", "--set=auth.existingSecret=own", f"--set={values}", *options)


def test(helm: Path) -> None:
    for values, template, expected, unexpected in CASES:
        manifest = render(helm, values, f"--show-only=templates/{template}.yaml")
        for text in expected:
            assert text in manifest, f"with the values {values!r}, expected {text!r} in:\n{manifest}"
        for text in unexpected:
            assert text not in manifest, f"with the values {values!r}, expected no {text!r} in:\n{manifest}"

    for values in INVALID_VALUES:
        try:
            render(helm, values)
        except RuntimeError as error:
            assert "schema" in str(error), error
        else:
            raise AssertionError(f"the chart accepts {values}")

    assert render(helm, f"{MONITORED},{WITHOUT_NEWER_VALUES}") == render(helm, MONITORED), "a missing value has another default"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tools", type=Path, required=True, help="the directory of helm")
    test(parser.parse_args().tools / "helm")


if __name__ == "__main__":
    main()
