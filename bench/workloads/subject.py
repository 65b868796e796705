"""A server under test, with its connections and the means to attribute its background work."""

import contextlib
import ctypes
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from driver import CORES, Program

from harness import usage
from harness.checks import Failure, wait_until
from harness.process import Lab
from harness.resp import Argument, Connection, encode

from .store import CONNECTIONS, Store

# kvd's flusher pauses for 5 ms between flushes, and kvd frees deferred memory every 100 ms.
FLUSH_SECONDS = 0.006
MAINTENANCE_SECONDS = 0.11
SETUP_DEPTH = 250

LIBC = ctypes.CDLL(None, use_errno=True)
SYNC_FILE_RANGE_WRITE = 2


@dataclass(frozen=True)
class Sample:
    """The cost of one request or operation in one round."""

    cpu_us: float
    disk_bytes: float
    p50_us: float | None = None
    p99_us: float | None = None
    p999_us: float | None = None
    # The server's CPU time as a share of the elapsed time. It shows whether the client has kept the server busy.
    cpu_percent: float | None = None


class Subject(Store):
    def __init__(
        self,
        lab: Lab,
        program: Program,
        *,
        takes_snapshots: bool,
        cores: Sequence[int] = CORES[:1],
        connections: int = CONNECTIONS,
        is_secure: bool = False,
    ) -> None:
        super().__init__(lab, program, cores=cores, takes_snapshots=takes_snapshots, is_secure=is_secure)

        self.control = self.add_client(lab.cleanup)
        self.connections = [self.add_client(lab.cleanup) for _ in range(connections)]
        self.warm_up()

    def add_client(self, stack: contextlib.ExitStack) -> Connection:
        """Returns a connection that the server has accepted. Closing `stack` closes it."""
        connection = stack.enter_context(self.connect())
        connection.call("PING")
        return connection

    def warm_up(self) -> None:
        """Makes the server allocate the buffers of all connections, so that the first case does not pay for their page faults."""
        for connection in self.connections:
            connection.send_encoded(encode("ECHO", "e" * 1_000) * 16)
        for connection in self.connections:
            connection.skip(16)

    def call(self, *arguments: Argument) -> Any:
        """Uses an open connection, because accepting a new one would add to the server's CPU time."""
        return self.control.call(*arguments)

    def load(self, requests: Sequence[bytes]) -> None:
        """Runs encoded requests in order."""
        for first in range(0, len(requests), SETUP_DEPTH):
            pipeline = requests[first : first + SETUP_DEPTH]
            self.control.send_encoded(b"".join(pipeline))
            self.control.skip(len(pipeline))

    def command_flags(self) -> dict[str, list[bytes]]:
        """Returns the flags of each command. A subcommand has a name such as `XINFO STREAM`."""
        commands = self.call("COMMAND")
        subcommands = [subcommand for command in commands for subcommand in command[9]]
        return {command[0].decode().upper().replace("|", " "): command[2] for command in commands + subcommands}

    def wait_until_asleep(self) -> None:
        wait_until("an idle server", lambda: not usage.is_busy(self.pid), interval_s=0.001)

    def settle(self) -> None:
        """Waits until the server has written its journal, and has finished any snapshot or log rewrite."""
        while True:
            self.wait_until_asleep()
            if not self.peer:
                time.sleep(FLUSH_SECONDS)
                self.wait_until_asleep()

            state = self.info("persistence")
            if state["rdb_bgsave_in_progress"] or state["aof_rewrite_in_progress"]:
                time.sleep(0.02)
            elif not state.get("aof_buffer_length"):
                return

    def start_writeback(self) -> float:
        """Submits the server's dirty pages to the disk, and returns the CPU seconds that this took.

        Otherwise, the server would do this work in its next fsync, during another case.
        """
        seconds = 0.0
        for path in self.data_dir.rglob("*"):
            # kvd can delete a journal segment at any time.
            with contextlib.suppress(FileNotFoundError):
                if path.is_file():
                    seconds += write_back(path)
        return seconds

    @contextlib.contextmanager
    def running(self, title: str) -> Iterator[None]:
        """Adds the names of the work and the server to errors."""
        try:
            yield
        except (Failure, OSError) as error:
            raise Failure(f"{title}, on {self.program.name}: {error}") from error


def write_back(path: Path) -> float:
    """Calls sync_file_range(2) on a whole file, and returns its CPU seconds. Unlike fsync, it does not wait for the disk."""
    with path.open("rb") as file:
        started = time.thread_time()
        if LIBC.sync_file_range(file.fileno(), ctypes.c_int64(0), ctypes.c_int64(0), SYNC_FILE_RANGE_WRITE):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
        return time.thread_time() - started
