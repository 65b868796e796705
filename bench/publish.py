"""Rewrites the generated tables of the README and the manual, and the pages in bench/results, from the raw data."""

import re

import aims_report
import defaults
import driver
import readme
import unpipelined
from workloads import report, step_runner
from workloads.mixes import MIX_NAMES
from workloads.steps import STEPS

from harness.checks import Failure
from harness.commands import ROOT

COMMANDS_HEAD = """\
# All commands and application mixes

`make bench-commands` measures these results, and `make bench-chart` generates this page.
[Benchmarks](../../docs/benchmarks.md#all-commands-and-application-mixes) describes the method.
"""

UNPIPELINED_HEAD = """\
# Unpipelined requests

`make bench-unpipelined` measures these results, and `make bench-chart` generates this page.
[Benchmarks](../../docs/benchmarks.md#unpipelined-requests) describes the method.
"""


def replace_table(page: str, heading: str, table: str, part: driver.Part) -> None:
    """Replaces the first table in a section of a page of the manual, and the line about its setup.

    If the section has no table, the new table goes at its end.
    """
    path = ROOT / "docs" / page
    text = path.read_text()

    prose = r"(?:(?![#|]|<!--).*\n)*"
    old = re.search(rf"^#+ {re.escape(heading)}\n{prose}((?:\|.*\n)+\nSetup: .*\n)?", text, re.MULTILINE)
    if not old:
        raise Failure(f"expected the heading `{heading}` in {path}, found none")

    new = f"{table}\n{driver.setup_line(part)}"
    if old[1]:
        path.write_text(f"{text[: old.start(1)]}{new}{text[old.end(1) :]}")
    elif text.startswith("|", old.end()):
        raise Failure(f"expected a `Setup:` line after the table below the heading `{heading}` in {path}, found none")
    else:
        path.write_text(f"{text[: old.end()]}{new}\n{text[old.end() :]}")


def published_aims() -> dict[str, driver.Part]:
    """Returns the parts of `make bench-aims` that have published results, which may be none."""
    return driver.published("aims") if (driver.RESULTS_DIR / "aims.json").exists() else {}


def unpipelined_table(part: driver.Part) -> str:
    lines = []
    for case in unpipelined.CASES:
        # The mixes have their own table.
        if case.has_floor:
            cpu = driver.median_cell(unpipelined.values(part, case)["kvd"], "us")
            ratios = [unpipelined.peer_ratio(part, case, side).with_range() for side in ("kvd", *unpipelined.FLOOR)]
            lines.append([case.title, cpu, *ratios])
    return driver.table(["Load", "kvd", "kvd / better peer", "Floor / better peer"], lines)


def journal_table(part: driver.Part) -> str:
    lines = []
    for case in unpipelined.CASES:
        if case.part == unpipelined.JOURNAL:
            result = driver.median_cell(unpipelined.values(part, case)["kvd"], "us")
            ratios = [unpipelined.peer_ratio(part, case, side).with_range(names_ties=False) for side in ("kvd", "baseline")]
            lines.append([case.title, result, *ratios, case.target or ""])
    return driver.table(["Load", "kvd", "kvd / better peer", "Baseline / better peer", "Target"], lines)


def examples_table(part: driver.Part) -> str:
    rows = report.from_json(part)
    lines = []
    for label, title in report.EXAMPLES.items():
        cpu = driver.median_cell(rows[title].values("kvd", "cpu_us"), "us")
        lines.append([label, cpu, rows[title].ratio("cpu_us").with_range()])
    return driver.table(["Command", "kvd", "kvd / better peer"], lines)


def mixes_table(part: driver.Part) -> str:
    rows = report.from_json(part)
    lines = [[f"`{name}`", rows[name].ratio("cpu_us").with_range()] for name in MIX_NAMES]
    return driver.table(["Mix", "kvd / better peer"], lines)


def publish_commands(commands: driver.Part, mixes: driver.Part) -> None:
    summary = report.summary_table(report.from_json(commands))
    replace_table("benchmarks.md", "Comparison with Valkey and Redis", examples_table(commands), commands)
    replace_table("benchmarks.md", "All commands and application mixes", summary, commands)
    replace_table("benchmarks.md", "Application mixes", mixes_table(mixes), mixes)

    blocks = [COMMANDS_HEAD, report.commands_report(commands), "## Application mixes\n", report.mixes_report(mixes)]
    (driver.RESULTS_DIR / "commands.md").write_text("\n".join(blocks))


def publish_unpipelined(part: driver.Part) -> None:
    replace_table("benchmarks.md", "Unpipelined requests", unpipelined_table(part), part)
    replace_table("bench/server.md", "Waiting for the journal", journal_table(part), part)
    (driver.RESULTS_DIR / "unpipelined.md").write_text(f"{UNPIPELINED_HEAD}\n{unpipelined.table(part)}")


def main() -> None:
    commands = driver.published("commands")
    publish_commands(commands["commands"], commands["mixes"])
    if steps := commands.get("steps"):
        replace_table("bench/steps.md", "Results", step_runner.table(STEPS, steps), steps)
    publish_unpipelined(driver.published("unpipelined")["unpipelined"])

    plain = driver.published("defaults")["defaults"]
    replace_table("benchmarks.md", "The defaults", defaults.table(plain), plain)
    readme.publish()

    for name, part in published_aims().items():
        replace_table("bench/tables.md", aims_report.HEADINGS[name], aims_report.table(part), part)


if __name__ == "__main__":
    driver.run(main)
