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

RATE_SUFFIX = " a second"
# The published metrics of a mix with all connections busy, and at a fixed rate.
BUSY_METRICS = {"cpu_us": "CPU, us", "disk_bytes": "Disk, B"}
PACED_METRICS = {"cpu_us": "CPU, us", "p50_us": "p50, us", "p99_us": "p99, us", "p999_us": "p99.9, us"}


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

    def ratio(self, metric: str) -> driver.Ratio:
        return driver.ratio(self.values("kvd", metric), *self.peers(metric))

    def disk_share(self) -> float:
        """Returns kvd's disk bytes divided by the most that the target allows."""
        allowed = DISK_FACTOR_MAX * statistics.median(self.better_peer("disk_bytes")) + DISK_ALLOWANCE_BYTES
        return statistics.median(self.values("kvd", "disk_bytes")) / allowed


def json_sample(sample: Sample) -> dict[str, float]:
    return {name: round(value, 3) for name, value in vars(sample).items() if value is not None}


def mix_title(mix: str, rate: int | None) -> str:
    return f"{mix}, {rate:,}{RATE_SUFFIX}" if rate else mix


def from_json(stored: dict[str, list[dict[str, dict[str, float]]]]) -> dict[str, Row]:
    """Returns the rows of the cases or the mixes in commands.json."""
    rows = {title: Row() for title in stored}
    for title, rounds in stored.items():
        for samples in rounds:
            rows[title].rounds.append({server: Sample(**fields) for server, fields in samples.items()})
    return rows


def ordinary_cases(rows: dict[str, Row]) -> list[Row]:
    """Returns the cases that a peer supports, except for the copies of large values."""
    copy_titles = catalog.large_copies()
    return [row for title, row in rows.items() if row.has_peers() and title not in copy_titles]


def mean_cpu_ratio(rows: list[Row]) -> driver.Ratio:
    """Returns the geometric mean of the cases in each round."""
    rounds = zip(*(row.ratio("cpu_us").rounds for row in rows), strict=True)
    return driver.Ratio([statistics.geometric_mean(ratios) for ratios in rounds])


def median_cell(values: list[float]) -> str:
    if not values:
        return ""
    median = statistics.median(values)
    return f"{median:,.0f}" if median >= 100 or median == 0 else f"{median:.2f}"


def print_verdicts(targets: list[tuple[str, float, float]]) -> None:
    lines = [[title, f"{result:.2f}", f"{limit}", "met" if result <= limit else "**missed**"] for title, result, limit in targets]
    print(driver.table(["Target", "Median", "At most", "Verdict"], lines), file=sys.stderr)


def worst_first(rows: dict[str, Row]) -> list[tuple[str, Row]]:
    return sorted(rows.items(), key=lambda item: -item[1].ratio("cpu_us").median if item[1].has_peers() else 0)


def case_table(title: str, rows: dict[str, Row], servers: list[str]) -> str:
    lines = []
    for name, row in worst_first(rows):
        cpu = [median_cell(row.values(server, "cpu_us")) for server in servers]
        disk = [median_cell(row.values("kvd", "disk_bytes")), median_cell(row.better_peer("disk_bytes"))]
        lines.append([name, row.ratio("cpu_us"), *cpu, row.ratio("disk_bytes"), *disk])

    cpu_header = ["CPU / better peer", *(f"{server}, us" for server in servers)]
    return driver.table([title, *cpu_header, "Disk / better peer", "kvd, B", "Better peer, B"], lines) if lines else ""


def summary_table(rows: dict[str, Row]) -> str:
    ordinary = ordinary_cases(rows)
    copy_titles = catalog.large_copies()
    groups = {
        "Reads": [row for row in ordinary if not row.is_write()],
        "Writes, except large copies": [row for row in ordinary if row.is_write()],
        "Large copies": [row for title, row in rows.items() if title in copy_titles and row.has_peers()],
    }

    lines = []
    for title, group in groups.items():
        if group:
            slow = sum(row.ratio("cpu_us").median > WORST_MAX for row in group)
            large = sum(row.disk_share() > 1 for row in group)
            lines.append([title, len(group), mean_cpu_ratio(group).with_range(), slow, large])

    limits = [f"Cases above {WORST_MAX}x CPU", f"Cases above {DISK_FACTOR_MAX}x disk + {DISK_ALLOWANCE_BYTES} B"]
    return driver.table(["Commands", "Cases", "CPU, geometric mean", *limits], lines) if lines else ""


def case_tables(all_rows: dict[str, Row], servers: list[str]) -> list[str]:
    """Returns the cases and their summary. The copies of large values get their own table and mean."""
    copy_titles = catalog.large_copies()
    rows = {title: row for title, row in all_rows.items() if title not in copy_titles}
    copies = {title: row for title, row in all_rows.items() if title in copy_titles}

    tables = [
        case_table("Work", rows, servers),
        case_table("Copy of a large value or a database", copies, servers),
        summary_table(all_rows),
    ]
    return [table for table in tables if table]


def print_cases(rows: dict[str, Row], servers: list[str]) -> None:
    print(*case_tables(rows, servers), sep="\n", flush=True)
    if ordinary := ordinary_cases(rows):
        print_verdicts(case_targets(ordinary))


def case_targets(rows: list[Row]) -> list[tuple[str, float, float]]:
    """Returns the title, the result and the limit of each target."""
    ratios = [row.ratio("cpu_us").median for row in rows]
    shares = [row.disk_share() for row in rows]
    slow = sum(ratio > WORST_MAX for ratio in ratios)
    large = sum(share > 1 for share in shares)
    targets = [
        (f"CPU, geometric mean of {len(ratios)} cases", mean_cpu_ratio(rows).median, MEAN_MAX),
        (f"CPU, worst case ({slow} miss)", max(ratios), WORST_MAX),
        (f"Disk / ({DISK_FACTOR_MAX} x better peer + {DISK_ALLOWANCE_BYTES} B), worst case ({large} miss)", max(shares), 1.0),
    ]

    if writes := [row for row in rows if row.is_write()]:
        targets.append((f"CPU, geometric mean of {len(writes)} writes", mean_cpu_ratio(writes).median, WRITES_MEAN_MAX))
        targets.append(("CPU, worst write", max(row.ratio("cpu_us").median for row in writes), WORST_WRITE_MAX))
    return targets


def mixes_table(rows: dict[str, Row], servers: list[str]) -> str:
    lines = []
    for name, row in rows.items():
        metrics = PACED_METRICS if name.endswith(RATE_SUFFIX) else BUSY_METRICS
        for metric, label in metrics.items():
            medians = [median_cell(row.values(server, metric)) for server in servers]
            lines.append([f"{name}: {label}", row.ratio(metric), *medians])
    return driver.table(["Mix", "kvd / better peer", *servers], lines)


def print_mixes(rows: dict[str, Row], servers: list[str]) -> None:
    targets = []
    for title, row in rows.items():
        if row.has_peers():
            limit = MIX_MAX[title.partition(",")[0]]
            targets.append((f"{title}: CPU", row.ratio("cpu_us").median, limit))
            if title.endswith(RATE_SUFFIX):
                targets.append((f"{title}: p99", row.ratio("p99_us").median, limit))

    print(mixes_table(rows, servers), flush=True)
    if targets:
        print_verdicts(targets)
