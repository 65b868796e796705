"""Turns this process into a script that a person has started on a terminal.

The process becomes the leader of the foreground process group of a pseudo-terminal. Its commands share that group, as those of
a shell script do, and inherit the terminal as their standard streams.
"""

import fcntl
import os
import re
import select
import subprocess
import sys
import tempfile
import termios
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

QUESTION = re.compile(rb"\[y/N\] *$")
CONTROL_SEQUENCE = re.compile(rb"\x1b\[[0-9;?]*[A-Za-z]")
POLL_INTERVAL_S = 0.002
ROWS_AND_COLUMNS = (50, 200)


class Hang(Exception):
    """A command waits for an answer, or has exceeded its time limit."""


@dataclass(frozen=True)
class Result:
    code: int
    stdout: bytes
    stderr: bytes
    has_asked: bool


class Terminal:
    def __init__(self) -> None:
        self.master, self.slave = os.openpty()
        termios.tcsetwinsize(self.slave, ROWS_AND_COLUMNS)

        # Line breaks stay as the commands wrote them, and answers do not appear in the output.
        _, output_flags, _, local_flags, *_ = attributes = termios.tcgetattr(self.slave)
        attributes[1] = output_flags & ~termios.OPOST
        attributes[3] = local_flags & ~termios.ECHO
        termios.tcsetattr(self.slave, termios.TCSANOW, attributes)

    def read(self) -> bytes:
        """Returns the output since the last call."""
        output = b""
        while select.select([self.master], [], [], 0)[0]:
            output += os.read(self.master, 1 << 16)
        return output


def attach() -> Terminal:
    """Makes a new terminal the controlling terminal of this process. Python keeps printing to the former streams."""
    # The leader of a process group cannot start a session, so a child continues in its place.
    if os.getpgrp() == os.getpid() and (child := os.fork()):
        os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))

    terminal = Terminal()
    os.setsid()
    fcntl.ioctl(terminal.slave, termios.TIOCSCTTY, 0)

    sys.stdout = os.fdopen(os.dup(1), "w", buffering=1)
    sys.stderr = os.fdopen(os.dup(2), "w", buffering=1)
    for descriptor in (0, 1, 2):
        os.dup2(terminal.slave, descriptor)
    return terminal


def run(
    terminal: Terminal | None,
    command: Sequence[str],
    environment: Mapping[str, str],
    *,
    stdin: bytes | None = None,
    screen: Terminal | None = None,
    answer: bytes | None = None,
    meanwhile: Callable[[subprocess.Popen[bytes], bytes], None] | None = None,
    timeout_s: float = 60,
) -> Result:
    """Runs a command of the script. Without `terminal`, the command has no terminal at all.

    Standard input is the terminal unless `stdin` is given. Standard output is captured in a file, or on `screen`, a second
    terminal that keeps it apart from standard error. A question raises `Hang` unless there is an `answer`. `meanwhile` is
    called repeatedly with the process and its standard output so far.
    """
    if terminal:
        terminal.read()
    if screen:
        screen.read()

    with tempfile.TemporaryFile() as source, tempfile.TemporaryFile("a+b") as output, tempfile.TemporaryFile() as errors:
        source.write(stdin or b"")
        source.seek(0)
        process = subprocess.Popen(
            command,
            stdin=terminal.slave if terminal and stdin is None else source,
            stdout=screen.slave if screen else output,
            stderr=terminal.slave if terminal else errors,
            env=environment,
            start_new_session=terminal is None,
        )

        deadline = time.monotonic() + timeout_s
        stdout = b""
        stderr = b""
        answered_bytes = 0
        try:
            while True:
                has_exited = process.poll() is not None
                stdout += screen.read() if screen else read_from(output.fileno(), len(stdout))
                stderr += terminal.read() if terminal else read_from(errors.fileno(), len(stderr))
                if has_exited:
                    return Result(process.returncode, stdout, CONTROL_SEQUENCE.sub(b"", stderr), answered_bytes > 0)

                if terminal and QUESTION.search(CONTROL_SEQUENCE.sub(b"", stderr[answered_bytes:])):
                    if answer is None:
                        raise Hang(describe(command, "hangs at a question", stderr))
                    os.write(terminal.master, answer)
                    answered_bytes = len(stderr)
                if time.monotonic() > deadline:
                    raise Hang(describe(command, f"has not ended after {timeout_s} s", stderr))

                if meanwhile:
                    meanwhile(process, stdout)
                time.sleep(POLL_INTERVAL_S)
        finally:
            process.kill()
            process.wait()


def read_from(descriptor: int, offset: int) -> bytes:
    return os.pread(descriptor, os.fstat(descriptor).st_size - offset, offset)


def describe(command: Sequence[str], problem: str, stderr: bytes) -> str:
    line = " ".join([os.path.basename(command[0]), *map(str, command[1:])])
    text = CONTROL_SEQUENCE.sub(b"", stderr).decode(errors="replace")
    return f"`{line:.150}` {problem}: {text[-300:]!r}"
