"""Mirrors the loaded store to a standby, and checks that the standby equals its source."""

import json
import subprocess
import time
from contextlib import closing
from pathlib import Path

from ..checks import TIMEOUT_S, expect, wait_until
from ..node import ENVIRONMENT, EXIT_UNREACHABLE, expect_success, run
from ..store import Store
from .client import Client
from .workload import Workload


class Mirror:
    def __init__(self, kvcli: Path, source: Store, standby: Store) -> None:
        self._kvcli = kvcli
        self._source = source
        self._standby = standby
        self._log = source.report.directory / "mirror.log"

        self._from = ["--from", ",".join(node.url for node in source.nodes)]
        self._to = ["--to", standby.nodes[0].url]

        self._process = self._spawn()

    def _spawn(self) -> subprocess.Popen[bytes]:
        command = [str(self._kvcli), "mirror", "run", *self._from, *self._to]
        with self._log.open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=ENVIRONMENT)

    def wait_until_started(self) -> None:
        """Waits for the first copy to begin. Until then, the mirror exits if the source has no leader, and must be restarted."""

        def find_problem() -> str | None:
            if self._count_copies() > 0:
                return None

            if self._process.poll() == EXIT_UNREACHABLE:
                self._process = self._spawn()
            return f"the mirror has not started; see {self._log}"

        wait_until(find_problem)

    def _count_copies(self) -> int:
        return self._log.read_text().count("copying all keys")

    def close(self) -> None:
        self._process.kill()
        self._process.wait(TIMEOUT_S)

        self._source.report.note(f"the mirror started {self._count_copies()} copies of all keys")

    def check(self, workload: Workload) -> None:
        """Waits for the mirror, and compares the standby with the source and with the model. The load must be paused."""
        self._source.wait_until_synced()
        paused_at = time.monotonic()
        wait_until(lambda: self._find_lag(paused_at), 3 * TIMEOUT_S)

        expect_success("mirror verify", lambda: run(self._kvcli, "mirror", "verify", *self._from, *self._to))

        with closing(Client(self._standby, workload, eviction=self._source.setup.evict)) as client:
            client.verify_all()

    def _find_lag(self, paused_at: float) -> str | None:
        exit_status = self._process.poll()
        expect(exit_status is None, f"the mirror has exited with status {exit_status}; see {self._log}")

        paused_ms = 1000 * (time.monotonic() - paused_at)
        result = run(self._kvcli, "mirror", "status", "--json", *self._to)
        if result.returncode == 0:
            status = json.loads(result.stdout)
            if status["state"] == "following" and status["lag_ms"] is not None and status["lag_ms"] < paused_ms:
                return None

        return f"the mirror has not caught up: {result.stdout.strip()}; see {self._log}"
