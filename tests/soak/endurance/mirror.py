"""Mirrors the loaded store to a standby, and checks that the standby equals its source."""

import json
import time
from contextlib import closing

from harness.checks import TIMEOUT_S, wait_while
from harness.commands import describe, run
from harness.process import spawn

from ..node import EXIT_UNREACHABLE, expect_success
from ..store import Store
from .client import Client
from .workload import Workload


class Mirror:
    def __init__(self, source: Store, standby: Store) -> None:
        self._kvcli = source.lab.kvcli
        self._source = source
        self._standby = standby

        self._from = ["--from", ",".join(node.url for node in source.nodes)]
        self._to = ["--to", standby.nodes[0].url]

        self._process = spawn(source.lab, "mirror", self._kvcli, "mirror", "run", *self._from, *self._to)
        self._log = self._process.log

    def wait_until_started(self) -> None:
        """Waits for the first copy to begin. Until then, the mirror exits if the source has no leader, and must be restarted."""

        def find_problem() -> str | None:
            if self._count_copies() > 0:
                return None

            if not self._process.is_running() and self._process.wait() == EXIT_UNREACHABLE:
                self._process.start()
            return f"the mirror has not started; see {self._log}"

        wait_while(find_problem)

    def _count_copies(self) -> int:
        return self._log.read_text().count("copying all keys")

    def close(self) -> None:
        self._process.kill()

        self._source.report.note(f"the mirror started {self._count_copies()} copies of all keys")

    def check(self, workload: Workload) -> None:
        """Waits for the mirror, and compares the standby with the source and with the model. The load must be paused."""
        self._source.wait_until_synced()
        paused_at = time.monotonic()
        wait_while(lambda: self._find_lag(paused_at), 3 * TIMEOUT_S)

        expect_success(lambda: run(self._kvcli, "mirror", "verify", *self._from, *self._to))

        with closing(Client(self._standby, workload, eviction=self._source.setup.evict)) as client:
            client.verify_all()

    def _find_lag(self, paused_at: float) -> str | None:
        self._process.expect_running()

        paused_ms = 1000 * (time.monotonic() - paused_at)
        result = run(self._kvcli, "mirror", "status", "--json", *self._to)
        if result.returncode == 0:
            status = json.loads(result.stdout)
            if status["state"] == "following" and status["lag_ms"] is not None and status["lag_ms"] < paused_ms:
                return None

        return f"the mirror has not caught up: {describe(result)}; see {self._log}"
