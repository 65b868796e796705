"""Draws docs/benchmarks.svg, the README's chart, from the raw data in bench/results. It measures nothing."""

import math
from html import escape
from typing import NamedTuple

import aims_report
import driver
import publish
import unpipelined
from workloads import report
from workloads.mixes import MIX_NAMES

from harness.commands import ROOT

# The axis is logarithmic, so half the cost and twice the cost have bars of the same length.
TICKS = (0.5, 1, 2)
PIXELS_PER_DOUBLING = 100
EQUAL_X = 550

WIDTH = 820
MARGIN = 16
ROW_HEIGHT = 20
BAR_HEIGHT = 12

# The chart has its own background, so it stays legible when a page's theme differs from the system's.
STYLE = """\
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.heading { font-weight: 600 }
.note { font-weight: 400; font-size: 12px; fill: #59636e }
.background { fill: #ffffff }
.grid { stroke: #d1d9e0 }
.equal { stroke: #59636e }
.win { fill: #0969da }
.tie { fill: #818b98 }
.loss { fill: #d4640a }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc }
  .note { fill: #9198a1 }
  .background { fill: #0d1117 }
  .grid { stroke: #3d444d }
  .equal { stroke: #9198a1 }
  .win { fill: #4493f8 }
  .loss { fill: #f0883e }
}"""


class Bar(NamedTuple):
    label: str
    # kvd's cost divided by the cost of the best alternative.
    ratio: driver.Ratio


class Group(NamedTuple):
    title: str
    # The raw data, whose machines the heading names.
    parts: list[driver.Part]
    bars: list[Bar]


def unpipelined_group() -> Group:
    part = driver.published("unpipelined")["unpipelined"]
    ratios = {case.title: unpipelined.peer_ratio(part, case) for case in unpipelined.CASES}

    bars = [
        Bar("REST GET, compared with fasthttp's GET", ratios["REST GET"]),
        Bar("REST PUT, compared with fasthttp's GET", ratios["REST PUT"]),
        Bar("GET over the Redis protocol", ratios["GET"]),
        Bar("SET over the Redis protocol", ratios["SET"]),
    ]
    return Group("Without pipelining", [part], bars)


def aims_group() -> Group:
    """Returns a bar for each published part of `make bench-aims`."""
    parts = publish.published_aims()
    all_rows = [
        ("REST get of 100 keys in JSON", "batches", aims_report.MGET_CPU, "kvd, JSON"),
        ("REST set of 100 keys in JSON", "batches", aims_report.MSET_CPU, "kvd, JSON"),
        ("REST PUT with an fsync before each response", "durable", aims_report.DURABLE_CPU, "kvd, HTTP"),
        ("Resident memory per key, 2 million keys", "memory", aims_report.MEMORY_PER_KEY, "kvd"),
    ]
    rows = [(label, parts[name], metric, side) for label, name, metric, side in all_rows if name in parts]

    bars = [Bar(label, driver.peer_ratio(part["rows"][metric], side)) for label, part, metric, side in rows]
    return Group("Other work", [part for _, part, _, _ in rows], bars)


def commands_group(part: driver.Part) -> Group:
    rows = report.from_json(part)
    bars = [Bar(label, rows[title].ratio("cpu_us")) for label, title in report.EXAMPLES.items()]

    cases = report.ordinary_cases(rows)
    reads = [row for row in cases if not row.is_write()]
    writes = [row for row in cases if row.is_write()]
    bars.append(Bar(f"Geometric mean of {len(reads)} read cases", report.mean_cpu_ratio(reads)))
    bars.append(Bar(f"Geometric mean of {len(writes)} write cases, without large copies", report.mean_cpu_ratio(writes)))
    return Group("Pipelined Redis commands", [part], bars)


def mixes_group(part: driver.Part) -> Group:
    rows = report.from_json(part)
    bars = [Bar(name, rows[name].ratio("cpu_us")) for name in MIX_NAMES]
    return Group("Application mixes", [part], bars)


def position(ratio: float) -> float:
    return EQUAL_X + PIXELS_PER_DOUBLING * math.log2(ratio)


def verdict(ratio: driver.Ratio) -> str:
    """Returns the CSS class of a bar."""
    if ratio.is_tie:
        return "tie"
    return "win" if ratio.median < 1 else "loss"


def text(x: float, y: float, content: str, style: str = "label", anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{style}" text-anchor="{anchor}">{escape(content)}</text>'


def draw_bar(bar: Bar, top: int) -> list[str]:
    ends = bar.ratio.rounds if bar.ratio.is_tie else [1, bar.ratio.median]
    left = position(min(ends))
    right = position(max(ends))
    width = right - left
    bar_top = top + (ROW_HEIGHT - BAR_HEIGHT) // 2
    baseline = bar_top + BAR_HEIGHT - 1

    return [
        text(2 * MARGIN, baseline, bar.label),
        f'<rect x="{left:.1f}" y="{bar_top}" width="{width:.1f}" height="{BAR_HEIGHT}" class="{verdict(bar.ratio)}"/>',
        text(right + 6, baseline, str(bar.ratio)),
    ]


def draw_group(group: Group, top: int) -> list[str]:
    """Draws a heading, the grid and the bars. The group takes one row for each bar, and one for the heading."""
    source = escape(" and ".join(sorted({part["machine"] for part in group.parts})))
    note = f'<tspan dx="10" class="note">{source}</tspan>'
    elements = [f'<text x="{MARGIN}" y="{top + 14}" class="heading">{escape(group.title)} {note}</text>']

    grid_top = top + ROW_HEIGHT
    grid_bottom = grid_top + len(group.bars) * ROW_HEIGHT
    for tick in TICKS:
        style = "equal" if tick == 1 else "grid"
        elements.append(f'<path d="M{position(tick):.0f} {grid_top}V{grid_bottom}" class="{style}"/>')

    for row, bar in enumerate(group.bars):
        elements += draw_bar(bar, grid_top + row * ROW_HEIGHT)

    return elements


def draw(groups: list[Group]) -> str:
    title = "Server CPU time of kvd relative to the better of Valkey and Redis, unless a row says otherwise"
    elements = [
        text(MARGIN, 26, title, "heading"),
        text(MARGIN, 44, "Lower is better. Grey bars are ties, and span rounds that disagree about the winner.", "note"),
        text(EQUAL_X - 10, 62, "← kvd needs less", "note", "end"),
        text(EQUAL_X + 10, 62, "kvd needs more →", "note"),
    ]

    top = 66
    for group in groups:
        elements += draw_group(group, top)
        top += (len(group.bars) + 1) * ROW_HEIGHT + 8

    for tick in TICKS:
        elements.append(text(position(tick), top + 8, f"{tick}×", "note", "middle"))

    height = top + 8 + MARGIN
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img">',
        "<!-- Generated by `make bench-chart`. -->",
        f"<title>{title}</title>",
        f"<style>\n{STYLE}\n</style>",
        f'<rect width="{WIDTH}" height="{height}" rx="6" class="background"/>',
        *elements,
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def main() -> None:
    commands = driver.published("commands")
    groups = [unpipelined_group(), commands_group(commands["commands"]), mixes_group(commands["mixes"]), aims_group()]

    chart = draw([group for group in groups if group.bars])
    (ROOT / "docs/benchmarks.svg").write_text(chart, encoding="utf-8")


if __name__ == "__main__":
    driver.run(main)
