"""For the benchmarks of backups and mirrors: data to import, a timed kvcli, and a client that writes through a cut-over."""

import json
import os
import random
import select
import time
from pathlib import Path
from typing import Any

from driver import expect_equal

from harness.commands import run
from harness.process import Lab, spawn
from harness.resp import is_error
from harness.server import Server
from harness.usage import peak_resident_bytes

PAUSE_BETWEEN_WRITES_S = 0.001
SAMPLE_INTERVAL_S = 0.02
# A copy of a large store can take longer than the harness's usual timeout.
COPY_TIMEOUT_S = 3_600


def write_export(path: Path, keys: int, value_bytes: int) -> None:
    """Writes random hexadecimal values, which compress to half their size."""
    generator = random.Random(1)
    with path.open("w") as file:
        file.write('{"kvd_export":1}\n')
        for key in range(keys):
            file.write(f'{{"key":"key:{key:012}","value":"{generator.randbytes(value_bytes // 2).hex()}"}}\n')
        file.write(f'{{"end":true,"items":{keys}}}\n')


def kvcli_command(server: Server, *words: object) -> list[str]:
    return [str(word) for word in (server.lab.kvcli, "--url", server.http_address, *words)]


def time_kvcli(server: Server, *words: object) -> tuple[float, float]:
    """Runs kvcli, and returns its duration in seconds and its peak resident memory in megabytes.

    The peak is sampled, because the one that wait4(2) reports is at least the memory of this Python process.
    """
    peak_bytes = 0
    begun = time.monotonic()
    kvcli = spawn(server.lab, "kvcli", *kvcli_command(server, *words))

    # The descriptor becomes readable when the process exits.
    with open(os.pidfd_open(kvcli.pid), "rb") as exited:
        while not select.select([exited], [], [], SAMPLE_INTERVAL_S)[0]:
            peak_bytes = max(peak_bytes, peak_resident_bytes(kvcli.pid))
    seconds = time.monotonic() - begun

    kvcli.wait_for_success()
    return seconds, peak_bytes / 1e6


def mirror_status(lab: Lab, target_urls: str) -> dict[str, Any]:
    """Returns the status of the mirror to a target, which is empty until the mirror has stored its state there."""
    result = run(lab.kvcli, "mirror", "status", "--json", "--to", target_urls)
    return json.loads(result.stdout) if result.returncode == 0 else {}


def write_through_cutover(source: Server, target: Server) -> float:
    """Increments 1,000 counters on the source, and returns the pause until the target accepts the next increment."""
    count = 0
    acknowledged_at = 0.0

    for server in (source, target):
        with server.connect() as connection:
            while True:
                [reply] = connection.pipeline([("INCR", f"counter:{count % 1_000}")])
                if not is_error(reply, "READONLY") and not is_error(reply, "NOREPLICAS"):
                    expect_equal("the counter", reply, count // 1_000 + 1)
                    if server is target:
                        return time.monotonic() - acknowledged_at
                    count += 1
                    acknowledged_at = time.monotonic()
                elif server is source:
                    break
                time.sleep(PAUSE_BETWEEN_WRITES_S)
    raise AssertionError("the loop returns at the target")
