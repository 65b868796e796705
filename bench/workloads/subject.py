"""A server under test, with its connections and the means to attribute its background work."""

import contextlib
import ctypes
import os
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from peers import CONNECTIONS, Program, Server, encode

from .resp import TIMEOUT_SECONDS, BenchmarkError, Connection

# kvd collects commits for 5 ms before it writes them, and frees deferred memory every 100 ms.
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
    p99_us: float | None = None
    p999_us: float | None = None


class Subject(Server):
    def __init__(self, stack: contextlib.ExitStack, program: Program, work: Path, *, takes_snapshots: bool) -> None:
        settings = [] if takes_snapshots else ["storage.snapshot_journal_bytes=64GiB"]
        super().__init__(stack, program, program.path.parent, settings=settings, parent=work.absolute())
        if program.name == "kvd":
            stack.callback(self.stop)
        self.control = self.connect(stack)
        self.connections = [self.connect(stack) for _ in range(CONNECTIONS)]
        self.warm_up()

        if program.name != "kvd" and not takes_snapshots:
            self.call("CONFIG", "SET", "save", "", "auto-aof-rewrite-percentage", 0)

    def stop(self) -> None:
        """Stops the server gracefully, because an instrumented build writes its profile when it exits."""
        self.process.terminate()
        self.process.wait(TIMEOUT_SECONDS)

    def connect(self, stack: contextlib.ExitStack) -> Connection:
        """Returns a connection that the server has accepted. Closing `stack` closes it."""
        connection = stack.enter_context(contextlib.closing(Connection(self.port)))
        connection.send(encode("PING"))
        connection.read()
        return connection

    def warm_up(self) -> None:
        """Makes the server allocate the buffers of all connections, so that the first case does not pay for their page faults."""
        for connection in self.connections:
            connection.send(encode("ECHO", "e" * 1_000) * 16)
        for connection in self.connections:
            connection.skip(16)

    def call(self, *words: object) -> Any:
        self.control.send(encode(*words))
        return self.control.read()

    def load(self, requests: Sequence[bytes]) -> None:
        """Runs encoded requests in order."""
        for first in range(0, len(requests), SETUP_DEPTH):
            pipeline = requests[first : first + SETUP_DEPTH]
            self.control.send(b"".join(pipeline))
            self.control.skip(len(pipeline))

    def info(self, section: str) -> dict[str, int]:
        """Returns the integer fields of a section of INFO."""
        fields = re.findall(r"(\w+):(\d+)\r", self.call("INFO", section).decode())
        return {name: int(value) for name, value in fields}

    def command_flags(self) -> dict[str, list[bytes]]:
        """Returns the flags of each command. A subcommand has a name such as `XINFO STREAM`."""
        commands = self.call("COMMAND")
        subcommands = [subcommand for command in commands for subcommand in command[9]]
        return {command[0].decode().upper().replace("|", " "): command[2] for command in commands + subcommands}

    def written_bytes(self) -> int:
        """Returns the bytes that the process and its finished children have written to storage."""
        return int(re.findall(r"\nwrite_bytes: (\d+)", Path(f"/proc/{self.process.pid}/io").read_text())[0])

    def is_busy(self) -> bool:
        """Returns whether a thread is runnable or waits for the disk."""
        for thread in Path(f"/proc/{self.process.pid}/task").iterdir():
            # A thread can exit after it has been listed.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (thread / "stat").read_text().rpartition(") ")[2][0] in "RD":
                    return True
        return False

    def wait_until_asleep(self) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.is_busy():
            if time.monotonic() > deadline:
                raise BenchmarkError(f"expected an idle server, found it busy after {TIMEOUT_SECONDS} seconds")
            time.sleep(0.001)

    def settle(self) -> None:
        """Waits until the server has written its journal, and has finished any snapshot or log rewrite."""
        while True:
            self.wait_until_asleep()
            if self.program.name == "kvd":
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
        for path in self.directory.rglob("*"):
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
        except (BenchmarkError, OSError) as error:
            raise BenchmarkError(f"{title}, on {self.program.name}: {error}") from error


def write_back(path: Path) -> float:
    """Calls sync_file_range(2) on a whole file, and returns its CPU seconds. Unlike fsync, it does not wait for the disk."""
    with path.open("rb") as file:
        started = time.thread_time()
        if LIBC.sync_file_range(file.fileno(), ctypes.c_int64(0), ctypes.c_int64(0), SYNC_FILE_RANGE_WRITE):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
        return time.thread_time() - started
