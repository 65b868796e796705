"""Measures how long `kvcli mirror` takes to copy a store, its memory, and the pause in writes at the cut-over.

One client writes to the source throughout. The pause lasts from its last acknowledged write to the source until its first
acknowledged write to the target. All servers have default settings and share this machine. A cluster has three nodes.
"""

import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import driver
from workloads.transfers import COPY_TIMEOUT_S, mirror_status, write_export, write_through_cutover

from harness.checks import wait_until
from harness.cluster import Mode, new_cluster
from harness.commands import output
from harness.process import Lab, spawn, temporary_lab
from harness.server import Server
from harness.usage import peak_resident_bytes

PARTITIONS = 64
TITLES = {Mode.STANDALONE: "standalone", Mode.CLUSTER: "one group", Mode.PARTITIONS: f"{PARTITIONS} partitions"}

# The source, the target, the number of keys, and the size of their values.
CASES = [
    (Mode.STANDALONE, Mode.STANDALONE, 1_000_000, 1_000),
    (Mode.STANDALONE, Mode.CLUSTER, 1_000_000, 16),
    (Mode.STANDALONE, Mode.PARTITIONS, 1_000_000, 1_000),
    (Mode.PARTITIONS, Mode.PARTITIONS, 1_000_000, 16),
]


def start_store(lab: Lab, name: str, mode: Mode) -> tuple[str, Server]:
    """Returns the store's URLs, and the server to which the client writes."""
    cluster = new_cluster(lab, mode, name=name, partitions=PARTITIONS).start_and_wait()
    cluster.wait_until_balanced()
    urls = ",".join(node.http_address for node in cluster.nodes)
    return urls, cluster.leader() if mode is Mode.CLUSTER else cluster.nodes[0]


def one_round(bin_dir: Path, source_mode: Mode, target_mode: Mode, export: Path) -> tuple[float, float, float]:
    """Returns the seconds until the mirror has caught up, its peak memory in megabytes, and the pause in seconds."""
    # Closing the lab stops the servers, and with them the writer.
    with ThreadPoolExecutor() as threads, temporary_lab(bin_dir) as lab:
        source_urls, source = start_store(lab, "source", source_mode)
        target_urls, target = start_store(lab, "target", target_mode)
        output(lab.kvcli, "--url", source_urls, "import", export, timeout_s=None)
        os.sync()

        pause = threads.submit(write_through_cutover, source, target)
        begun = time.monotonic()
        stores = ["--from", source_urls, "--to", target_urls]
        mirror = spawn(lab, "mirror", lab.kvcli, "mirror", "run", "--quiet", *stores)

        def has_caught_up() -> bool:
            mirror.expect_running()
            lag_ms = mirror_status(lab, target_urls).get("lag_ms")
            return lag_ms is not None and lag_ms < 2_000

        wait_until("the mirror to catch up", has_caught_up, COPY_TIMEOUT_S, interval_s=0.2)
        seconds = time.monotonic() - begun
        megabytes = peak_resident_bytes(mirror.pid) / 1e6

        output(lab.kvcli, "mirror", "cutover", *stores, timeout_s=None)
        mirror.wait_for_success()
        return seconds, megabytes, pause.result()


def main() -> None:
    options = driver.new_parser(__doc__, rounds=3).parse_args()

    results = ["Copy and catch up", "Mirror's memory", "Pause: median, longest"]
    driver.print_header("Source", "Target", "Store", *results, text_columns=3)
    for source, target, keys, value_bytes in CASES:
        with tempfile.NamedTemporaryFile(suffix=".ndjson") as export:
            write_export(Path(export.name), keys, value_bytes)
            rounds = [one_round(options.bin_dir, source, target, Path(export.name)) for _ in range(options.rounds)]

        seconds, megabytes, pauses = zip(*rounds, strict=True)
        driver.print_row(
            TITLES[source],
            TITLES[target],
            f"{keys:,} values of {value_bytes:,} bytes",
            f"{statistics.median(seconds):.0f} s",
            f"{statistics.median(megabytes):.0f} MB",
            f"{statistics.median(pauses):.2f}, {max(pauses):.2f} s",
        )


if __name__ == "__main__":
    driver.run(main)
