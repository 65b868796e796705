"""Runs a mixed load with faults against all modes side by side."""

import os
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.cluster import Mode

from ..monitor import Sample
from ..options import Options
from ..report import Report
from ..store import PARTITIONS, running_store
from .plan import Length, pick_features, setup_for
from .results import save_plot, save_table
from .run import Run


def run_mode(options: Options, length: Length, mode: Mode, cancelled: threading.Event) -> tuple[Report, list[Sample]]:
    features = pick_features(options.seed, mode)
    report = Report(options.work, length.name_of(mode))
    report.note(f"seed {options.seed} picks {', '.join(feature.value for feature in features) or 'no feature'}")
    samples: list[Sample] = []

    with report.verdict(), tempfile.TemporaryDirectory(dir=report.directory) as backups:
        setup = setup_for(mode, length, features, Path(backups))
        with running_store(options, setup, report) as store:
            samples = store.monitor.samples
            Run(options, store, length, features, cancelled).execute()

    return report, samples


def run_side_by_side(options: Options, length: Length, selected: set[str]) -> list[Report]:
    modes = [mode for mode in Mode if length.name_of(mode) in selected]
    cancelled = threading.Event()

    # The partitioned store of a long run needs two cores, so on a small machine it starts after another mode has ended.
    is_crowded = length.partitions == PARTITIONS and len(os.sched_getaffinity(0)) < 4

    with ThreadPoolExecutor(len(Mode) - is_crowded) as pool:
        try:
            results = list(pool.map(lambda mode: run_mode(options, length, mode, cancelled), modes))
        finally:
            cancelled.set()

    runs = {mode: samples for mode, (_, samples) in zip(modes, results, strict=True) if samples}
    if runs:
        table = options.work / f"{length.name}.csv"
        plot = table.with_suffix(".svg")
        save_table(table, runs)
        save_plot(plot, runs)
        print(f"The samples are in {table}, and their plot is in {plot}")

    return [report for report, _ in results]
