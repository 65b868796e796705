"""The running servers of one side of the comparison."""

import time
from pathlib import Path

from driver import CORES

from harness import usage
from harness.bounds import MIB
from harness.checks import expect, wait_until
from harness.cluster import Cluster, Mode
from harness.commands import ROOT, output
from harness.process import Lab
from harness.server import Server, Settings
from memory.templates import key

from .client import execute
from .settings import Setting

WORKERS = len(CORES)

CACHE_BYTES = 256 * MIB
# Only keys that expire are evicted, so the keys of the jobs and the probes stay.
CACHE_FILLER = "70000 set filler:% " + "KILOBYTE" * 4 + " ex 100000"

IDLE_INTERVAL_S = 0.025


class Store:
    def __init__(self, lab: Lab, setting: Setting, peer: Path | None = None) -> None:
        self.name = "Valkey" if peer else "kvd"
        # Identifies the data in the store, so that the next job can reuse it.
        self.loaded: object = None
        # The version of each key of the memory test's dataset at the time when it was written.
        self.versions: dict[str, object] = {}
        self._setting = setting

        mode = Mode.STANDALONE if peer else setting.mode
        settings = valkey_settings(setting) if peer else kvd_settings(setting)
        environment = slow_disk_environment(lab) if setting.has_slow_disk else {}
        names = [f"{self.name}{number}" for number in range(1 if mode is Mode.STANDALONE else 3)]
        self._nodes = [Server(lab, name, settings, peer=peer, environment=environment) for name in names]

        # The jobs and the probes connect to `entry`.
        if mode is Mode.STANDALONE:
            self.entry = self._nodes[0].start_and_wait()
        else:
            cluster = Cluster(self._nodes, mode).start_and_wait()
            cluster.wait_until_balanced()
            self.entry = cluster.follower(key("")) if setting.uses_follower else cluster.leader(key(""))

        if setting.has_slow_disk:
            is_preloaded = environment["LD_PRELOAD"] in Path(f"/proc/{self.entry.pid}/maps").read_text()
            expect(is_preloaded, f"a slow disk needs a dynamically linked {self.name}")

    def reset(self) -> None:
        """Removes all data. A cache is then filled until it evicts."""
        self.loaded = None
        self.versions.clear()
        self.entry.call("FLUSHALL", "SYNC")

        if self._setting.is_full_cache:
            written = len(execute(self.entry, CACHE_FILLER))
            expect(self.entry.call("DBSIZE") < written, "expected a full cache, but no key was evicted")

    def cpu_seconds(self) -> float:
        """Returns the CPU time of all threads of all nodes. The child process that rewrites Valkey's log is not included."""
        return sum(usage.thread_cpu_seconds(node.pid) for node in self._nodes)

    def wait_until_idle(self, core_share: float, limit_s: float) -> None:
        """Waits until the average node uses less than a share of a core, but no longer than the limit."""
        deadline = time.monotonic() + limit_s
        while time.monotonic() < deadline:
            before_s = self.cpu_seconds()
            time.sleep(IDLE_INTERVAL_S)
            if self.cpu_seconds() - before_s < core_share * IDLE_INTERVAL_S * len(self._nodes):
                return

    def settle(self) -> None:
        """Waits for background work, such as snapshots and deferred freeing. The probes must be stopped."""

        def is_settled() -> bool:
            self.wait_until_idle(core_share=0.1, limit_s=10)
            if any(usage.is_busy(node.pid) for node in self._nodes):
                return False
            return not self.entry.peer or b"aof_rewrite_in_progress:0" in self.entry.call("INFO", "persistence")

        wait_until(f"the background work of {self.name}", is_settled, interval_s=0)


def kvd_settings(setting: Setting) -> Settings:
    settings: Settings = {"server.workers": WORKERS}
    if setting.is_full_cache:
        settings |= {"memory.max": CACHE_BYTES, "memory.policy": "volatile"}
    if setting.syncs_always:
        settings["storage.fsync"] = "always"
    return settings


def valkey_settings(setting: Setting) -> Settings:
    settings: Settings = {"save": "", "appendonly": "yes", "appendfsync": "everysec"}
    if setting.is_full_cache:
        settings |= {"maxmemory": CACHE_BYTES, "maxmemory-policy": "volatile-lru"}
    return settings


def slow_disk_environment(lab: Lab) -> dict[str, str]:
    """Returns the variables that preload the library of the fault tests, which delays each fdatasync."""
    library = lab.directory / "faults.so"
    if not library.exists():
        output("cc", "-O2", "-shared", "-fPIC", "-o", library, ROOT / "tools/kvd-testkit/src/faults.c")
    return {"LD_PRELOAD": str(library), "FAULTS_SLOW_WHILE": str(library)}
