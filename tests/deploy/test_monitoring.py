#!/usr/bin/env python3
"""Tests kvd's metrics, the alert rules and the Grafana dashboard with promtool, a real Prometheus and redis_exporter.

Prometheus scrapes a standalone server, a cluster of three members and a partitioned node under a light load. Then one member is
killed, so that the metrics and alerts for failures also have data. All servers listen on loopback addresses.
"""

import argparse
import contextlib
import http.client
import ipaddress
import itertools
import json
import math
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
RULES, RULE_TESTS, DASHBOARD = HERE / "alerts.yml", HERE / "alerts.test.yml", HERE / "dashboard.json"
TIMEOUT_S = 120
PORTS = itertools.count(17_490)
# The metrics in redis_exporter's own dashboard, followed by those for latency, errors and slow requests.
EXPORTED = [
    "up", "commands_processed_total", "uptime_in_seconds", "connected_clients", "blocked_clients", "memory_used_bytes",
    "memory_max_bytes", "commands_total", "commands_duration_seconds_total", "keyspace_hits_total", "keyspace_misses_total",
    "net_input_bytes_total", "net_output_bytes_total", "db_keys", "db_keys_expiring", "expired_keys_total",
    "evicted_keys_total", "latency_percentiles_usec", "latency_spike_last", "errors_total", "slowlog_length",
    "memory_used_peak_bytes",
]
# The user's own configuration must not affect the servers.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("KVD_")} | {"KVD_CONFIG": "/dev/null"}


def run(*command: object, stdin: str = "", directory: Path | None = None) -> None:
    words = [str(word) for word in command]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, env=ENVIRONMENT, cwd=directory, check=False)
    if done.returncode != 0:
        sys.exit(f"error: {' '.join(words)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")


def install_programs(work: Path) -> None:
    """Unpacks Debian's packages into `work` if a program is missing. Installing a package would also start a service."""
    ENVIRONMENT["PATH"] += f"{os.pathsep}{work / 'usr/bin'}"
    for program in ["prometheus", "promtool", "prometheus-redis-exporter"]:
        if shutil.which(program, path=ENVIRONMENT["PATH"]):
            continue
        if not shutil.which("apt-get"):
            sys.exit(f"error: {program} is missing: install it, and add it to PATH")
        print(f"unpacking Debian's {program} package into {work}")
        if os.geteuid() == 0:
            run("apt-get", "update")
        work.mkdir(parents=True, exist_ok=True)
        # Debian 12 has promtool in the package prometheus. Later releases have a package for each program.
        run("apt-get", "download", program, directory=work)
        for package in work.glob("*.deb"):
            run("dpkg-deb", "--extract", package, work)
            package.unlink()


def free_address() -> str:
    """Returns a port below the ephemeral range, on a loopback address that is derived from this process's ID."""
    return f"{ipaddress.IPv4Address(0x7F40_0000 + os.getpid())}:{next(PORTS)}"


def request(address: str, method: str, path: str, status: int = 200, body: str | None = None) -> str:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        text = response.read().decode()
    if response.status != status:
        sys.exit(f"error: {method} {address}{urllib.parse.unquote(path)}: expected {status}, found {response.status}: {text}")
    return text


def wait_until_none(what: str, find: Callable[[], list[str]]) -> None:
    """Polls `find` until it returns no problems, and fails with the remaining problems after the timeout."""
    deadline = time.monotonic() + TIMEOUT_S
    while problems := find():
        if time.monotonic() > deadline:
            sys.exit(f"error: {what} after {TIMEOUT_S} s:\n  " + "\n  ".join(problems))
        time.sleep(0.5)


@dataclass(frozen=True)
class Server:
    process: subprocess.Popen[str]
    address: str


