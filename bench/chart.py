"""Draws docs/benchmarks.svg, the README's chart, from the raw data in docs/bench. It measures nothing."""

import json
import math
from html import escape
from pathlib import Path
from typing import NamedTuple

import aims_report
import driver
from workloads import report

from harness.checks import expect

DOCS = Path(__file__).resolve().parent.parent / "docs"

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
    command: str
    processors: list[str]
    bars: list[Bar]


def peer_ratio(costs: dict[str, list[float]]) -> driver.Ratio:
    """Compares kvd with the better peer of each round. `costs` has each server's costs by round."""
    return driver.ratio(costs["kvd"], *(rounds for server, rounds in costs.items() if server != "kvd"))


def rest_group() -> Group:
    benchmarks = aims_report.read(DOCS / "bench/aims.json")
    rows = [
        ("GET, compared with fasthttp", "requests", "Plain GET, us", "kvd"),
        ("GET, compared with a bare epoll loop", "http", aims_report.HTTP_GET_CPU, "kvd"),
        ("GET, 16 pipelined, compared with a bare epoll loop", "http", "GET, 16 pipelined: server CPU per request, us", "kvd"),
        ("Get of 100 keys in JSON", "batches", "Get of 100 keys: server CPU per key, us", "kvd, JSON"),
        ("Set of 100 keys in JSON", "batches", aims_report.MSET_CPU, "kvd, JSON"),
        ("PUT with an fsync before each response", "durable", "Server CPU per write, us", "kvd, HTTP"),
    ]

    bars = []
    processors = set()
    for label, benchmark, metric, side in rows:
        results = benchmarks[benchmark]
        ratio = aims_report.ratio(results["metrics"], metric, side)
        expect(ratio.rounds, f"found no rounds for `{label}`: install that server, and run `make bench-aims ONLY={benchmark}`")
        bars.append(Bar(label, ratio))
        processors.add(results["machine"]["cpu"])

    return Group("REST", "make bench-aims", sorted(processors), bars)


def redis_group() -> Group:
    results = json.loads((DOCS / "bench/redis.json").read_text())
    labels = [
        "GET",
        "GET, 16 pipelined",
        "SET",
        "SET, 16 pipelined",
        "INCR, 16 pipelined",
        "EVAL of a rate limiter, 16 pipelined",
        "SETBIT in 1 KiB, 16 pipelined",
        "Resident memory per key, 2 million keys",
    ]

    bars = [Bar(label, peer_ratio(results["rows"][label])) for label in labels]
    return Group("Redis protocol", "make bench-redis", results["processor"], bars)


def commands_group() -> Group:
    results = json.loads((DOCS / "bench/commands.json").read_text())

    cases = report.ordinary_cases(report.from_json(results["commands"]))
    reads = [row for row in cases if not row.is_write()]
    writes = [row for row in cases if row.is_write()]

    bars = [
        Bar(f"Geometric mean of {len(reads)} read cases", report.mean_cpu_ratio(reads)),
        Bar(f"Geometric mean of {len(writes)} write cases", report.mean_cpu_ratio(writes)),
    ]
    for name, row in report.from_json(results["mixes"]).items():
        # The other rows have a fixed rate, or a worker on each core.
        if name in report.MIX_MAX:
            bars.append(Bar(f"Application mix: {name}", row.ratio("cpu_us")))

    processors = sorted({*results["processor"], *results.get("mixes_setup", results)["processor"]})
    return Group("All data commands, except copies of large values", "make bench-commands", processors, bars)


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
    source = escape(f"{group.command}, on {' and '.join(group.processors)}")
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
    chart = draw([rest_group(), redis_group(), commands_group()])
    (DOCS / "benchmarks.svg").write_text(chart, encoding="utf-8")


if __name__ == "__main__":
    driver.run(main)
