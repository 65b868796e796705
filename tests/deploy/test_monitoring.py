"""Tests kvd's metrics, the alert rules and the Grafana dashboard with promtool, a real Prometheus and redis_exporter."""

import json
import math
import re
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlencode

from harness.checks import TIMEOUT_S, wait_while
from harness.cluster import Cluster, Mode, new_cluster
from harness.commands import ROOT, output
from harness.process import Lab, spawn
from harness.programs import program
from harness.server import Server, Settings

RULES = ROOT / "dist/monitoring/alerts.yml"
RULE_TESTS = ROOT / "dist/monitoring/alerts.test.yml"
DASHBOARD = ROOT / "dist/monitoring/dashboard.json"

ALERTS_FOR_A_KILLED_MEMBER = {"KvdDown", "KvdRedundancyLost", "KvdClusterAlarm"}

# The metrics in redis_exporter's own dashboard, followed by those for latency, errors and slow requests.
EXPORTED = {
    "up", "commands_processed_total", "uptime_in_seconds", "connected_clients", "blocked_clients", "memory_used_bytes",
    "memory_max_bytes", "commands_total", "commands_duration_seconds_total", "keyspace_hits_total", "keyspace_misses_total",
    "net_input_bytes_total", "net_output_bytes_total", "db_keys", "db_keys_expiring", "expired_keys_total",
    "evicted_keys_total", "latency_percentiles_usec", "latency_spike_last", "errors_total", "slowlog_length",
    "memory_used_peak_bytes",
}


def fetch(port: int, path: str) -> str:
    """Sends a GET that must succeed to Prometheus or to the exporter, and returns the body of the response."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        text = response.read().decode()

    assert response.status == 200, f"GET {path}: {text}"
    return text


def wait_until_empty(problem: str, find: Callable[[], Collection[str]]) -> None:
    wait_while(lambda: "\n  ".join([f"{problem}:", *sorted(found)]) if (found := find()) else None, interval_s=0.5)


class Prometheus:
    """A running Prometheus, which scrapes the servers of each job and evaluates the alert rules every second."""

    def __init__(self, lab: Lab, jobs: dict[str, Cluster[Server]]) -> None:
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": [node.http_address for node in store.nodes]}]}
                for job, store in jobs.items()
            ],
        }
        (lab.directory / "prometheus.yml").write_text(json.dumps(config))

        self.port = lab.reserve_port()
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", f"--web.listen-address=127.0.0.1:{self.port}"]
        process = spawn(lab, "prometheus", program("prometheus"), *options)
        wait_while(lambda: None if "Server is ready" in process.log.read_text() else process.log_tail())
        self.started = time.time()

    def get(self, path: str, **parameters: object) -> Any:
        return json.loads(fetch(self.port, f"/api/v1/{path}?{urlencode(parameters)}"))["data"]

    def has_data(self, query: str) -> bool:
        """Returns whether the query has had a finite value at any time since the start."""
        result = self.get("query_range", query=query, start=self.started, end=time.time(), step=1)["result"]
        return any(math.isfinite(float(value)) for series in result for _, value in series["values"])

    def active_alerts(self) -> set[str]:
        return {alert["labels"]["alertname"] for alert in self.get("alerts")["alerts"]}


def start_stores(lab: Lab) -> dict[str, Cluster[Server]]:
    """Returns a store of each mode, by the name of its job. TLS, backups and a memory limit add their own metrics."""
    output(lab.kvd, "cert", "new", lab.directory / "tls", "--host", "127.0.0.1")
    settings: Settings = {
        "server.workers": 1,
        "resp.listen": "tls:127.0.0.1:0",
        "tls.cert": str(lab.directory / "tls/server.pem"),
        "tls.key": str(lab.directory / "tls/server.key"),
        "backup.to": str(lab.directory / "backups"),
        "memory.max": "256MiB",
    }

    return {
        "kvd": new_cluster(lab, Mode.CLUSTER, settings, name="member").start_and_wait(),
        "kvd-standalone": new_cluster(lab, Mode.STANDALONE, settings, name="standalone").start_and_wait(),
        "kvd-partitions": new_cluster(lab, Mode.PARTITIONS, settings, size=1, partitions=2).start_and_wait(),
    }


def send_load(server: Server) -> None:
    """Sends reads, writes and invalid requests, and makes the server take a snapshot."""
    for _ in range(10):
        assert server.exchange("PUT", "/v1/keys/a", "text")[0] == 201
        assert server.exchange("GET", "/v1/keys/a")[0] == 200
        assert server.exchange("POST", "/v1/incr/a")[0] == 409
        assert server.exchange("DELETE", "/v1/keys/a")[0] == 204
        assert server.exchange("GET", "/v1/keys/a")[0] == 404
    assert server.exchange("POST", "/v1/admin/snapshot?wait=true")[0] == 204


def dashboard_queries() -> Iterator[tuple[str, str]]:
    """Yields the panel title and the text of each query, with Grafana's variables filled in."""
    row = ""
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        if panel["type"] == "row":
            row = panel["title"]
            continue

        assert panel["targets"], f"the panel {panel['title']} has no query"
        variables = {"job": "kvd-partitions" if row == "Partitions" else "kvd", "instance": ".*", "__rate_interval": "10s"}
        for target in panel["targets"]:
            query = target["expr"]
            for name, value in variables.items():
                query = query.replace(f"${name}", value)
            yield panel["title"], query


