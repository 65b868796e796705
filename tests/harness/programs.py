"""The table of outside programs, with their versions and sources. `program(NAME)` installs one if it can, or says how.

This module needs only Python's standard library, because it also installs the environment in which the tests run.
`python3 -m harness.programs NAME...` prints the path of each program.
"""

import fcntl
import functools
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .checks import Failure, expect
from .commands import ROOT, TARGET_DIR, output, run

TESTS = ROOT / "tests"

# Each package gets a directory here. kvd-bench searches the same place for Valkey and Redis.
PROGRAMS_DIR = TARGET_DIR / "peers"

# Debian's servers are in a directory that is not in every user's PATH.
SEARCH_PATH = os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/sbin"])

NODE_VERSION_MIN = 26


@dataclass(frozen=True)
class Conda:
    """Pinned packages of conda-forge."""

    packages: str
    # The name of the program's file, if it differs from its name in the table.
    command: str = ""

    def install(self, name: str) -> Path:
        def create(directory: Path) -> None:
            expect(shutil.which("micromamba"), f"micromamba is missing: install it, so that it can install {self.packages}")
            options = ["--quiet", "--yes", "--prefix", directory, "--channel", "conda-forge"]
            output("micromamba", "create", *options, *self.packages.split(), timeout_s=None)

        directory = PROGRAMS_DIR / self.packages.split()[0].replace("=", "-")
        return install_once(directory, self.packages, create) / "bin" / (self.command or name)


@dataclass(frozen=True)
class Debian:
    """Packages of the system, in the system's version. They are installed only if the program is not in PATH."""

    packages: str
    # A command that succeeds if the packages are installed, for libraries. Its program, such as an interpreter, is the result.
    probe: str = ""
    # If this is false, the user must install the packages, for example because they start a service.
    is_automatic: bool = True

    def install(self, name: str) -> Path:
        if path := self._find(name):
            return path

        command = f"apt-get update && apt-get install --yes --no-install-recommends {self.packages}"
        can_install = self.is_automatic and os.geteuid() == 0 and shutil.which("apt-get")
        expect(can_install, f"{name} is missing. On Debian or Ubuntu, run as root: {command}")
        with installing(self.packages):
            output("sh", "-c", command, timeout_s=None)

        path = self._find(name)
        if path is None:
            raise Failure(f"{name} is still missing after: {command}")
        return path

    def _find(self, name: str) -> Path | None:
        command, *arguments = (self.probe or name).split()
        path = shutil.which(command, path=SEARCH_PATH)
        if path is None or (arguments and run(path, *arguments).returncode != 0):
            return None
        return Path(path)


@dataclass(frozen=True)
class DebianFiles:
    """A package of the system that is unpacked instead of installed, so that its service does not start."""

    package: str

    def install(self, name: str) -> Path:
        def unpack(directory: Path) -> None:
            expect(shutil.which("apt-get"), f"{name} is missing: install it, and add it to PATH")
            if os.geteuid() == 0:
                output("apt-get", "update", timeout_s=None)

            # Debian 12 has promtool in the package prometheus. Later releases have a package for each program.
            directory.mkdir()
            package = name if run("apt-cache", "show", name).stdout else self.package
            output("apt-get", "download", package, directory=directory, timeout_s=None)
            [archive] = directory.glob("*.deb")
            output("dpkg-deb", "--extract", archive, directory)
            archive.unlink()

        if path := shutil.which(name):
            return Path(path)
        return install_once(PROGRAMS_DIR / name, self.package, unpack) / "usr/bin" / name


@dataclass(frozen=True)
class Pip:
    """A virtual environment with the pinned packages of a file. Its programs can import the packages in tests/."""

    requirements: str

    def install(self, name: str) -> Path:
        requirements = TESTS / self.requirements

        def create(directory: Path) -> None:
            program("python3-venv")
            output(sys.executable, "-m", "venv", directory)
            output(directory / "bin/pip", "install", "--no-deps", "--requirement", requirements, timeout_s=None)
            [site_packages] = directory.glob("lib/python*/site-packages")
            (site_packages / "kvd-tests.pth").write_text(f"{TESTS}\n")

        return install_once(PROGRAMS_DIR / name, f"{TESTS}\n{requirements.read_text()}", create) / "bin/python"


@dataclass(frozen=True)
class Npm:
    """The packages of a directory's package-lock.json. The result is its node_modules directory."""

    project: str

    def install(self, name: str) -> Path:
        project = ROOT / self.project

        def create(_: Path) -> None:
            version = int(output(program("node"), "--version")[1:].partition(".")[0])
            expect(version >= NODE_VERSION_MIN, f"expected Node.js {NODE_VERSION_MIN} or later, found {version}")
            output(program("npm"), "ci", "--ignore-scripts", "--no-audit", "--no-fund", directory=project, timeout_s=None)

        return install_once(project / "node_modules", (project / "package-lock.json").read_text(), create)


VALKEY = Conda("valkey-server=9.1.0")
KUBERNETES = Conda("kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16")
LINTERS = Conda("actionlint=1.7.12 shellcheck=0.11.0")
# A toolchain with the standard library for macOS, and with its source, from which the one for arm64 Linux is built.
CROSS_TOOLCHAIN = Conda("rust=1.100 rust-src=1.100 rust-std-aarch64-apple-darwin=1.100 zig=0.15.2")

