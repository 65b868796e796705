"""Runs kvd's image without a container engine: each container is a process on a simulated host, with its own root directory."""

import json
import os
import re
import shutil
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from harness.checks import TIMEOUT_S
from harness.commands import ROOT, output
from harness.network import Network
from harness.process import Lab, Process

DIST = ROOT / "dist"
CHART = DIST / "helm/kvd"
COMPOSE_FILE = DIST / "compose.yaml"
USER = 65532

# The hosts file always has this size, so that one write replaces it for all containers.
HOSTS_BYTES = 4_096


def image_setting(instruction: str) -> str:
    """Returns the arguments of an instruction in the Dockerfile."""
    return str(re.findall(rf"^{instruction} (.*)$", (DIST / "Dockerfile").read_text(), re.MULTILINE)[0])


ENTRYPOINT: list[str] = json.loads(image_setting("ENTRYPOINT"))


class Mount(NamedTuple):
    source: Path
    target: str
    is_read_only: bool = True


class Sandbox:
    """The network, the name service and the volumes that containers share."""

    def __init__(self, lab: Lab, network: Network) -> None:
        self.lab = lab
        self.network = network
        # Whether new containers get only an IPv6 address, instead of only an IPv4 address.
        self.is_ipv6 = False

        self.hosts_file = lab.directory / "hosts"
        self.hosts_file.touch()
        self._addresses: dict[str, str | None] = {}
        self._lock = threading.Lock()
        self.set_address("localhost", "127.0.0.1")

    def set_address(self, host_name: str, address: str | None) -> None:
        with self._lock, self.hosts_file.open("r+") as file:
            self._addresses[host_name] = address
            lines = [f"{known} {name}\n" for name, known in self._addresses.items() if known]
            file.write("".join(lines).ljust(HOSTS_BYTES, "\n"))

    def volume(self, name: str, user: int = USER) -> Path:
        """Returns a volume's directory, which `user` can write to."""
        path = self.lab.directory / "volumes" / name
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, user, user)
        return path


class Container(Process):
    """A container with a new IP address, which is not started. Its root directory is read-only for its user."""

    def __init__(
        self,
        sandbox: Sandbox,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        mounts: Sequence[Mount],
        user: int = USER,
    ) -> None:
        host = sandbox.network.add_host(sandbox.is_ipv6)
        self.address = host.address
        root = Path(f"/run/roots/{host.namespace}")
        create_root(sandbox, root, mounts)

        # A container inherits no variables from the test, except for the PATH in which `env` finds chroot.
        variables = [f"PATH={os.environ['PATH']}", image_setting("ENV"), *map("=".join, environment.items())]
        self._enter = ["env", "--ignore-environment", *variables, "chroot", f"--userspec={user}:{user}", str(root)]
        super().__init__(sandbox.lab, name, [*self._enter, *command], host=host)

    def execute(self, *command: str, timeout_s: float = TIMEOUT_S) -> str:
        """Runs a command in the container, and fails unless it succeeds."""
        return output(*self.host.launcher, *self._enter, *command, timeout_s=timeout_s)

    def terminate(self, grace_period_s: float) -> None:
        """Sends SIGTERM, and SIGKILL after the grace period."""
        self.send_signal(signal.SIGTERM)
        try:
            self.wait(grace_period_s)
        except subprocess.TimeoutExpired:
            self.kill()


def create_root(sandbox: Sandbox, root: Path, volumes: Sequence[Mount]) -> None:
    """Creates a root directory that has the image's files and the volumes."""
    (root / "etc/kvd").mkdir(parents=True)
    shutil.copy(DIST / "image.toml", root / "etc/kvd/kvd.toml")
    (root / "etc/nsswitch.conf").write_text("hosts: files\n")

    # The binaries under test are linked dynamically, unlike those in the image.
    system = [Mount(Path(path), path) for path in ("/lib", "/lib64", "/proc", "/dev/null") if Path(path).exists()]
    programs = [Mount(sandbox.lab.kvd, "/bin/kvd"), Mount(sandbox.lab.kvcli, "/bin/kvcli")]
    for mount in [*system, *programs, Mount(sandbox.hosts_file, "/etc/hosts"), *volumes]:
        mount_point = root / mount.target.lstrip("/")
        if mount.source.is_dir():
            mount_point.mkdir(parents=True, exist_ok=True)
        else:
            mount_point.parent.mkdir(parents=True, exist_ok=True)
            mount_point.touch()
        output("mount", "--bind", "--read-only" if mount.is_read_only else "--rw", mount.source, mount_point)
