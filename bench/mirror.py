"""Measures how long `kvcli mirror` takes to copy a store, its memory, and the pause in writes at the cut-over.

One client writes to the source throughout. The pause lasts from its last acknowledged write to the source until its first
acknowledged write to the target. All kvd servers have default settings and share this machine. A cluster has three nodes.
Valkey has no append-only file and no delay before a snapshot, and its backlog has 64 MB.
"""

import argparse
import json
import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import driver
from workloads.store import Store, pipe
from workloads.transfers import COPY_TIMEOUT_S, mirror_status, write_export, write_through_cutover

from harness.checks import expect, wait_until
from harness.cluster import Mode, new_cluster
from harness.commands import output
from harness.process import Lab, spawn, temporary_lab
from harness.resp import encode
from harness.server import Server, Settings
from harness.usage import peak_resident_bytes

PARTITIONS = 64
TITLES = {Mode.STANDALONE: "standalone", Mode.CLUSTER: "one group", Mode.PARTITIONS: f"{PARTITIONS} partitions"}

VALKEY_SETTINGS: Settings = {"appendonly": "no", "save": "", "repl-diskless-sync-delay": 0, "repl-backlog-size": "64mb"}

# The source, the target, and the size of the values. A source of None is Valkey.
CASES = [
    (Mode.STANDALONE, Mode.STANDALONE, 1_000),
    (Mode.STANDALONE, Mode.CLUSTER, 16),
    (Mode.STANDALONE, Mode.PARTITIONS, 1_000),
    (Mode.PARTITIONS, Mode.PARTITIONS, 16),
    (None, Mode.STANDALONE, 1_000),
]


def start_store(lab: Lab, name: str, mode: Mode) -> tuple[str, Server]:
    """Returns the store's URLs, and the server to which the client writes."""
    cluster = new_cluster(lab, mode, name=name, partitions=PARTITIONS).start_and_wait()
    cluster.wait_until_balanced()
    urls = ",".join(node.http_address for node in cluster.nodes)
    return urls, cluster.leader() if mode is Mode.CLUSTER else cluster.nodes[0]


def start_source(lab: Lab, mode: Mode | None, export: Path, peers: Path | None) -> tuple[str, Server]:
    """Starts a store with the data of an export."""
    if mode:
        urls, server = start_store(lab, "source", mode)
        output(lab.kvcli, "--url", urls, "import", export, timeout_s=None)
        return urls, server

    valkey = Store(lab, driver.find_peer("Valkey", peers), VALKEY_SETTINGS, cores=driver.CORES)
    with export.open() as lines:
        pipe(valkey, (encode("SET", item["key"], item["value"]) for item in map(json.loads, lines) if "key" in item))
    return f"redis://{valkey.resp_address}", valkey


def one_round(
    source_mode: Mode | None, target_mode: Mode, export: Path, options: argparse.Namespace
) -> tuple[float, float, float]:
    """Returns the seconds until the mirror has caught up, its peak memory in megabytes, and the pause in seconds."""
    # Closing the lab stops the servers, and with them the writer.
    with ThreadPoolExecutor() as threads, temporary_lab(options.bin_dir) as lab:
        source_urls, source = start_source(lab, source_mode, export, options.peers)
        target_urls, target = start_store(lab, "target", target_mode)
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

        copied_keys = target.call("DBSIZE")
        expect(copied_keys > options.keys, f"expected {options.keys} keys and the counters on the target, found {copied_keys}")
        return seconds, megabytes, pause.result()


def main() -> None:
    parser = driver.new_parser(__doc__, rounds=3, has_peers=True)
    parser.add_argument("--keys", type=driver.positive_integer, default=1_000_000, help="Set the number of keys")
    options = parser.parse_args()

    results = ["Copy and catch up", "Mirror's memory", "Pause: median, longest"]
    driver.print_header("Source", "Target", "Store", *results, text_columns=3)
    for source, target, value_bytes in CASES:
        with tempfile.NamedTemporaryFile(suffix=".ndjson") as export:
            write_export(Path(export.name), options.keys, value_bytes)
            rounds = [one_round(source, target, Path(export.name), options) for _ in range(options.rounds)]

        seconds, megabytes, pauses = zip(*rounds, strict=True)
        driver.print_row(
            TITLES[source] if source else "Valkey",
            TITLES[target],
            f"{options.keys:,} values of {value_bytes:,} bytes",
            f"{statistics.median(seconds):.0f} s",
            f"{statistics.median(megabytes):.0f} MB",
            f"{statistics.median(pauses):.2f}, {max(pauses):.2f} s",
        )


if __name__ == "__main__":
    driver.run(main)
