"""A server on a small file system of its own."""

import subprocess
from collections.abc import Callable

from harness.checks import expect, wait_while
from harness.commands import describe
from harness.process import Lab
from harness.server import Server, Settings

from .disk import Disk

# kvcli exits with this status if a store is unreachable or has no leader.
EXIT_UNREACHABLE = 3


class Node(Server):
    def __init__(self, lab: Lab, name: str, settings: Settings, disk_size: int, file_system: str) -> None:
        # The disk is created first, so that it is unmounted after the server has been killed.
        self.disk = Disk(lab.directory / name, disk_size, file_system)
        lab.cleanup.callback(self.disk.unmount)

        super().__init__(lab, name, settings | {"storage.dir": str(self.disk.path / "data")})


def expect_success(attempt: Callable[[], subprocess.CompletedProcess[str]]) -> None:
    """Repeats a kvcli command while the store is unavailable, because a slow machine can cause an election at any time."""

    def find_problem() -> str | None:
        result = attempt()
        expect(result.returncode in (0, EXIT_UNREACHABLE), describe(result))
        return describe(result) if result.returncode else None

    wait_while(find_problem)
