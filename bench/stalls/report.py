"""Formats the medians of a job's rounds as table cells, and compares them with the targets."""

from collections.abc import Callable, Sequence
from statistics import median

import driver

from .measure import Sample
from .probe import Kind

# A job may lengthen the longest GET by this time, or by this share of the job's time if that is more.
EXTRA_DELAY_MAX_S = 0.010
EXTRA_DELAY_JOB_SHARE = 1 / 20

# If a job stalls Valkey for longer than this time, kvd's extra delay may be only this share of Valkey's.
VALKEY_STALL_S = 0.100
VALKEY_DELAY_SHARE = 0.1

CPU_RATIO_MAX = 2

ABSENT = "-"

Columns = dict[str, Callable[[Sample], float]]

COSTS: Columns = {"time": lambda sample: sample.job_s, "CPU": lambda sample: sample.cpu_s}
RESP_GET: Columns = {"GET": lambda sample: sample.with_job.longest_s[Kind.RESP_GET]}
REST_GET: Columns = {"REST GET": lambda sample: sample.with_job.longest_s[Kind.REST_GET]}
OTHER_DELAYS: Columns = {
    "idle GET": lambda sample: sample.without_job.get_s,
    "SET": lambda sample: sample.with_job.longest_s[Kind.SET],
}

KVD_COLUMNS = COSTS | RESP_GET | REST_GET | OTHER_DELAYS
VALKEY_COLUMNS = COSTS | RESP_GET | OTHER_DELAYS


def titles(kvd_columns: Columns, valkey_columns: Columns) -> list[str]:
    return [*(f"kvd {title}" for title in kvd_columns), *(f"Valkey {title}" for title in valkey_columns)]


DELAY_TITLES = [*titles(KVD_COLUMNS, VALKEY_COLUMNS), "Extra GET delay", "Relative to Valkey"]
CPU_TITLES = [*titles(COSTS, COSTS), "CPU relative to Valkey"]


def delay_cells(kvd: Sequence[Sample], valkey: Sequence[Sample], has_targets: bool) -> list[str]:
    absolute = ABSENT
    if kvd:
        allowed_s = max(EXTRA_DELAY_MAX_S, EXTRA_DELAY_JOB_SHARE * median(sample.job_s for sample in kvd))
        delay_ms = 1000 * extra_delay_s(kvd)
        absolute = f"{delay_ms:,.1f}{verdict(delay_ms, 1000 * allowed_s, has_targets)}"

    relative = ABSENT
    if kvd and valkey and extra_delay_s(valkey) > VALKEY_STALL_S:
        relative = ratio_cell(kvd, valkey, lambda sample: extra_delay_s([sample]), VALKEY_DELAY_SHARE, has_targets)

    return [*medians(KVD_COLUMNS, kvd), *medians(VALKEY_COLUMNS, valkey), absolute, relative]


def cpu_cells(kvd: Sequence[Sample], valkey: Sequence[Sample], has_targets: bool) -> list[str]:
    relative = ratio_cell(kvd, valkey, COSTS["CPU"], CPU_RATIO_MAX, has_targets)
    return [*medians(COSTS, kvd), *medians(COSTS, valkey), relative]


def extra_delay_s(samples: Sequence[Sample]) -> float:
    with_job_s = median(sample.with_job.get_s for sample in samples)
    without_job_s = median(sample.without_job.get_s for sample in samples)
    return max(0, with_job_s - without_job_s)


def medians(columns: Columns, samples: Sequence[Sample]) -> list[str]:
    return [f"{1000 * median(map(seconds, samples)):,.1f}" if samples else ABSENT for seconds in columns.values()]


def ratio_cell(
    kvd: Sequence[Sample], valkey: Sequence[Sample], cost: Callable[[Sample], float], limit: float, has_targets: bool
) -> str:
    # The rounds cannot be paired if one server failed a round, or does not support the job.
    if len(kvd) != len(valkey):
        return ABSENT

    ratio = driver.ratio(list(map(cost, kvd)), list(map(cost, valkey)))
    return f"{ratio}{verdict(ratio.median, limit, has_targets)}" if ratio.rounds else ABSENT


def verdict(value: float, limit: float, has_targets: bool) -> str:
    """Returns the suffix of a cell that has a target."""
    if not has_targets:
        return ""
    return " met" if value <= limit else f" MISSED (> {limit:,.1f})"
