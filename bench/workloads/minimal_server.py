"""Starts bench/fasthttp or `kvd-bench floor`. These servers generate their keys themselves, and serve only GETs."""

import json
from collections.abc import Sequence

from driver import CORES

from harness.checks import wait_until
from harness.process import Lab, Process


def start(lab: Lab, name: str, command: Sequence[object], keys: int, protocol: str = "http") -> tuple[Process, int]:
    """Starts a server on the first core, and returns it with its port for `protocol`."""
    process = Process(lab, name, [*command, f"--keys={keys}", "--value-bytes=64"], cpus=CORES[:1])
    process.start()

    def has_printed_addresses() -> bool:
        process.expect_running()
        return process.log.read_text().endswith("\n")

    wait_until(f"the address of {name}", has_printed_addresses)
    addresses = json.loads(process.log.read_text())
    address = addresses["listen" if protocol == "http" else "resp"][0]
    return process, int(address.rpartition(":")[2])
