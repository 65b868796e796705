"""Checks that the use of resources levels off.

Snapshots and phases make the use rise and fall, so the check compares the means of two windows of whole cycles. The faults repeat
every two cycles, so both windows have the same faults.
"""

from statistics import fmean

from harness.bounds import MIB
from harness.checks import expect

from ..monitor import Sample
from ..report import Report

WINDOW_CYCLES = 4

# The later mean may exceed the earlier mean by this factor, plus the resource's slack.
GROWTH_MAX = 1.1

# Each entry has a field of `Sample`, its unit, the size of that unit, and the slack in that unit.
RESOURCES = [("disk", " MiB", MIB, 16), ("resident", " MiB", MIB, 4), ("descriptors", "", 1, 4), ("threads", "", 1, 2)]


def check_levels(node: str, samples: list[Sample], cycle_ends: list[float], report: Report, checks_disk: bool) -> None:
    start, middle, end = cycle_ends[-1 - 2 * WINDOW_CYCLES :: WINDOW_CYCLES]
    earlier = [sample for sample in samples if sample.node == node and start <= sample.seconds < middle]
    later = [sample for sample in samples if sample.node == node and middle <= sample.seconds < end]
    expect(bool(earlier and later), f"{node} has too few samples")

    changes = []
    for resource, unit, unit_size, slack in RESOURCES:
        before = fmean(getattr(sample, resource) for sample in earlier) / unit_size
        after = fmean(getattr(sample, resource) for sample in later) / unit_size

        change = f"{resource} {before:.0f} to {after:.0f}{unit}"
        changes.append(change)
        if after > before * GROWTH_MAX + slack and (checks_disk or resource != "disk"):
            report.fail(f"{node} does not level off: {change}")

    report.note(f"{node}: the means went from {', '.join(changes)}")
