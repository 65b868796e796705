"""Measures the time and memory of `kvcli backup`, and the latency of GETs during a backup.

A standalone server with default settings, kvcli and the load share all cores. Backups go to a directory. Restoring is compared
with importing an NDJSON export. The latency is measured twice: with shared cores, and with the backup's threads confined to the
last core and all other threads to the remaining ones. Each result is the median of alternating rounds.
"""

import contextlib
import functools
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import driver
from driver import CORES, Program, expect_equal
from workloads.store import Store
from workloads.transfers import kvcli_command, time_kvcli, write_export

from harness.commands import output
from harness.process import Lab, spawn, temporary_lab
from harness.server import Server
from harness.usage import threads

# The number of keys, and the size of their values.
STORES = [(100_000, 1_000), (1_000_000, 1_000), (1_000_000, 16), (10_000_000, 16)]
GETS_PER_SECOND = 2_000


def p99_ms(server: Server, keys: int, value_bytes: int, is_done: Callable[[], bool]) -> float:
    """Sends GETs at a constant rate. A GET that waits for its predecessor is timed from when it was due."""
    latencies: list[float] = []
    with server.connect() as connection:
        due = time.monotonic()
        while len(latencies) < 100 or not is_done():
            due += 1 / GETS_PER_SECOND
            if (pause := due - time.monotonic()) > 0:
                time.sleep(pause)
                due = time.monotonic()
            value = connection.call("GET", f"key:{random.randrange(keys):012}")
            expect_equal("the length of the value", len(value or b""), value_bytes)
            latencies.append(time.monotonic() - due)
    return statistics.quantiles(latencies, n=100)[-1] * 1e3


def p99_during_backup(server: Server, backups: Path, measure_until: Callable[[Callable[[], bool]], float], apart: bool) -> float:
    """If `apart` is set, kvcli and the server's threads for blocking work have the last core to themselves."""
    own, others = (CORES[-1:], CORES[:-1]) if apart else (CORES, CORES)
    backup = spawn(server.lab, "backup", *kvcli_command(server, "backup", "create", backups))
    os.sched_setaffinity(backup.pid, own)

    # The server starts its threads for blocking work when the export begins.
    time.sleep(0.1)
    for thread in threads(server.pid):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            os.sched_setaffinity(int(thread.name), own if (thread / "comm").read_text().startswith("tokio") else others)

    with driver.pinned(others):
        p99 = measure_until(lambda: not backup.is_running())
    backup.wait_for_success()
    return p99


def settle(server: Server) -> None:
    """Waits for a snapshot and for the disk, so that the last step's writes do not slow down the next one."""
    output(*kvcli_command(server, "snapshot", "--quiet"), timeout_s=None)
    os.sync()


def back_up(source: Server, export: Path, backups: Path, keys: int, value_bytes: int) -> dict[str, float]:
    results: dict[str, float] = {}
    results["import"], _ = time_kvcli(source, "import", export)
    settle(source)

    results["create"], results["create MB"] = time_kvcli(source, "backup", "create", backups)
    results["size"] = sum(file.stat().st_size for file in backups.glob("*/*")) / 1e6
    results["verify"], _ = time_kvcli(source, "backup", "verify", backups)

    measure_until = functools.partial(p99_ms, source, keys, value_bytes)
    end = time.monotonic() + 3
    results["p99"] = measure_until(lambda: time.monotonic() > end)
    results["p99 shared"] = p99_during_backup(source, backups, measure_until, apart=False)
    os.sync()
    results["p99 apart"] = p99_during_backup(source, backups, measure_until, apart=True)
    return results


def one_round(lab: Lab, kvd: Program, export: Path, keys: int, value_bytes: int) -> dict[str, float]:
    backups = lab.directory / "backups"
    backups.mkdir()
    with temporary_lab(lab.bin_dir) as source_lab:
        results = back_up(Store(source_lab, kvd, cores=CORES), export, backups, keys, value_bytes)

    target = Store(lab, kvd, cores=CORES)
    seconds, results["restore MB"] = time_kvcli(target, "backup", "restore", backups)
    results["restore"] = seconds - results["verify"]
    expect_equal("the number of restored keys", target.call("DBSIZE"), keys)
    return results


def measure(kvd: Program, keys: int, value_bytes: int, rounds: int) -> dict[str, float]:
    """Returns the median of each result."""
    results = []
    with tempfile.NamedTemporaryFile(suffix=".ndjson") as export:
        write_export(Path(export.name), keys, value_bytes)
        for _ in range(rounds):
            with temporary_lab(kvd.path.parent) as lab:
                results.append(one_round(lab, kvd, Path(export.name), keys, value_bytes))
            os.sync()
    return {name: statistics.median(result[name] for result in results) for name in results[0]}


def main() -> None:
    options = driver.new_parser(__doc__, rounds=3).parse_args()
    driver.expect_two_cores()
    kvd = driver.find_kvd(options.bin_dir)

    times = ["Create", "Verify", "Restore after verifying", "Import"]
    latencies = "p99 of GETs: no backup, shared cores, separate cores"
    driver.print_header("Store", "Backup size", *times, "kvcli's memory: create, restore", latencies)
    for keys, value_bytes in STORES:
        median = measure(kvd, keys, value_bytes, options.rounds)
        driver.print_row(
            f"{keys:,} values of {value_bytes:,} bytes",
            f"{median['size']:.0f} MB",
            *(f"{median[name]:.1f} s" for name in ("create", "verify", "restore", "import")),
            f"{median['create MB']:.0f}, {median['restore MB']:.0f} MB",
            f"{median['p99']:.2f}, {median['p99 shared']:.2f}, {median['p99 apart']:.2f} ms",
        )


if __name__ == "__main__":
    driver.run(main)
