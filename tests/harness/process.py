"""Programs that run in the background, and the lab that ends them."""

import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from .checks import TIMEOUT_S, Failure, expect
from .commands import ENVIRONMENT
from .network import LOOPBACK, Host

LOG_TAIL_LINES = 20


@dataclass(frozen=True)
class Lab:
    """The binaries under test, a directory for data and logs, and the stack that ends all processes and releases all ports."""

    bin_dir: Path
    directory: Path
    cleanup: ExitStack

    def __post_init__(self) -> None:
        expect(self.kvd.exists(), f"{self.kvd} is missing: build it, or set BIN_DIR to the directory of kvd and kvcli")

    @property
    def kvd(self) -> Path:
        return self.bin_dir / "kvd"

    @property
    def kvcli(self) -> Path:
        return self.bin_dir / "kvcli"

    def reserve_port(self) -> int:
        return LOOPBACK.reserve_port(self.cleanup)


@contextmanager
def temporary_lab(bin_dir: Path, parent: Path | None = None) -> Iterator[Lab]:
    """Yields a lab with a new directory, which is removed after its processes have ended."""
    with tempfile.TemporaryDirectory(dir=parent) as directory, ExitStack() as cleanup:
        yield Lab(bin_dir.resolve(), Path(directory).resolve(), cleanup)


class Process:
    """A program that can be started repeatedly. It runs in the lab's directory, and appends its output to NAME.log there."""

    def __init__(
        self,
        lab: Lab,
        name: str,
        command: Sequence[object],
        *,
        environment: Mapping[str, str] | None = None,
        host: Host = LOOPBACK,
        cpus: Sequence[int] = (),
    ) -> None:
        self.lab = lab
        self.name = name
        self.host = host
        self.log = lab.directory / f"{name}.log"
        self.should_run = False
        self.paused = False

        affinity = ["taskset", "--cpu-list", ",".join(map(str, cpus))] if cpus else []
        self._command = [*host.launcher, *affinity, *map(str, command)]
        self._environment = {**ENVIRONMENT, **(environment or {})}
        self._child: subprocess.Popen[bytes] | None = None
        lab.cleanup.callback(self.kill)

    @property
    def pid(self) -> int:
        assert self._child is not None, f"{self.name} has not been started"
        return self._child.pid

    def start(self) -> None:
        """Starts the program, and does not wait for it."""
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment, cwd=self.lab.directory
            )

        self.should_run = True
        self.paused = False

    def stop(self) -> None:
        """Sends SIGTERM, and expects the program to exit with status 0."""
        self.send_signal(signal.SIGTERM)
        self.wait_for_success()

    def kill(self) -> None:
        if self._child is not None:
            self.send_signal(signal.SIGKILL)
            self.wait()

    def send_signal(self, number: signal.Signals) -> None:
        assert self._child is not None, f"{self.name} has not been started"
        if number in (signal.SIGTERM, signal.SIGKILL):
            self.should_run = False
        self._child.send_signal(number)

    def wait(self, timeout_s: float = TIMEOUT_S) -> int:
        """Waits until the program exits, and returns its status."""
        assert self._child is not None, f"{self.name} has not been started"
        return self._child.wait(timeout_s)

    def wait_for_success(self, timeout_s: float = TIMEOUT_S) -> None:
        status = self.wait(timeout_s)
        if status != 0:
            raise Failure(f"expected {self.name} to exit with status 0, found {status}. {self.log_tail()}")

    def set_paused(self, paused: bool) -> None:
        self.paused = paused
        self.send_signal(signal.SIGSTOP if paused else signal.SIGCONT)

    def is_running(self) -> bool:
        return self._child is not None and self._child.poll() is None

    def expect_running(self) -> None:
        if not self.is_running():
            raise Failure(f"{self.name} has exited with status {self.wait()}. {self.log_tail()}")

    def log_tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]
        return "\n".join([f"{self.log} ends with:", *lines])


def spawn(
    lab: Lab, name: str, *command: object, environment: Mapping[str, str] | None = None, host: Host = LOOPBACK
) -> Process:
    process = Process(lab, name, command, environment=environment, host=host)
    process.start()
    return process