@dataclass(frozen=True)
class Lab:
    """Starts processes that are killed when `cleanup` closes."""

    kvd: Path
    directory: Path
    cleanup: contextlib.ExitStack

    def spawn(self, name: str, *command: object) -> subprocess.Popen[str]:
        with (self.directory / f"{name}.log").open("w") as log:
            words = [str(word) for word in command]
            process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=log, text=True, env=ENVIRONMENT)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def serve(self, name: str, *flags: object) -> Server:
        tls = self.directory / "tls"
        settings = [f"tls.cert={tls / 'server.pem'}", f"tls.key={tls / 'server.key'}", "memory.max=256MiB"]
        settings.append(f"backup.to={self.directory / 'backups'}")
        process = self.spawn(
            name,
            *[self.kvd, "serve", "--data-dir", self.directory / name, "--log-format", "json", "--workers", 1],
            *["--listen", "127.0.0.1:0", "--resp", "tls:127.0.0.1:0", *(f"--set={setting}" for setting in settings), *flags],
        )
        ready = process.stdout.readline() if process.stdout else ""
        if not ready:
            sys.exit(f"error: the server {name} did not start:\n{(self.directory / f'{name}.log').read_text()}")
        return Server(process, json.loads(ready)["listen"][0])

    def cluster(self, name: str, members: int, *init_flags: str) -> list[Server]:
        peer = free_address()
        run(self.kvd, "cluster", "init", peer, "--data-dir", self.directory / name, *init_flags)
        servers = [self.serve(name)]
        for number in range(1, members):
            (self.directory / f"{name}{number}").mkdir()
            shutil.copy(self.directory / name / "cluster.secret", self.directory / f"{name}{number}")
            servers.append(self.serve(f"{name}{number}", "--cluster", free_address(), "--join", peer))
        run(self.kvd.with_name("kvcli"), "--url", servers[0].address, "status", "--wait")
        return servers

    def prometheus(self, jobs: dict[str, list[Server]]) -> "Prometheus":
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": [server.address for server in servers]}]}
                for job, servers in jobs.items()
            ],
        }
        path, address, log = self.directory / "prometheus.yml", free_address(), self.directory / "prometheus.log"
        path.write_text(json.dumps(config))
        storage = f"--storage.tsdb.path={self.directory / 'prometheus'}"
        self.spawn("prometheus", "prometheus", f"--config.file={path}", f"--web.listen-address={address}", storage)
        wait_until_none("Prometheus is not ready", lambda: [] if "Server is ready" in log.read_text() else [log.read_text()])
        return Prometheus(address, time.time())


@dataclass(frozen=True)
class Prometheus:
    address: str
    started: float

    def get(self, path: str, **parameters: object) -> Any:
        return json.loads(request(self.address, "GET", f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]

    def has_data(self, query: str) -> bool:
        """Returns whether the query has had a finite value at any time since the start."""
        result = self.get("query_range", query=query, start=self.started, end=time.time(), step=1)["result"]
        return any(math.isfinite(float(value)) for series in result for _, value in series["values"])

    def rules(self) -> list[Any]:
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]


def send_load(servers: list[Server]) -> None:
    """Sends each server reads, writes and invalid requests, and makes it take a snapshot."""
    for server in servers:
        for _ in range(10):
            request(server.address, "PUT", "/v1/keys/a", 201, "text")
            request(server.address, "GET", "/v1/keys/a")
            request(server.address, "POST", "/v1/incr/a", 409)
            request(server.address, "DELETE", "/v1/keys/a", 204)
            request(server.address, "GET", "/v1/keys/a", 404)
        request(server.address, "POST", "/v1/admin/snapshot?wait=true", 204)


def dashboard_queries() -> Iterator[tuple[str, str]]:
    """Yields the panel title and the text of each query, with Grafana's variables filled in."""
    row = ""
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        if panel["type"] == "row":
            row = panel["title"]
            continue
        if not panel["targets"]:
            sys.exit(f"error: the panel {panel['title']} has no query")
        variables = {"job": "kvd-partitions" if row == "Partitions" else "kvd", "instance": ".*", "__rate_interval": "10s"}
        for target in panel["targets"]:
            query = target["expr"]
            for name, value in variables.items():
                query = query.replace(f"${name}", value)
            yield panel["title"], query


def check_rule_files() -> None:
    run("promtool", "check", "rules", RULES)
    run("promtool", "test", "rules", RULE_TESTS)
    alerts = set(re.findall(r"- alert: (\w+)", RULES.read_text()))
    if untested := alerts - set(re.findall(r'alertname="(\w+)"', RULE_TESTS.read_text())):
        sys.exit(f"error: add a test to {RULE_TESTS} that makes these alerts fire: {', '.join(sorted(untested))}")
    print(f"{len(alerts)} alert rules passed their tests")


def check_metrics(servers: list[Server]) -> None:
    for server in servers:
        run("promtool", "check", "metrics", stdin=request(server.address, "GET", "/metrics"))


