#!/usr/bin/env python3
"""Measures the time and memory of `kvcli backup`, and the latency of GETs during a backup.

A standalone server with default settings, kvcli and the load share all cores. Backups go to a directory. Restoring is compared
with importing an NDJSON export. The latency is measured twice: with shared cores, and with the backup's threads confined to the
last core and all other threads to the remaining ones. Each result is the median of alternating rounds.
"""

import argparse
import contextlib
import functools
import os
import random
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from peers import Program, Server, encode, expect, output

# The number of keys, and the size of their values.
STORES = [(100_000, 1_000), (1_000_000, 1_000), (1_000_000, 16), (10_000_000, 16)]
GETS_PER_SECOND = 2_000


def start(stack: contextlib.ExitStack, binaries: Path) -> Server:
    return Server(stack, Program("kvd", "", binaries / "kvd"), binaries, cores=os.sched_getaffinity(0))


def command(server: Server, *words: object) -> list[str]:
    return [str(word) for word in (server.tools / "kvcli", "--url", f"127.0.0.1:{server.http_port}", *words)]


def measure(server: Server, *words: object) -> tuple[float, float]:
    """Runs kvcli, and returns its duration in seconds and its peak resident memory in megabytes."""
    begun = time.monotonic()
    process = subprocess.Popen(command(server, *words), stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    expect(f"the exit code of kvcli {words[0]}", process.returncode, 0)
    return time.monotonic() - begun, usage.ru_maxrss * 1024 / 1e6


def write_export(path: Path, keys: int, value_bytes: int) -> None:
    """Writes random hexadecimal values, which compress to half their size."""
    generator = random.Random(1)
    with path.open("w") as file:
        file.write('{"kvd_export":1}\n')
        for key in range(keys):
            file.write(f'{{"key":"key:{key:012}","value":"{generator.randbytes(value_bytes // 2).hex()}"}}\n')
        file.write(f'{{"end":true,"items":{keys}}}\n')


def p99_ms(server: Server, keys: int, value_bytes: int, is_done: Callable[[], bool]) -> float:
    """Sends GETs at a constant rate. A GET that waits for its predecessor is timed from when it was due."""
    latencies: list[float] = []
    with socket.create_connection(("127.0.0.1", server.port)) as connection, connection.makefile("rb") as replies:
        due = time.monotonic()
        while len(latencies) < 100 or not is_done():
            due += 1 / GETS_PER_SECOND
            if (pause := due - time.monotonic()) > 0:
                time.sleep(pause)
                due = time.monotonic()
            connection.sendall(encode("GET", f"key:{random.randrange(keys):012}"))
            expect("the reply", replies.readline(), b"$%d\r\n" % value_bytes)
            replies.readline()
            latencies.append(time.monotonic() - due)
    return statistics.quantiles(latencies, n=100)[-1] * 1e3


def p99_during_backup(server: Server, backups: str, measure_until: Callable[[Callable[[], bool]], float], apart: bool) -> float:
    """If `apart` is set, kvcli and the server's threads for blocking work have the last core to themselves."""
    cores = sorted(os.sched_getaffinity(0))
    own, others = (cores[-1:], cores[:-1]) if apart else (cores, cores)
    with subprocess.Popen(command(server, "backup", "create", backups), stdout=subprocess.DEVNULL) as backup:
        os.sched_setaffinity(backup.pid, own)
        # The server starts its threads for blocking work when the export begins.
        time.sleep(0.1)
        for thread in Path(f"/proc/{server.process.pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                os.sched_setaffinity(int(thread.name), own if (thread / "comm").read_text().startswith("tokio") else others)
        os.sched_setaffinity(0, others)
        p99 = measure_until(lambda: backup.poll() is not None)
        os.sched_setaffinity(0, cores)
    expect("the exit code of the backup", backup.returncode, 0)
    return p99


def settle(server: Server) -> None:
    """Waits for a snapshot and for the disk, so that the last step's writes do not slow down the next one."""
    output(*command(server, "snapshot", "--quiet"))
    os.sync()


def one_round(binaries: Path, export: Path, keys: int, value_bytes: int) -> dict[str, float]:
    results: dict[str, float] = {}
    with tempfile.TemporaryDirectory() as backups:
        with contextlib.ExitStack() as stack:
            source = start(stack, binaries)
            results["import"], _ = measure(source, "import", export)
            settle(source)
            results["create"], results["create MB"] = measure(source, "backup", "create", backups)
            results["size"] = sum(file.stat().st_size for file in Path(backups).glob("*/*")) / 1e6
            results["verify"], _ = measure(source, "backup", "verify", backups)
            end, measure_until = time.monotonic() + 3, functools.partial(p99_ms, source, keys, value_bytes)
            results["p99"] = measure_until(lambda: time.monotonic() > end)
            results["p99 shared"] = p99_during_backup(source, backups, measure_until, apart=False)
            os.sync()
            results["p99 apart"] = p99_during_backup(source, backups, measure_until, apart=True)
        with contextlib.ExitStack() as stack:
            target = start(stack, binaries)
            seconds, results["restore MB"] = measure(target, "backup", "restore", backups)
            results["restore"] = seconds - results["verify"]
            expect("the number of restored keys", f"keys {keys}" in output(*command(target, "stats")).splitlines(), True)
    os.sync()
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the directory of kvd and kvcli")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print("| Store | Backup size | Create | Verify | Restore after verifying | Import |", end="")
    print(" kvcli's memory: create, restore |", end="")
    print(" p99 of GETs: no backup, shared cores, separate cores |\n|---|--:|--:|--:|--:|--:|--:|--:|")
    for keys, value_bytes in STORES:
        rounds = defaultdict(list)
        with tempfile.NamedTemporaryFile(suffix=".ndjson") as export:
            write_export(Path(export.name), keys, value_bytes)
            for _ in range(options.rounds):
                for name, result in one_round(options.bin_dir.resolve(), Path(export.name), keys, value_bytes).items():
                    rounds[name].append(result)
        median = {name: statistics.median(results) for name, results in rounds.items()}
        cells = [f"{keys:,} values of {value_bytes:,} bytes", f"{median['size']:.0f} MB"]
        cells += [f"{median[name]:.1f} s" for name in ("create", "verify", "restore", "import")]
        cells += [f"{median['create MB']:.0f}, {median['restore MB']:.0f} MB"]
        cells += [f"{median['p99']:.2f}, {median['p99 shared']:.2f}, {median['p99 apart']:.2f} ms"]
        print("|", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed: {error.stdout}{error.stderr}")
    except OSError as error:
        sys.exit(f"error: {error}")
