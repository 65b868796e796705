"""Generates the figures in the README's section on performance from the raw data in bench/results. It measures nothing."""

import json
import re

import defaults
import driver
import unpipelined
from workloads import report

from harness.checks import Failure
from harness.commands import ROOT

README = ROOT / "README.md"

# The README describes this cluster in words.
CLUSTER_RTT_MS = 20
CLUSTER_CLIENTS = 16

LEASE_TITLE = "Read [under a lease](docs/cluster.md#reads-under-a-lease), which trusts clocks"


def cell(*ratios: driver.Ratio) -> str:
    return "; ".join(f"{ratio.median:.2f}" for ratio in ratios)


def cpu_table(single: driver.Part, pipelined: driver.Part, plain: driver.Part) -> str:
    ratios = {case.title: unpipelined.peer_ratio(single, case) for case in unpipelined.CASES}
    pipelined_get = report.from_json(pipelined)[report.EXAMPLES["GET"]].ratio("cpu_us")
    plain_ratios = [defaults.ratio(plain, defaults.DEFAULTS, command, "cpu_us") for command in ("GET", "SET")]

    page = "docs/benchmarks.md"
    better_peer = "Valkey or Redis"
    lines = [
        [f"[REST GET]({page}#unpipelined-requests), 50 connections", "A minimal fasthttp server", cell(ratios["REST GET"])],
        ["Redis GET; SET, 50 connections", better_peer, cell(ratios["GET"], ratios["SET"])],
        [f"[Redis GET in pipelines of 16]({page}#comparison-with-valkey-and-redis)", better_peer, cell(pipelined_get)],
        [f"[Plain `valkey-benchmark`]({page}#the-defaults), GET; SET", "Valkey", cell(*plain_ratios)],
    ]
    return driver.table(["Load", "Compared with", "Ratio"], lines, text_columns=2)


def processors(*parts: driver.Part) -> str:
    models = {part["machine"].partition(" cores of ")[2] for part in parts}
    return " or ".join(sorted(models))


def round_trips_table() -> str:
    cluster = json.loads((driver.RESULTS_DIR / "cluster.json").read_text())
    rows = cluster["round-trips"]["rows"]
    selected = [row for row in rows if row["rtt_ms"] == CLUSTER_RTT_MS and row["clients"] == CLUSTER_CLIENTS]
    cells = {row["operation"]: row["cells"] for row in selected}

    def round_trips(operation: str, subject: str) -> str:
        by_role = {result["role"]: result["round_trips"] for result in cells[operation] if result["subject"] == subject}
        return f"{by_role['leader']:.2f}; {by_role['follower']:.2f}"

    titles = {"write": "Write", "read": "Linearizable read"}
    lines = [[title, round_trips(operation, "kvd"), round_trips(operation, "etcd")] for operation, title in titles.items()]

    [leases] = [table for table in cluster["leases"]["tables"] if table["rtt_ms"] == CLUSTER_RTT_MS]
    [gets] = [row for row in leases["rows"] if row["workload"] == "get"]
    at_leader, at_follower = gets["cells"]["lease"]["read_round_trips"]
    lines.append([LEASE_TITLE, f"{at_leader:.2f}; {at_follower:.2f}", ""])

    return driver.table(["At the leader; at a follower", "kvd", "etcd"], lines)


def replace(text: str, pattern: str, replacement: str) -> str:
    text, count = re.subn(pattern, lambda _: replacement, text, flags=re.MULTILINE)
    if count != 1:
        raise Failure(f"expected one match of `{pattern}` in {README}, found {count}")
    return text


def publish() -> None:
    single = driver.published("unpipelined")["unpipelined"]
    pipelined = driver.published("commands")["commands"]
    plain = driver.published("defaults")["defaults"]

    text = README.read_text()
    text = replace(text, r"(?<=^The processor is an ).*?(?=, and kvd)", processors(single, pipelined, plain))
    for table in (cpu_table(single, pipelined, plain), round_trips_table()):
        header = table.partition("\n")[0]
        text = replace(text, rf"^{re.escape(header)}\n(?:\|.*\n)+", table)
    README.write_text(text)