PROGRAMS: dict[str, Conda | Debian | DebianFiles | Pip | Npm] = {
    # Packages for Python and Node.js. The libraries' own suites need other versions than the tests.
    "python": Pip("requirements.txt"),
    "libraries-python": Pip("clients/libraries/requirements.txt"),
    "valkey-libraries-python": Pip("clients/libraries/for_valkey/requirements.txt"),
    # openapi-python-client needs an older httpx than the tests.
    "generator-python": Pip("examples/clients/requirements.txt"),
    "test-packages": Npm("tests"),
    "valkey-packages": Npm("tests/clients/libraries/for_valkey"),
    "console-packages": Npm("console"),
    "example-packages": Npm("examples"),
    # Peers. Later versions of Redis add fields to some replies, so the reference for commands is 7.4.
    "valkey-server": VALKEY,
    "valkey-cli": VALKEY,
    "valkey-benchmark": VALKEY,
    "redis-7.4": Conda("redis-server=7.4.7", "redis-server"),
    "redis-8.8": Conda("redis-server=8.8.0", "redis-server"),
    "redis-server": Debian("redis-server"),
    "redis-cli": Debian("redis-tools"),
    "redis-benchmark": Debian("redis-tools"),
    "memcached": Debian("memcached", is_automatic=False),
    "etcd": Debian("etcd-server", is_automatic=False),
    "etcdctl": Debian("etcd-client"),
    # Languages and clients.
    "python3-venv": Debian("python3-venv", "python3 -m ensurepip --version"),
    "node": Debian("nodejs", is_automatic=False),
    "npm": Debian("npm", is_automatic=False),
    "java": Debian("default-jre-headless"),
    "javac": Debian("default-jdk-headless"),
    "go": Debian("golang-go"),
    "sidekiq": Debian("ruby-sidekiq ruby-redis-namespace", "ruby -rsidekiq -rredis-namespace -e true"),
    "php": Debian("php-cli php-redis", "php --ri redis"),
    "curl": Debian("curl"),
    "openssl": Debian("openssl"),
    "wrk": Debian("wrk"),
    "chromium": Debian("chromium fonts-dejavu-core"),
    # Services around kvd.
    "weed": Conda("seaweedfs=4.18"),
    "haproxy": Debian("haproxy"),
    "nginx": Debian("nginx-light"),
    "prometheus": DebianFiles("prometheus"),
    "promtool": DebianFiles("prometheus"),
    "prometheus-redis-exporter": DebianFiles("prometheus-redis-exporter"),
    "helm": Conda("kubernetes-helm=4.2.0"),
    "docker-compose": Conda("docker-compose=5.5.1"),
    "kube-apiserver": KUBERNETES,
    # Simulated networks and disks.
    "ip": Debian("iproute2"),
    "tc": Debian("iproute2"),
    "nft": Debian("nftables"),
    "vde_switch": Debian("vde-switch"),
    "wirefilter": Debian("vde-wirefilter"),
    "unshare": Debian("util-linux"),
    "mount": Debian("mount"),
    "mkfs.ext4": Debian("e2fsprogs"),
    # Linters and profilers.
    "actionlint": LINTERS,
    "shellcheck": LINTERS,
    "cargo-deny": Conda("cargo-deny=0.19.0"),
    "valgrind": Debian("valgrind"),
    # Releases and other platforms.
    "dh": Debian("debhelper"),
    "podman": Debian("podman"),
    "debootstrap": Debian("debootstrap"),
    "lintian": Debian("lintian"),
    "systemd-nspawn": Debian("systemd-container"),
    "zig": CROSS_TOOLCHAIN,
    "aarch64-linux-gnu-gcc": Debian("gcc-aarch64-linux-gnu libc6-dev-arm64-cross"),
    "qemu-aarch64": Debian("qemu-user"),
}


@functools.cache
def program(name: str) -> Path:
    """Returns the path of a program, and installs it first if necessary."""
    expect(name in PROGRAMS, f"there is no program named {name}: use a name from the table in {__file__}, or add one")
    return PROGRAMS[name].install(name)


def install_once(directory: Path, version: str, create: Callable[[Path], None]) -> Path:
    """Lets `create` make a directory, unless an earlier call has completed it for the same `version`."""
    stamp = directory / ".installed"

    def is_current() -> bool:
        return stamp.exists() and stamp.read_text() == version

    if is_current():
        return directory

    with installing(directory.name):
        if not is_current():
            if directory.exists():
                shutil.rmtree(directory)
            directory.parent.mkdir(parents=True, exist_ok=True)
            create(directory)
            stamp.write_text(version)
    return directory


@contextmanager
def installing(name: str) -> Iterator[None]:
    """Announces an installation, and makes other processes that install the same thing wait."""
    print(f"installing {name}", file=sys.stderr, flush=True)
    locks = PROGRAMS_DIR / "locks"
    locks.mkdir(parents=True, exist_ok=True)

    with (locks / name).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


if __name__ == "__main__":
    try:
        for argument in sys.argv[1:]:
            print(program(argument))
    except Failure as failure:
        sys.exit(f"error: {failure}")
