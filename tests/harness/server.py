"""One server process, with its own ports and data directory: kvd, Valkey or Redis."""

import json
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Self

from .checks import POLL_INTERVAL_S, TIMEOUT_S, wait_while
from .commands import run
from .network import LOOPBACK, Host
from .process import Lab, Process
from .resp import Connection, is_error

# The values of kvd's settings, such as `memory.max`, or of a peer's directives, such as `appendonly`.
Settings = dict[str, str | int | bool | list[str]]

# A request to a server that is stopped, paused or starting raises one of these errors.
UNAVAILABLE = (OSError, HTTPException)


class Server(Process):
    """A server that is configured, but not started. Its ports stay reserved across restarts.

    `peer` is the program of Valkey or Redis, which is started instead of kvd and has only the RESP port. `token` becomes kvd's
    admin token, and all methods send it. `wrapper` is a command that runs the server, such as a profiler.
    """

    def __init__(
        self,
        lab: Lab,
        name: str = "server",
        settings: Settings | None = None,
        *,
        peer: Path | None = None,
        token: str = "",
        host: Host = LOOPBACK,
        cpus: Sequence[int] = (),
        wrapper: Sequence[object] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.peer = peer
        self.token = token
        self.data_dir = lab.directory / name
        self.config = lab.directory / f"{name}.{'conf' if peer else 'toml'}"

        self.http_port = host.reserve_port(lab.cleanup)
        self.resp_port = host.reserve_port(lab.cleanup)
        self.cluster_port = host.reserve_port(lab.cleanup)
        self.http_address = f"{host.address}:{self.http_port}"
        self.resp_address = f"{host.address}:{self.resp_port}"
        self.cluster_address = f"{host.address}:{self.cluster_port}"
        self.url = f"http://{self.http_address}"

        command = [peer, self.config] if peer else [lab.kvd, "serve", "--config", self.config]
        super().__init__(lab, name, [*wrapper, *command], environment=environment, host=host, cpus=cpus)

        self.settings = self._peer_defaults() if peer else self._kvd_defaults()
        self.configure(settings or {})

    def _kvd_defaults(self) -> Settings:
        settings: Settings = {
            "server.listen": self.http_address,
            "resp.listen": self.resp_address,
            "storage.dir": str(self.data_dir),
        }
        if self.token:
            token_file = self.config.with_suffix(".token")
            token_file.touch(mode=0o600)
            token_file.write_text(self.token)
            settings["security.admin_token_file"] = str(token_file)
        elif self.host != LOOPBACK:
            settings["security.insecure_no_auth"] = True
        return settings

    def _peer_defaults(self) -> Settings:
        self.data_dir.mkdir(exist_ok=True)
        return {"bind": self.host.address, "port": self.resp_port, "dir": str(self.data_dir), "protected-mode": "no"}

    def configure(self, settings: Settings) -> None:
        """Changes settings in the configuration file. A list is the arguments of a peer's directive."""
        self.settings |= settings

        lines = []
        for name, value in self.settings.items():
            if self.peer:
                arguments = value if isinstance(value, list) else [value]
                lines.append(" ".join([name, *map(json.dumps, arguments)]))
            else:
                lines.append(f"{name} = {json.dumps(value)}")
        self.config.write_text("\n".join(lines) + "\n")

    def start_and_wait(self, interval_s: float = POLL_INTERVAL_S) -> Self:
        """Starts the server, and waits until it has loaded its data and serves requests."""
        self.start()
        wait_while(self.find_unready, interval_s=interval_s)
        return self

    def find_unready(self, path: str = "/readyz") -> str | None:
        """Returns the reason why kvd does not respond to a GET of `path`, or why a peer does not respond to PING."""
        self.expect_running()
        try:
            if not self.peer:
                self.request("GET", path)
                return None

            with self.connect() as connection:
                [reply] = connection.pipeline([("PING",)])
            return f"{self.name} is unavailable: {reply}" if is_error(reply) else None
        except UNAVAILABLE as error:
            return f"{self.name} is unavailable: {error}"

    def connect(self) -> Connection:
        connection = Connection(self.resp_port, self.host.address)
        if self.token:
            connection.call("AUTH", self.token)
        return connection

    def call(self, *arguments: str | int | bytes) -> Any:
        """Executes one Redis command on a new connection. The command must succeed."""
        with self.connect() as connection:
            return connection.call(*arguments)

    def exchange(self, method: str, path: str, body: str | None = None, timeout_s: float = TIMEOUT_S) -> tuple[int, str]:
        """Sends an HTTP request, and returns the status and the body of the response."""
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        with closing(HTTPConnection(self.host.address, self.http_port, timeout=timeout_s)) as connection:
            connection.request(method, path, body and body.encode(), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def request(self, method: str, path: str, body: str | None = None, timeout_s: float = TIMEOUT_S) -> str:
        """Sends an HTTP request that must succeed, and returns the body of the response."""
        status, text = self.exchange(method, path, body, timeout_s)
        if status >= 300:
            raise HTTPException(f"{method} {path} returned {status}: {text.strip()}")
        return text

    def get_json(self, path: str) -> Any:
        return json.loads(self.request("GET", path))

    def metrics(self, timeout_s: float = TIMEOUT_S) -> dict[str, float]:
        """Returns the value of each series, by its name with its labels."""
        lines = self.request("GET", "/metrics", timeout_s=timeout_s).splitlines()
        series = (line.rsplit(" ", 1) for line in lines if line.startswith("kvd_"))
        return {name: float(value) for name, value in series}

    def client_environment(self) -> dict[str, str]:
        """Returns the variables with which kvcli and the examples use this server."""
        return {"KVD_URL": self.url} | ({"KVD_TOKEN": self.token} if self.token else {})

    def kvcli(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Runs kvcli on the server's host, where no network partition affects it."""
        return run(*self.host.launcher, self.lab.kvcli, *arguments, environment=self.client_environment())

    def kvd(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Runs a command of kvd with this server's configuration."""
        return run(*self.host.launcher, self.lab.kvd, *arguments, "--config", self.config)
