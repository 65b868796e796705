"""One kvd process, with its own ports and file system."""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from .checks import TIMEOUT_S, expect, wait_until
from .disk import Disk
from .options import Options
from .resp import Connection

Settings = dict[str, str | int | list[str]]

# A request to a node that is stopped, paused or starting raises one of these errors.
UNAVAILABLE = (OSError, HTTPException)

# kvcli exits with this status if a store is unreachable or has no leader.
EXIT_UNREACHABLE = 3

# The user's own settings must not affect the servers or kvcli.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("KVD_")}


def reserve_port(cleanup: ExitStack) -> int:
    """Binds a port without listening. kvd can bind it too, but the kernel gives it to nobody else while kvd restarts."""
    reservation = cleanup.enter_context(socket.socket())
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return int(reservation.getsockname()[1])


class Node:
    def __init__(self, options: Options, path: Path, disk_size: int, cleanup: ExitStack) -> None:
        self.name = path.name
        self.config = path.with_suffix(".toml")
        self.log = path.with_suffix(".log")
        self._bin_dir = options.bin_dir

        self.http_port = reserve_port(cleanup)
        self.url = f"http://127.0.0.1:{self.http_port}"
        self.resp_port = reserve_port(cleanup)
        self.peer_address = f"127.0.0.1:{reserve_port(cleanup)}"

        self.disk = Disk(path, disk_size, options.file_system)
        cleanup.callback(self.disk.unmount)

        self.process: subprocess.Popen[bytes] | None = None
        self.should_run = False
        self.paused = False
        cleanup.callback(self.kill)

    def configure(self, settings: Settings) -> None:
        own: Settings = {
            "server.listen": f"127.0.0.1:{self.http_port}",
            "resp.listen": f"127.0.0.1:{self.resp_port}",
            "storage.dir": str(self.disk.path / "data"),
        }
        lines = [f"{name} = {json.dumps(value)}\n" for name, value in (own | settings).items()]
        self.config.write_text("".join(lines))

    def start(self) -> None:
        command = [str(self._bin_dir / "kvd"), "serve", "--config", str(self.config)]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=ENVIRONMENT)

        self.should_run = True

    def stop(self) -> None:
        status = self._end(signal.SIGTERM)
        expect(status == 0, f"expected {self.name} to stop with status 0, found {status}; see {self.log}")

    def kill(self) -> None:
        if self.process is not None:
            self._end(signal.SIGKILL)

    def _end(self, how: signal.Signals) -> int:
        assert self.process is not None
        self.should_run = False
        self.process.send_signal(how)
        return self.process.wait(TIMEOUT_S)

    def set_paused(self, paused: bool) -> None:
        assert self.process is not None
        self.paused = paused
        self.process.send_signal(signal.SIGSTOP if paused else signal.SIGCONT)

    def expect_running(self) -> None:
        assert self.process is not None
        status = self.process.poll()
        expect(status is None, f"{self.name} has exited with status {status}; see {self.log}")

    def wait_for(self, path: str) -> None:
        """Waits until a GET of `path` succeeds."""

        def find_problem() -> str | None:
            self.expect_running()
            try:
                self.request("GET", path)
            except UNAVAILABLE as error:
                return f"{self.name} is unavailable: {error}"
            return None

        wait_until(find_problem)

    def connect(self) -> Connection:
        return Connection(self.resp_port)

    def request(self, method: str, path: str, timeout_s: float = TIMEOUT_S) -> str:
        with closing(HTTPConnection("127.0.0.1", self.http_port, timeout=timeout_s)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            body = response.read().decode()

        if response.status >= 300:
            raise HTTPException(f"{method} {path} returned {response.status}: {body.strip()}")
        return body

    def metrics(self, timeout_s: float = TIMEOUT_S) -> dict[str, float]:
        """Returns the value of each series, by its name with its labels."""
        lines = self.request("GET", "/metrics", timeout_s).splitlines()
        series = (line.rsplit(" ", 1) for line in lines if line.startswith("kvd_"))
        return {name: float(value) for name, value in series}

    def kvcli(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return run(self._bin_dir / "kvcli", "--url", self.url, *arguments)

    def kvd(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return run(self._bin_dir / "kvd", *arguments, "--config", self.config)


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    """Runs a program, and returns its status with both of its outputs in `stdout`."""
    return subprocess.run(
        command, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=ENVIRONMENT, timeout=TIMEOUT_S
    )


def expect_success(name: str, attempt: Callable[[], subprocess.CompletedProcess[str]]) -> None:
    """Repeats a kvcli command while the store is unavailable, because a slow machine can cause an election at any time."""

    def find_problem() -> str | None:
        result = attempt()
        if result.returncode == 0:
            return None

        problem = f"`kvcli {name}` exited with status {result.returncode}: {result.stdout.strip()}"
        expect(result.returncode == EXIT_UNREACHABLE, problem)
        return problem

    wait_until(find_problem)
