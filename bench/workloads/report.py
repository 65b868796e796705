"""Prints the results as Markdown tables. The comparison with the targets is not published, so it goes to standard error."""

import statistics
import sys
from collections.abc import Iterable
from contextlib import redirect_stdout
from dataclasses import dataclass, field

from .subject import Sample

# The targets, relative to the better peer.
MEAN_MAX = 0.85
WORST_MAX = 1.3
MIX_MAX = 1.0
BULLMQ_MAX = 1.3
DISK_FACTOR_MAX = 3
DISK_ALLOWANCE_BYTES = 100

MIX_METRICS = {"cpu_us": "CPU, us", "p99_us": "p99, us", "p999_us": "p99.9, us", "disk_bytes": "Disk, B"}


@dataclass
class Row:
    """The results of one case or mix. A `metric` is the name of a field of `Sample`."""

    # Each round has a sample for every server that supports the work.
    rounds: list[dict[str, Sample]] = field(default_factory=list)

    def has_peers(self) -> bool:
        return len(self.rounds[0]) > 1

    def values(self, server: str, metric: str) -> list[float]:
        return [getattr(samples[server], metric) for samples in self.rounds if server in samples]

    def better_peer(self, metric: str) -> list[float]:
        peers = [self.values(server, metric) for server in self.rounds[0] if server != "kvd"]
        return [min(values) for values in zip(*peers, strict=True)]

    def ratios(self, metric: str) -> list[float]:
        pairs = zip(self.values("kvd", metric), self.better_peer(metric), strict=False)
        return [ours / theirs for ours, theirs in pairs if theirs]

    def ratio(self, metric: str) -> float:
        return statistics.median(self.ratios(metric))

    def disk_share(self) -> float:
        """Returns kvd's disk bytes divided by the most that the target allows."""
        allowed = DISK_FACTOR_MAX * statistics.median(self.better_peer("disk_bytes")) + DISK_ALLOWANCE_BYTES
        return statistics.median(self.values("kvd", "disk_bytes")) / allowed


def median_cell(values: list[float]) -> str:
    if not values:
        return ""
    median = statistics.median(values)
    return f"{median:,.0f}" if median >= 100 or median == 0 else f"{median:.2f}"


def print_table(header: list[str], lines: Iterable[list[str]]) -> None:
    print(f"| {' | '.join(header)} |")
    print("|---|" + "--:|" * (len(header) - 1))
    for cells in lines:
        print(f"| {' | '.join(cells)} |")
    print(flush=True)


def print_verdicts(targets: list[tuple[str, float, float]]) -> None:
    lines = [[title, f"{result:.2f}", f"{limit}", "met" if result <= limit else "**missed**"] for title, result, limit in targets]
    with redirect_stdout(sys.stderr):
        print_table(["Target", "Result", "At most", "Verdict"], lines)


def worst_first(rows: dict[str, Row]) -> list[tuple[str, Row]]:
    return sorted(rows.items(), key=lambda item: -item[1].ratio("cpu_us") if item[1].has_peers() else 0)


def print_cases(rows: dict[str, Row], servers: list[str]) -> None:
    lines = []
    for title, row in worst_first(rows):
        cpu = [row.ratios("cpu_us"), *(row.values(server, "cpu_us") for server in servers)]
        disk = [row.ratios("disk_bytes"), row.values("kvd", "disk_bytes"), row.better_peer("disk_bytes")]
        lines.append([title, *map(median_cell, cpu + disk)])

    cpu_header = ["CPU / better peer", *(f"{server}, us" for server in servers)]
    print_table(["Work", *cpu_header, "Disk / better peer", "kvd, B", "Better peer, B"], lines)

    compared = [row for row in rows.values() if row.has_peers()]
    if not compared:
        return
    ratios = [row.ratio("cpu_us") for row in compared]
    shares = [row.disk_share() for row in compared]
    slow = sum(ratio > WORST_MAX for ratio in ratios)
    large = sum(share > 1 for share in shares)
    print_verdicts(
        [
            (f"CPU, geometric mean of {len(ratios)} cases", statistics.geometric_mean(ratios), MEAN_MAX),
            (f"CPU, worst case ({slow} miss)", max(ratios), WORST_MAX),
            (f"Disk / ({DISK_FACTOR_MAX} x better peer + {DISK_ALLOWANCE_BYTES} B), worst case ({large} miss)", max(shares), 1.0),
        ]
    )


def print_mixes(rows: dict[str, Row], servers: list[str]) -> None:
    lines = []
    targets = []
    for name, row in worst_first(rows):
        for metric, label in MIX_METRICS.items():
            columns = [row.ratios(metric), *(row.values(server, metric) for server in servers)]
            lines.append([f"{name}: {label}", *map(median_cell, columns)])

        if row.has_peers():
            limit = BULLMQ_MAX if name == "bullmq" else MIX_MAX
            targets.append((f"{name}: CPU", row.ratio("cpu_us"), limit))
            targets.append((f"{name}: p99", row.ratio("p99_us"), limit))

    print_table(["Mix", "kvd / better peer", *servers], lines)
    if targets:
        print_verdicts(targets)