def check_with_prometheus(lab: Lab) -> None:
    run(lab.kvd, "cert", "new", lab.directory / "tls", "--host", "127.0.0.1")
    members = lab.cluster("member", 3)
    others = {"kvd-standalone": [lab.serve("standalone")], "kvd-partitions": lab.cluster("node", 1, "--partitions=2")}
    prometheus = lab.prometheus({"kvd": members, **others})
    servers = members + [server for job in others.values() for server in job]

    def queries_without_data(queries: list[tuple[str, str]]) -> list[str]:
        send_load(servers)
        return [f"{title}: {query}" for title, query in queries if not prometheus.has_data(query)]

    def active_alerts() -> set[str]:
        return {alert["labels"]["alertname"] for alert in prometheus.get("alerts")["alerts"]}

    queries = list(dashboard_queries())
    of_healthy = [(title, query) for title, query in queries if "kvd_cluster_alarms" not in query]
    wait_until_none("these dashboard queries have no data", lambda: queries_without_data(of_healthy))
    check_metrics(servers)
    print("promtool accepts the metrics of a standalone server, three members and a partitioned node")
    expected = {"KvdDown", "KvdRedundancyLost", "KvdClusterAlarm"}
    wait_until_none("these alerts are active on a healthy cluster", lambda: sorted(expected & active_alerts()))

    follower = next(member for member in members if "\nkvd_cluster_leads 0" in request(member.address, "GET", "/metrics"))
    follower.process.kill()
    servers.remove(follower)
    wait_until_none("these alerts do not notice a killed member", lambda: sorted(expected - active_alerts()))
    wait_until_none("these dashboard queries have no data", lambda: queries_without_data(queries))
    check_metrics(servers)
    print(f"all {len(queries)} dashboard queries return data")

    names, rules = set(prometheus.get("label/__name__/values")), prometheus.rules()
    for rule in rules:
        prometheus.get("query", query=rule["query"])
    for source, text in [(RULES, " ".join(rule["query"] for rule in rules)), (DASHBOARD, DASHBOARD.read_text())]:
        if unknown := set(re.findall(r"\b(?:kvd|process)_\w+", text)) - names:
            sys.exit(f"error: {source} names metrics that kvd does not export: {', '.join(sorted(unknown))}")
    if broken := [f"{rule['name']}: {rule.get('lastError')}" for rule in rules if rule["health"] == "err"]:
        sys.exit("error: Prometheus cannot evaluate these rules:\n  " + "\n  ".join(broken))
    print(f"all {len(rules)} rules use existing metrics, and a killed member activates {', '.join(sorted(expected))}")


def check_redis_exporter(lab: Lab) -> None:
    resp, exporter = free_address(), free_address()
    server = lab.spawn("exported", lab.kvd, "serve", "--in-memory", "--listen", "127.0.0.1:0", "--resp", resp)
    if not (server.stdout and server.stdout.readline()):
        sys.exit(f"error: kvd did not start:\n{(lab.directory / 'exported.log').read_text()}")
    host, port = resp.split(":")
    with socket.create_connection((host, int(port)), TIMEOUT_S) as connection, connection.makefile("rb") as replies:
        for command in ["CONFIG SET slowlog-log-slower-than 0", "SET a 1 EX 1000", "INCRBY a x"]:
            connection.sendall(f"{command}\r\n".encode())
            replies.readline()
    lab.spawn("exporter", "prometheus-redis-exporter", f"-redis.addr={resp}", f"-web.listen-address={exporter}")

    def missing() -> list[str]:
        try:
            text = request(exporter, "GET", "/metrics")
        except ConnectionRefusedError:
            return ["the exporter does not listen"]
        return sorted(set(EXPORTED) - set(re.findall(r"^redis_(\w+)", text, re.MULTILINE)))

    wait_until_none("redis_exporter lacks these metrics", missing)
    print(f"redis_exporter reports all {len(EXPORTED)} expected metrics")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=Path, required=True, help="the directory of kvd and kvcli")
    parser.add_argument("--work", type=Path, required=True, help="where to unpack the programs that are not installed")
    arguments = parser.parse_args()
    install_programs(arguments.work.resolve())
    check_rule_files()
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as cleanup:
        lab = Lab(arguments.bin_dir.resolve() / "kvd", Path(directory), cleanup)
        check_redis_exporter(lab)
        check_with_prometheus(lab)


if __name__ == "__main__":
    main()
