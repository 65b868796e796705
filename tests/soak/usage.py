"""Reads a process's use of resources from the kernel, so that the test need not trust kvd's own statistics."""

import os
from dataclasses import dataclass
from pathlib import Path

from .node import Node


@dataclass(frozen=True)
class Usage:
    resident: int
    resident_peak: int
    threads: int
    descriptors: int


def read_usage(node: Node) -> Usage | None:
    """Returns None if the node is not running."""
    if not node.is_running():
        return None

    try:
        descriptors = len(os.listdir(f"/proc/{node.pid}/fd"))
        status = Path(f"/proc/{node.pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        # The files of a process that is exiting first become the property of root, and then disappear.
        return None

    fields = {words[0]: words[1] for words in map(str.split, status.splitlines()) if len(words) > 1}
    if "VmHWM:" not in fields:
        return None

    return Usage(
        resident=int(fields["VmRSS:"]) * 1024,
        resident_peak=int(fields["VmHWM:"]) * 1024,
        threads=int(fields["Threads:"]),
        descriptors=descriptors,
    )
