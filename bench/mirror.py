#!/usr/bin/env python3
"""Measures how long `kvcli mirror` takes to copy a store, its memory, and the pause in writes at the cut-over.

One client writes to the source throughout. The pause lasts from its last acknowledged write to the source until its first
acknowledged write to the target. All servers have default settings and share this machine. A cluster has three nodes.
"""

import argparse
import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from backups import start, write_export
from partitions import GROUP, PARTITIONED, System, start_kvd
from peers import encode, expect, output

STANDALONE = "kvd, standalone"
# The source, the target, the number of keys, and the size of their values.
CASES = [
    (STANDALONE, STANDALONE, 1_000_000, 1_000),
    (STANDALONE, GROUP, 1_000_000, 16),
    (STANDALONE, PARTITIONED, 1_000_000, 1_000),
    (PARTITIONED, PARTITIONED, 1_000_000, 16),
]
PAUSE_BETWEEN_WRITES = 0.001


def start_store(stack: contextlib.ExitStack, mode: str, binaries: Path) -> tuple[str, int]:
    """Returns the store's URLs and one of its Redis ports."""
    if mode == STANDALONE:
        server = start(stack, binaries)
        return f"127.0.0.1:{server.http_port}", server.port
    system = start_kvd(System(mode, stack, binaries), binaries / "kvd")
    return ",".join(f"127.0.0.1:{port}" for port in system.http_ports), system.ports[0]


def write_through_cutover(source_port: int, target_port: int) -> float:
    """Increments 1,000 counters on the source, and returns the pause until the target accepts the next increment."""
    count, acknowledged_at = 0, 0.0
    for port in (source_port, target_port):
        with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile("rb") as replies:
            while True:
                connection.sendall(encode("INCR", f"counter:{count % 1_000}"))
                reply = replies.readline()
                if not reply.startswith((b"-READONLY", b"-NOREPLICAS")):
                    expect("the counter", reply, b":%d\r\n" % (count // 1_000 + 1))
                    if port == target_port:
                        return time.monotonic() - acknowledged_at
                    count, acknowledged_at = count + 1, time.monotonic()
                elif port == source_port:
                    break
                time.sleep(PAUSE_BETWEEN_WRITES)
    raise AssertionError("the loop returns at the target")


def peak_megabytes(process: subprocess.Popen[bytes]) -> float:
    """Returns the peak resident memory of a running process."""
    peak_kb = int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    return peak_kb * 1024 / 1e6


def one_round(binaries: Path, source_mode: str, target_mode: str, export: Path) -> tuple[float, float, float]:
    """Returns the seconds until the mirror has caught up, its peak memory in megabytes, and the pause in seconds."""
    kvcli = binaries / "kvcli"
    # Closing the stack stops the servers, and with them the writer.
    with ThreadPoolExecutor() as threads, contextlib.ExitStack() as stack:
        source, source_port = start_store(stack, source_mode, binaries)
        target, target_port = start_store(stack, target_mode, binaries)
        output(kvcli, "--url", source, "import", export)
        os.sync()
        pause, begun = threads.submit(write_through_cutover, source_port, target_port), time.monotonic()
        stores = ["--from", source, "--to", target]
        mirror = stack.enter_context(subprocess.Popen([kvcli, "mirror", "run", "--quiet", *stores]))
        stack.callback(mirror.kill)

        def has_caught_up() -> bool:
            status = subprocess.run([kvcli, "mirror", "status", "--json", "--to", target], capture_output=True, check=False)
            lag_ms = json.loads(status.stdout)["lag_ms"] if status.returncode == 0 else None
            return lag_ms is not None and lag_ms < 2_000

        while not has_caught_up():
            expect("the exit code of the mirror", mirror.poll(), None)
            time.sleep(0.2)
        seconds = time.monotonic() - begun
        megabytes = peak_megabytes(mirror)
        output(kvcli, "mirror", "cutover", *stores)
        expect("the exit code of the mirror", mirror.wait(), 0)
        return seconds, megabytes, pause.result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd and kvcli")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print("| Source | Target | Store | Copy and catch up | Mirror's memory | Pause: median, longest |\n|---|---|---|--:|--:|--:|")
    for source, target, keys, value_bytes in CASES:
        with tempfile.NamedTemporaryFile(suffix=".ndjson") as export:
            write_export(Path(export.name), keys, value_bytes)
            rounds = [one_round(options.bin_dir.resolve(), source, target, Path(export.name)) for _ in range(options.rounds)]
        seconds, megabytes, pauses = zip(*rounds, strict=True)
        cells = [source.removeprefix("kvd, "), target.removeprefix("kvd, "), f"{keys:,} values of {value_bytes:,} bytes"]
        cells += [f"{statistics.median(seconds):.0f} s", f"{statistics.median(megabytes):.0f} MB"]
        cells += [f"{statistics.median(pauses):.2f}, {max(pauses):.2f} s"]
        print("|", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
