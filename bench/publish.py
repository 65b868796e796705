"""Rewrites the tables of docs/benchmarks.md, and docs/bench/commands.md, from the raw data in docs/bench. It measures nothing."""

import json
import re
from typing import Any

import driver
import peers
import unpipelined
from workloads import report

from harness.checks import expect
from harness.commands import ROOT

DOCS = ROOT / "docs"

COMMANDS_HEAD = """\
# All commands and application mixes

`make bench-commands` measures these results, and `make bench-chart` generates this page.
[Benchmarks](../../docs/benchmarks.md#all-commands-and-application-mixes) describes the method.
"""


def replace_table(page: str, table: str) -> str:
    """Replaces the table whose first column has the same title as that of `table`."""
    title = table.split("|")[1].strip()
    old_tables = re.findall(rf"^\| {re.escape(title)} \|.*\n(?:\|.*\n)+", page, re.MULTILINE)
    expect(len(old_tables) == 1, f"expected one table that begins with the column `{title}`, found {len(old_tables)}")
    return page.replace(old_tables[0], table)


def programs(results: dict[str, Any]) -> list[str]:
    return [f"{name} {version}" for name, version in results["versions"].items()]


def peers_table(results: dict[str, Any]) -> str:
    lines = []
    for _, _, unit, titles in peers.CASES:
        for title in titles:
            sides = results["rows"][title].values()
            medians = [driver.median_cell(rounds, unit) for rounds in sides]
            lines.append([title, *medians, driver.ratio(*sides).with_range()])
    return driver.table(["Work", *programs(results), "kvd / better peer"], lines)


def setup_line(results: dict[str, Any]) -> str:
    return f"Setup: {'; '.join([*programs(results), *results['processor']])}.\n"


def commands_page(results: dict[str, Any]) -> str:
    cases = report.case_tables(report.from_json(results["commands"]), list(results["versions"]))

    # The mixes have their own setup if they have been measured again without the commands.
    mixes_setup = results.get("mixes_setup", results)
    mixes = report.mixes_table(report.from_json(results["mixes"]), list(mixes_setup["versions"]))
    return "\n".join([COMMANDS_HEAD, setup_line(results), *cases, "## Application mixes\n", setup_line(mixes_setup), mixes])


def main() -> None:
    redis = json.loads((DOCS / "bench/redis.json").read_text())
    commands = json.loads((DOCS / "bench/commands.json").read_text())

    page = (DOCS / "benchmarks.md").read_text()
    page = replace_table(page, peers_table(redis))
    page = replace_table(page, report.summary_table(report.from_json(commands["commands"])))
    if (raw_data := DOCS / "bench/unpipelined.json").exists():
        page = replace_table(page, unpipelined.table(json.loads(raw_data.read_text())))

    (DOCS / "benchmarks.md").write_text(page)
    (DOCS / "bench/commands.md").write_text(commands_page(commands))


if __name__ == "__main__":
    driver.run(main)
