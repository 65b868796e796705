"""Reads the CPU time and memory of processes from /proc, and suspends the processes that would disturb a measurement."""

import contextlib
import os
import re
import signal
import time
from collections.abc import Iterable, Iterator
from pathlib import Path


def thread_cpu_seconds(pid: int) -> float:
    """Returns the CPU time of all threads of a process (see clock_getcpuclockid(3))."""
    return time.clock_gettime(~pid << 3 | 2)


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of all threads of a process, and of its running and exited children."""
    while True:
        running = _children(pid)
        # If the process reaps a child in the meantime, the child's time moves, so the reading is repeated.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            child_ticks = _ticks(pid)[1] + sum(sum(_ticks(child)) for child in running)
            if _children(pid) == running:
                return thread_cpu_seconds(pid) + child_ticks / os.sysconf("SC_CLK_TCK")


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def peak_resident_bytes(pid: int) -> int:
    """Returns 0 for a process that is exiting, and has released its memory."""
    peak = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(peak[1]) * 1024 if peak else 0


def reset_peak_resident_bytes(pid: int) -> None:
    """Lowers the peak to the current resident size (see proc_pid_clear_refs(5))."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def written_bytes(pid: int) -> int:
    """Returns the bytes that a process and its exited children have written to storage."""
    return int(Path(f"/proc/{pid}/io").read_text().partition("\nwrite_bytes:")[2].split()[0])


def threads(pid: int) -> list[Path]:
    """Returns the directory of each thread in /proc. A thread can exit after it has been listed."""
    return list(Path(f"/proc/{pid}/task").iterdir())


def is_busy(pid: int) -> bool:
    """Returns whether a thread is runnable or waits for the disk."""
    for thread in threads(pid):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (thread / "stat").read_text().rpartition(") ")[2][0] in "RD":
                return True
    return False


@contextlib.contextmanager
def suspended(pids: Iterable[int]) -> Iterator[None]:
    """Stops servers and their children for a while. Even an idle server takes CPU time and cache from the one being measured."""

    def send(pid: int, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)

    with contextlib.ExitStack() as stack:
        for pid in pids:
            for process in [pid, *_children(pid)]:
                stack.callback(send, process, signal.SIGCONT)
                send(process, signal.SIGSTOP)
        yield


def _children(pid: int) -> list[int]:
    """Returns the processes that the main thread has started and not yet reaped."""
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _ticks(pid: int) -> tuple[int, int]:
    """Returns the CPU time of a process and that of its reaped children, in clock ticks."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user, system, children_user, children_system = map(int, fields[11:15])
    return user + system, children_user + children_system
