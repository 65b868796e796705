"""Backs up a store while the load runs, restores the backup into a second server, and checks that it is complete."""

import json
import math
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from harness.checks import expect

from ..node import expect_success
from ..store import Store
from .client import Client
from .model import State
from .workload import Workload


def check_restore(source: Store, target: Store, workload: Workload, load: Callable[[], None]) -> None:
    """Calls `load` during the backup. Each restored key must be in a state that it had in that time."""
    with tempfile.TemporaryDirectory(dir=source.report.directory) as location:
        with workload.recording() as histories, ThreadPoolExecutor(1) as pool:
            creating = pool.submit(expect_success, lambda: source.nodes[-1].kvcli("backup", "create", location))
            load()
            creating.result()

        [manifest] = Path(location).glob("*/manifest.json")
        backup_keys = json.loads(manifest.read_text())["backup"]["keys"]
        expect_success(lambda: target.nodes[0].kvcli("backup", "restore", location, "--replace", "--yes"))

    check_key_count(target, backup_keys, list(histories.values()))
    with closing(Client(target, workload, eviction=source.setup.evict)) as client:
        existing = client.verify(list(histories.values()))

    expect(existing > 0, "the restored store has none of the load's keys")
    source.report.note(f"restored a backup of {backup_keys} keys")


def check_key_count(target: Store, backup_keys: int, histories: list[list[State]]) -> None:
    """Detects an incomplete restore of a cache, in which the model allows any key to be missing."""
    restored_keys = target.nodes[0].call("DBSIZE")

    expiring_keys = sum(any(state.expires_at < math.inf for state in states) for states in histories)
    expect(
        backup_keys - expiring_keys <= restored_keys <= backup_keys,
        f"the backup has {backup_keys} keys, of which at most {expiring_keys} expire, but {restored_keys} were restored",
    )
