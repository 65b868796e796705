"""Prints the results as Markdown tables. The comparison with the targets is not published, so it goes to standard error."""

import statistics
import sys
from dataclasses import dataclass, field

import driver

from . import catalog
from .subject import Sample

# The targets, relative to the better peer.
MEAN_MAX = 0.85
WORST_MAX = 1.3
WRITES_MEAN_MAX = 0.95
WORST_WRITE_MAX = 2.0
MIX_MAX = {"cache": 1.0, "sessions": 1.0, "bullmq": 1.0, "leaderboard": 1.2, "limiter": 1.2}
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

    def is_write(self) -> bool:
        return any(sample.disk_bytes > 0 for sample in self.rounds[0].values())

    def values(self, server: str, metric: str) -> list[float]:
        return [getattr(samples[server], metric) for samples in self.rounds if server in samples]

    def peers(self, metric: str) -> list[list[float]]:
        return [self.values(server, metric) for server in self.rounds[0] if server != "kvd"]

    def better_peer(self, metric: str) -> list[float]:
        return driver.best_by_round(self.peers(metric))

    def ratios(self, metric: str) -> list[float]:
        return driver.ratios(self.values("kvd", metric), *self.peers(metric))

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


def print_table(header: list[str], lines: list[list[str]]) -> None:
    print(driver.table(header, lines), flush=True)


def print_verdicts(targets: list[tuple[str, float, float]]) -> None:
    lines = [[title, f"{result:.2f}", f"{limit}", "met" if result <= limit else "**missed**"] for title, result, limit in targets]
    print(driver.table(["Target", "Result", "At most", "Verdict"], lines), file=sys.stderr)


def worst_first(rows: dict[str, Row]) -> list[tuple[str, Row]]:
    return sorted(rows.items(), key=lambda item: -item[1].ratio("cpu_us") if item[1].has_peers() else 0)


def print_case_table(title: str, rows: dict[str, Row], servers: list[str]) -> None:
    lines = []
    for name, row in worst_first(rows):
        cpu = [row.ratios("cpu_us"), *(row.values(server, "cpu_us") for server in servers)]
        disk = [row.ratios("disk_bytes"), row.values("kvd", "disk_bytes"), row.better_peer("disk_bytes")]
        lines.append([name, *map(median_cell, cpu + disk)])

    cpu_header = ["CPU / better peer", *(f"{server}, us" for server in servers)]
    if lines:
        print_table([title, *cpu_header, "Disk / better peer", "kvd, B", "Better peer, B"], lines)


def print_cases(all_rows: dict[str, Row], servers: list[str]) -> None:
    """Prints the cases and their summary. The copies of large values get their own table and mean, and have no target."""
    copy_titles = catalog.large_copies()
    rows = {title: row for title, row in all_rows.items() if title not in copy_titles}
    copies = {title: row for title, row in all_rows.items() if title in copy_titles}
    print_case_table("Work", rows, servers)
    print_case_table("Copy of a large value or a database", copies, servers)

    compared = [row for row in rows.values() if row.has_peers()]
    groups = {
        "Reads and writes": compared,
        "Reads": [row for row in compared if not row.is_write()],
        "Writes": [row for row in compared if row.is_write()],
        "Copies of large values and databases, not counted above": [row for row in copies.values() if row.has_peers()],
    }
    lines = []
    for title, group in groups.items():
        if ratios := [row.ratio("cpu_us") for row in group]:
            lines.append([title, str(len(ratios)), *map(median_cell, [[statistics.geometric_mean(ratios)], [max(ratios)]])])

    if lines:
        print_table(["CPU / better peer", "Cases", "Geometric mean", "Worst case"], lines)
    if compared:
        print_verdicts(case_targets(compared))


def case_targets(rows: list[Row]) -> list[tuple[str, float, float]]:
    """Returns the title, the result and the limit of each target."""
    ratios = [row.ratio("cpu_us") for row in rows]
    shares = [row.disk_share() for row in rows]
    slow = sum(ratio > WORST_MAX for ratio in ratios)
    large = sum(share > 1 for share in shares)
    targets = [
        (f"CPU, geometric mean of {len(ratios)} cases", statistics.geometric_mean(ratios), MEAN_MAX),
        (f"CPU, worst case ({slow} miss)", max(ratios), WORST_MAX),
        (f"Disk / ({DISK_FACTOR_MAX} x better peer + {DISK_ALLOWANCE_BYTES} B), worst case ({large} miss)", max(shares), 1.0),
    ]

    if writes := [row.ratio("cpu_us") for row in rows if row.is_write()]:
        targets.append((f"CPU, geometric mean of {len(writes)} writes", statistics.geometric_mean(writes), WRITES_MEAN_MAX))
        targets.append(("CPU, worst write", max(writes), WORST_WRITE_MAX))
    return targets


def print_mixes(rows: dict[str, Row], servers: list[str]) -> None:
    lines = []
    targets = []
    for name, row in worst_first(rows):
        for metric, label in MIX_METRICS.items():
            columns = [row.ratios(metric), *(row.values(server, metric) for server in servers)]
            lines.append([f"{name}: {label}", *map(median_cell, columns)])

        if row.has_peers():
            limit = MIX_MAX[name]
            targets.append((f"{name}: CPU", row.ratio("cpu_us"), limit))
            targets.append((f"{name}: p99", row.ratio("p99_us"), limit))

    print_table(["Mix", "kvd / better peer", *servers], lines)
    if targets:
        print_verdicts(targets)
