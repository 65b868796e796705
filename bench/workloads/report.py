"""Formats the results of the commands and the mixes as Markdown tables."""

import statistics
from dataclasses import dataclass, field

import driver
from driver import median_cell

from . import catalog
from .subject import Sample

# The summary counts the cases that exceed these limits, relative to the better peer.
CPU_RATIO_MAX = 1.3
DISK_FACTOR_MAX = 3
DISK_ALLOWANCE_BYTES = 100

# The cases that the chart and the manual show, by their labels there.
EXAMPLES = {
    "GET": "GET: 20,000 x string of 64 B",
    "SET": "SET: 20,000 x string of 64 B",
    "INCR": "INCR: 20,000 x counter of 3 digits",
    "SETBIT in 8 KiB": "SETBIT: 500 x string of 8,192 B",
    "HSET among 2,000 fields": "HSET: 32 x hash of 2,000",
}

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
        return bool(driver.alternatives(self.sides("cpu_us")))

    def is_write(self) -> bool:
        return any(sample.disk_bytes > 0 for sample in self.rounds[0].values())

    def sides(self, metric: str) -> dict[str, list[float]]:
        return {server: [getattr(samples[server], metric) for samples in self.rounds] for server in self.rounds[0]}

    def values(self, server: str, metric: str) -> list[float]:
        return self.sides(metric).get(server, [])

    def better_peer(self, metric: str) -> list[float]:
        return [min(results) for results in zip(*driver.alternatives(self.sides(metric)), strict=True)]

    def ratio(self, metric: str) -> driver.Ratio:
        return driver.peer_ratio(self.sides(metric))

    def disk_share(self) -> float:
        """Returns kvd's disk bytes divided by the limit of the summary."""
        allowed = DISK_FACTOR_MAX * statistics.median(self.better_peer("disk_bytes")) + DISK_ALLOWANCE_BYTES
        return statistics.median(self.values("kvd", "disk_bytes")) / allowed


def json_sample(sample: Sample) -> dict[str, float]:
    return {name: round(value, 3) for name, value in vars(sample).items() if value is not None}


def mix_title(mix: str, rate: int | None) -> str:
    return f"{mix}, {rate:,}{RATE_SUFFIX}" if rate else mix


def to_json(rows: dict[str, Row]) -> dict[str, list[object]]:
    def json_round(samples: dict[str, Sample]) -> object:
        return {server: json_sample(sample) for server, sample in samples.items()}

    return {title: list(map(json_round, row.rounds)) for title, row in rows.items()}


def from_json(part: driver.Part) -> dict[str, Row]:
    rows = {title: Row() for title in part["rows"]}
    for title, rounds in part["rows"].items():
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
            slow = sum(row.ratio("cpu_us").median > CPU_RATIO_MAX for row in group)
            large = sum(row.disk_share() > 1 for row in group)
            lines.append([title, len(group), mean_cpu_ratio(group).with_range(), slow, large])

    limits = [f"Cases above {CPU_RATIO_MAX}x CPU", f"Cases above {DISK_FACTOR_MAX}x disk + {DISK_ALLOWANCE_BYTES} B"]
    return driver.table(["Commands", "Cases", "CPU, geometric mean", *limits], lines) if lines else ""


def commands_report(part: driver.Part) -> str:
    """Returns the cases and their summary. The copies of large values get their own table and mean."""
    all_rows = from_json(part)
    servers = list(part["versions"])
    copy_titles = catalog.large_copies()
    rows = {title: row for title, row in all_rows.items() if title not in copy_titles}
    copies = {title: row for title, row in all_rows.items() if title in copy_titles}

    blocks = [
        driver.setup_line(part),
        case_table("Work", rows, servers),
        case_table("Copy of a large value or a database", copies, servers),
        summary_table(all_rows),
    ]
    return "\n".join(block for block in blocks if block)


def mixes_report(part: driver.Part) -> str:
    servers = list(part["versions"])
    lines = []
    for name, row in from_json(part).items():
        metrics = PACED_METRICS if name.endswith(RATE_SUFFIX) else BUSY_METRICS
        for metric, label in metrics.items():
            medians = [median_cell(row.values(server, metric)) for server in servers]
            lines.append([f"{name}: {label}", row.ratio(metric), *medians])

    header = ["Mix", "kvd / better peer", *servers]
    return f"{driver.setup_line(part)}\n{driver.table(header, lines)}"
