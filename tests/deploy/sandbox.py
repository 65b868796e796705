"""Runs kvd's image without a container engine: each container is a process with its own network namespace and root directory."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

DIST = Path(__file__).resolve().parents[1]
USER = 65532
GATEWAY = "10.77.0.1"
IPV6_PREFIX = "fd77::"

# The hosts file always has this size, so that one write replaces it for all containers.
HOSTS_BYTES = 4_096


def run(*command: object, stdin: str | None = None) -> str:
    result = subprocess.run([str(word) for word in command], input=stdin, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))} failed: {result.stdout}{result.stderr}")
    return result.stdout


def wait_until(what: str, is_done: Callable[[], object], seconds: float = 180) -> None:
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.2)


def isolate() -> None:
    """Restarts this program in namespaces of its own, so that its processes, mounts and interfaces end with it."""
    if os.geteuid() != 0:
        sys.exit("error: this test needs root, to create namespaces and to change users")
    if os.getpid() != 1:
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*unshare, sys.executable, "-B", *sys.argv])
    run("mount", "-t", "tmpfs", "none", "/run")
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "bridge0", "type", "bridge")
    run("ip", "address", "add", f"{GATEWAY}/24", "dev", "bridge0")
    run("ip", "address", "add", f"{IPV6_PREFIX}1/64", "dev", "bridge0", "nodad")
    run("ip", "link", "set", "bridge0", "up")


def image_setting(instruction: str) -> str:
    """Returns the arguments of an instruction in the Dockerfile."""
    return str(re.findall(rf"^{instruction} (.*)$", (DIST / "Dockerfile").read_text(), re.MULTILINE)[0])


ENTRYPOINT: list[str] = json.loads(image_setting("ENTRYPOINT"))


class Host:
    """The machine on which containers run, with their name service and their volumes."""

    def __init__(self, work: Path, bin_dir: Path) -> None:
        shutil.rmtree(work, ignore_errors=True)
        (work / "logs").mkdir(parents=True)
        self.work, self.bin_dir, self.count = work.resolve(), bin_dir.resolve(), 1
        self.names: dict[str, str] = {}
        # Whether new containers get only an IPv6 address, instead of only an IPv4 address.
        self.is_ipv6 = False
        self.lock = threading.Lock()
        self.hosts = self.work / "hosts"
        self.hosts.touch()
        self.set_address("localhost", "127.0.0.1")

    def set_address(self, name: str, address: str | None) -> None:
        with self.lock, self.hosts.open("r+") as file:
            self.names = {other: own for other, own in self.names.items() if other != name} | ({name: address} if address else {})
            file.write("".join(f"{own} {other}\n" for other, own in self.names.items()).ljust(HOSTS_BYTES, "\n"))

    def volume(self, name: str, user: int = USER) -> Path:
        """Returns a volume's directory, which `user` can write to."""
        path = self.work / "volumes" / name
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, user, user)
        return path


class Container:
    """A container with a new IP address. Its root directory is read-only for its user."""

    def __init__(
        self, host: Host, name: str, environment: dict[str, str], mounts: list[tuple[Path, str, bool]], user: int = USER
    ) -> None:
        with host.lock:
            host.count += 1
            number = host.count
        self.host, self.name, self.user, self.namespace = host, name, user, f"c{number}"
        self.address = f"{IPV6_PREFIX}{number}" if host.is_ipv6 else f"10.77.0.{number}"
        variable, value = image_setting("ENV").split("=")
        self.environment = {"PATH": os.environ["PATH"], variable: value, **environment}
        self.process: subprocess.Popen[bytes] | None = None
        run("ip", "netns", "add", self.namespace)
        run("ip", "link", "add", self.namespace, "type", "veth", "peer", "eth0", "netns", self.namespace)
        run("ip", "link", "set", self.namespace, "master", "bridge0", "up")
        network = f"{self.address}/64 nodad" if host.is_ipv6 else f"{self.address}/24"
        setup = f"link set lo up\nlink set eth0 up\naddress add {network} dev eth0\n"
        run("ip", "-n", self.namespace, "-batch", "-", stdin=setup)

        self.root = Path("/run/roots", self.namespace)
        (self.root / "etc/kvd").mkdir(parents=True)
        shutil.copy(DIST / "image.toml", self.root / "etc/kvd/kvd.toml")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")
        # The binaries under test are linked dynamically, unlike those in the image.
        system = [(Path(path), path, True) for path in ("/lib", "/lib64", "/proc", "/dev/null") if Path(path).exists()]
        programs = [(host.bin_dir / program, f"/bin/{program}", True) for program in ("kvd", "kvcli")]
        for source, target, is_read_only in [*system, *programs, (host.hosts, "/etc/hosts", True), *mounts]:
            place = self.root / target.lstrip("/")
            (place if source.is_dir() else place.parent).mkdir(parents=True, exist_ok=True)
            if not source.is_dir():
                place.touch()
            run("mount", "--bind", *(["-o", "ro"] if is_read_only else []), source, place)

    def spawn(self, command: list[str], output: int | None = None) -> subprocess.Popen[bytes]:
        user = f"--userspec={self.user}:{self.user}"
        enter = ["nsenter", f"--net=/run/netns/{self.namespace}", "chroot", user, str(self.root)]
        with (self.host.work / "logs" / f"{self.name}.log").open("a") as log:
            streams = log.fileno() if output is None else output
            return subprocess.Popen(
                [*enter, *command], env=self.environment, stdin=subprocess.DEVNULL, stdout=streams, stderr=streams
            )

    def start(self, command: list[str]) -> None:
        self.process = self.spawn(command)

    def execute(self, *command: str) -> str:
        """Runs a command in the container, and fails unless it succeeds."""
        process = self.spawn(list(command), subprocess.PIPE)
        printed, said = (stream.decode() for stream in process.communicate())
        if process.returncode != 0:
            raise RuntimeError(f"{' '.join(command)} failed in {self.name}: {printed}{said}")
        return printed

    def exit_code(self) -> int | None:
        return self.process.poll() if self.process else None

    def stop(self, seconds: float) -> None:
        """Sends SIGTERM, and SIGKILL after `seconds`."""
        if self.process:
            self.process.send_signal(signal.SIGTERM if seconds > 0 else signal.SIGKILL)
            try:
                self.process.wait(max(seconds, 1))
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()

    def remove(self) -> None:
        """Disconnects the container, so that packets to its address get no response."""
        run("ip", "link", "delete", self.namespace)
