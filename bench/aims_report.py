"""Formats the results of aims.py as the tables of docs/bench/tables.md.

They precede this line, after which kvd-bench writes its own sections:
<!-- bench/aims.py writes the sections above this line, and kvd-bench those below. -->
"""

import driver

HEADINGS = {
    "requests": "Small requests over HTTP",
    "batches": "Multi-key requests",
    "durable": "Durable writes",
    "maps": "Half sets on two threads",
    "journal": "Sets with a journal",
    "memory": "Memory per key",
    "connections": "Memory per idle connection",
    "snapshot": "Snapshots and restarts",
    "growth": "GETs while the store grows",
}

# The metrics that the chart shows.
MGET_CPU = "Get of 100 keys: server CPU per key, us"
MSET_CPU = "Set of 100 keys: server CPU per key, us"
DURABLE_CPU = "Server CPU per write, us"
MEMORY_PER_KEY = "Resident memory per key, B"

# For these metrics, the highest result is the best. `kvd-bench maps` prints the last two.
RATES = ("Writes/s", "Uniform: million operations/s", "Zipf: million operations/s")
# `kvd-bench journal` prints this metric, which is already a ratio.
JOURNAL_SCALING = "Two threads / one thread"


def table(part: driver.Part) -> str:
    """Returns a row for each metric, with a column for each side and for each of kvd's ratios."""
    first_row = next(iter(part["rows"].values()))
    names = list(first_row)
    compared = [name for name in names if name.startswith("kvd") and driver.alternatives(first_row)]

    lines = []
    for metric, sides in part["rows"].items():
        if metric == JOURNAL_SCALING:
            lines.append([metric, *(driver.Ratio(sides[name]) for name in names)])
            continue

        better = max if metric in RATES else min
        medians = [driver.median_cell(sides[name]) for name in names]
        lines.append([metric, *medians, *(driver.peer_ratio(sides, name, better) for name in compared)])

    return driver.table(["Measurement", *names, *(f"{name} / best other" for name in compared)], lines)