def check_under_load(prometheus: Prometheus, servers: list[Server], queries: list[tuple[str, str]]) -> None:
    """Sends load until every query has data. promtool must then accept the metrics of every server."""

    def queries_without_data() -> list[str]:
        for server in servers:
            send_load(server)
        return [f"{title}: {query}" for title, query in queries if not prometheus.has_data(query)]

    wait_until_empty("these dashboard queries have no data", queries_without_data)
    for server in servers:
        output(program("promtool"), "check", "metrics", stdin=server.request("GET", "/metrics"))


def check_rules_and_metric_names(prometheus: Prometheus) -> None:
    rules = [rule for group in prometheus.get("rules")["groups"] for rule in group["rules"]]
    for rule in rules:
        prometheus.get("query", query=rule["query"])
        assert rule["health"] != "err", f"Prometheus cannot evaluate {rule['name']}: {rule.get('lastError')}"

    exported = set(prometheus.get("label/__name__/values"))
    for source, text in [(RULES, " ".join(rule["query"] for rule in rules)), (DASHBOARD, DASHBOARD.read_text())]:
        unknown = set(re.findall(r"\b(?:kvd|process)_\w+", text)) - exported
        assert not unknown, f"{source} names metrics that kvd does not export"


def test_every_alert_passes_a_rule_test() -> None:
    output(program("promtool"), "check", "rules", RULES)
    output(program("promtool"), "test", "rules", RULE_TESTS)

    alerts = set(re.findall(r"- alert: (\w+)", RULES.read_text()))
    untested = alerts - set(re.findall(r'alertname="(\w+)"', RULE_TESTS.read_text()))
    assert not untested, f"add a test to {RULE_TESTS} that makes these alerts fire"


def test_dashboard_and_alerts_follow_a_killed_member(lab: Lab) -> None:
    jobs = start_stores(lab)
    prometheus = Prometheus(lab, jobs)
    servers = [node for store in jobs.values() for node in store.nodes]
    queries = list(dashboard_queries())

    # A healthy cluster has no series for alarms.
    check_under_load(prometheus, servers, [(title, query) for title, query in queries if "kvd_cluster_alarms" not in query])
    wait_until_empty("a healthy cluster has these alerts", lambda: ALERTS_FOR_A_KILLED_MEMBER & prometheus.active_alerts())

    follower = jobs["kvd"].follower()
    assert follower.metrics()["kvd_cluster_leads"] == 0
    follower.kill()
    servers.remove(follower)
    wait_until_empty("these alerts miss a killed member", lambda: ALERTS_FOR_A_KILLED_MEMBER - prometheus.active_alerts())
    check_under_load(prometheus, servers, queries)

    check_rules_and_metric_names(prometheus)


def test_redis_exporter_finds_its_metrics(lab: Lab) -> None:
    server = Server(lab, settings={"storage.in_memory": True}).start_and_wait()
    server.call("CONFIG", "SET", "slowlog-log-slower-than", 0)
    server.call("SET", "a", 1, "EX", 1000)
    with server.connect() as connection:
        connection.pipeline([("INCRBY", "a", "x")])  # An error adds the series of errors_total.

    port = lab.reserve_port()
    options = [f"-redis.addr={server.resp_address}", f"-web.listen-address=127.0.0.1:{port}"]
    spawn(lab, "exporter", program("prometheus-redis-exporter"), *options)

    def missing_metrics() -> set[str]:
        try:
            return EXPORTED - set(re.findall(r"^redis_(\w+)", fetch(port, "/metrics"), re.MULTILINE))
        except ConnectionRefusedError:
            return {"all, because the exporter does not listen"}

    wait_until_empty("redis_exporter lacks these metrics", missing_metrics)
