"""Formats the medians of a job's rounds as table cells."""

from collections.abc import Callable, Sequence

import driver

from .measure import Sample
from .probe import Kind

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


DELAY_TITLES = titles(KVD_COLUMNS, VALKEY_COLUMNS)
CPU_TITLES = [*titles(COSTS, COSTS), "CPU relative to Valkey"]


def delay_cells(kvd: Sequence[Sample], valkey: Sequence[Sample]) -> list[str]:
    return [*medians(KVD_COLUMNS, kvd), *medians(VALKEY_COLUMNS, valkey)]


def cpu_cells(kvd: Sequence[Sample], valkey: Sequence[Sample]) -> list[str]:
    # The rounds cannot be paired if one server failed a round, or does not support the job.
    is_paired = len(kvd) == len(valkey)
    ratio = driver.ratio([sample.cpu_s for sample in kvd], [sample.cpu_s for sample in valkey]) if is_paired else ""
    return [*medians(COSTS, kvd), *medians(COSTS, valkey), str(ratio)]


def medians(columns: Columns, samples: Sequence[Sample]) -> list[str]:
    return [driver.median_cell([1000 * seconds(sample) for sample in samples]) for seconds in columns.values()]
