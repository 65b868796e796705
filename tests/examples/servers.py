"""Starts temporary servers for the tests. BIN_DIR names the directory with kvd and kvcli."""

import ipaddress
import itertools
import json
import os
import secrets
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import requests

EXAMPLES = Path(__file__).resolve().parents[1]
BIN_DIR = Path(os.environ["BIN_DIR"])
TIMEOUT_S = 180
# The user's own configuration must not affect the servers or the clients.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("KVD_")} | {"KVD_CONFIG": os.devnull}

PEER_PORTS = itertools.count(17_490)


@dataclass(frozen=True)
class Server:
    url: str
    token: str

    def environment(self) -> dict[str, str]:
        """Returns the environment in which a client uses this server."""
        return ENVIRONMENT | {"KVD_URL": self.url} | ({"KVD_TOKEN": self.token} if self.token else {})

    def request(self, method: str, target: str, body: str = "") -> requests.Response:
        headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {self.token}"} if self.token else {})
        is_watch = target.startswith("/v1/watch")
        url = self.url + target
        return requests.request(method, url, data=body.encode(), headers=headers, stream=is_watch, timeout=TIMEOUT_S)


def run(command: list[str | Path], environment: dict[str, str], directory: Path = EXAMPLES) -> str:
    """Runs a command that must succeed, and returns its standard output."""
    done = subprocess.run(
        command, env=environment, cwd=directory, capture_output=True, encoding="utf-8", timeout=TIMEOUT_S, check=False
    )
    if done.returncode != 0:
        raise AssertionError(f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def unique_peer_address() -> str:
    """Returns a loopback address that only this process uses. Its port is below the ephemeral range."""
    return f"{ipaddress.IPv4Address(0x7F40_0000 + os.getpid())}:{next(PEER_PORTS)}"


@contextmanager
def serve(*, needs_token: bool = False, partitions: int = 0) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        data = f"--data-dir={directory / 'data'}"
        flags = [data, "--listen=127.0.0.1:0", "--resp=off", "--workers=1", "--log-format=json"]

        token = secrets.token_hex(32) if needs_token else ""
        if token:
            (directory / "token").touch(mode=0o600)
            (directory / "token").write_text(token)
            flags.append(f"--set=security.admin_token_file={directory / 'token'}")
        if partitions:
            run([BIN_DIR / "kvd", "cluster", "init", unique_peer_address(), data, f"--partitions={partitions}"], ENVIRONMENT)

        log_path = directory / "log"
        with (
            log_path.open("w") as log,
            subprocess.Popen([BIN_DIR / "kvd", "serve", *flags], env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=log) as process,
        ):
            try:
                assert process.stdout is not None
                startup = process.stdout.readline()
                assert startup, f"the server did not start:\n{log_path.read_text()}"

                server = Server(f"http://{json.loads(startup)['listen'][0]}", token)
                run([BIN_DIR / "kvcli", "status", "--wait"], server.environment())
                yield server
            finally:
                process.kill()
