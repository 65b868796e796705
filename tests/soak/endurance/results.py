"""Saves the samples of a run as a table and as a plot."""

import csv
from dataclasses import astuple, fields
from itertools import groupby
from pathlib import Path

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from harness.bounds import MIB
from harness.cluster import Mode

from ..monitor import Sample

TITLES = {Mode.STANDALONE: "Standalone", Mode.CLUSTER: "Cluster", Mode.PARTITIONS: "Partitions"}
POINTS_MAX = 120

# Each row of the plot has three curves: the bound, the bounded quantity, and a quantity for comparison.
ROWS = {
    "Memory (MiB)": {"memory_bound": "bound", "resident": "resident", "used": "used"},
    "Disk (MiB)": {"disk_bound": "bound", "disk": "files", "data": "data"},
}
LINES = [("tab:red", "--"), ("tab:blue", "-"), ("tab:gray", "-")]


def save_table(path: Path, runs: dict[Mode, list[Sample]]) -> None:
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["mode", *(field.name for field in fields(Sample))])
        for mode, samples in runs.items():
            writer.writerows([mode.value, *astuple(sample)] for sample in samples)


def draw(axes: Axes, samples: list[Sample], curves: dict[str, str]) -> None:
    """Draws the highest value of any node in each interval."""
    interval_s = max(2, samples[-1].seconds / POINTS_MAX)
    intervals = [list(group) for _, group in groupby(samples, lambda sample: sample.seconds // interval_s)]
    minutes = [interval[0].seconds / 60 for interval in intervals]

    for (field, label), (color, style) in zip(curves.items(), LINES, strict=True):
        peaks = [max(getattr(sample, field) for sample in interval) / MIB for interval in intervals]
        axes.plot(minutes, peaks, label=label, color=color, linestyle=style, linewidth=1)


def save_plot(path: Path, runs: dict[Mode, list[Sample]]) -> None:
    matplotlib.rc("svg", fonttype="none", hashsalt="soak")
    matplotlib.rc("font", size=9)
    figure = Figure(figsize=(9, 4), layout="constrained")
    grid = figure.subplots(len(ROWS), len(runs), sharex=True, sharey="row", squeeze=False)

    for row, (label, curves) in zip(grid, ROWS.items(), strict=True):
        for axes, samples in zip(row, runs.values(), strict=True):
            draw(axes, samples, curves)

        row[0].set_ylabel(label)
        row[0].set_ylim(bottom=0)
        row[-1].legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)

    for column, mode in enumerate(runs):
        grid[0][column].set_title(TITLES[mode])
        grid[-1][column].set_xlabel("Minutes")

    figure.savefig(path, metadata={"Date": None})

    # `make check` rejects the trailing spaces that matplotlib writes.
    path.write_text("".join(f"{line.strip()}\n" for line in path.read_text().splitlines()))
