"""Installs libraries and their tests in one directory, using the standard package managers."""

import functools
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent


def output(*command: str | Path, **options: Any) -> str:
    done: subprocess.CompletedProcess[str] = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if done.returncode != 0:
        sys.exit(f"error: {' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def debian(package: str, *probe: str) -> None:
    """Installs a package unless the command `probe` succeeds."""
    if shutil.which(probe[0]) and subprocess.run(probe, capture_output=True, check=False).returncode == 0:
        return
    command = f"apt-get update && apt-get install --yes --no-install-recommends {package}"
    if os.geteuid() != 0:
        sys.exit(f"error: {package} is missing; as root: {command}")
    print(f"installing: {command}", flush=True)
    output("sh", "-c", command)


def once(directory: Path, wanted: str, fill: Callable[[Path], None]) -> Path:
    """Populates an empty directory, unless an earlier run has already completed it for the same `wanted` contents."""
    stamp = directory / "installed"
    if not stamp.exists() or stamp.read_text() != wanted:
        print(f"installing {directory}", flush=True)
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir(parents=True)
        fill(directory)
        stamp.write_text(wanted)
    return directory


@functools.cache
def python(work: Path) -> Path:
    """Returns a Python interpreter with requirements.txt installed."""

    def fill(directory: Path) -> None:
        debian("python3-venv", sys.executable, "-c", "import venv, ensurepip")
        output(sys.executable, "-m", "venv", directory)
        output(directory / "bin/pip", "install", "--no-compile", "--requirement", HERE / "requirements.txt")

    return once(work / "python", (HERE / "requirements.txt").read_text(), fill) / "bin/python"


def python_version(package: str) -> str:
    lines = (HERE / "requirements.txt").read_text().splitlines()
    return dict(line.split("==") for line in lines if not line.startswith("#"))[package]


def python_source(work: Path, package: str, fixtures: str) -> Path:
    """Returns the unpacked source distribution, with `fixtures` added to its conftest.py."""
    pinned = f"{package}=={python_version(package)}"

    def fill(directory: Path) -> None:
        output(python(work), "-m", "pip", "download", "--no-deps", "--no-binary", package, pinned, cwd=directory)
        output("tar", "--strip-components=1", "--no-same-owner", "-xf", *directory.glob("*.tar.gz"), cwd=directory)
        if fixtures:
            with open(directory / "tests/conftest.py", "a") as conftest:
                conftest.write(fixtures)

    return once(work / "sources" / package, pinned + fixtures, fill)


@functools.cache
def node(work: Path) -> Path:
    """Returns a directory with the scenarios and the dependencies of package.json."""
    if not shutil.which("npm") or int(output("node", "--version")[1:].split(".")[0]) < 20:
        sys.exit("error: this suite needs Node.js 20 or later, with npm")

    def fill(directory: Path) -> None:
        shutil.copy(HERE / "package.json", directory)
        output("npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", cwd=directory)

    directory = once(work / "node", (HERE / "package.json").read_text(), fill)
    for scenario in HERE.glob("*.mjs"):
        shutil.copy(scenario, directory)
    return directory


def node_version(package: str) -> str:
    return str(json.loads((HERE / "package.json").read_text())["dependencies"][package])


def phpredis(work: Path) -> tuple[str, Path]:
    """Returns the version of the distribution's phpredis, and its unpacked source package."""
    debian("php-cli php-redis", "php", "--ri", "redis")
    version = output("php", "-r", "echo phpversion('redis');")

    def fill(directory: Path) -> None:
        # Most machines have no deb-src entries. A private sources list avoids changing apt's configuration.
        offers = output("apt-cache", "madison", "php-redis").split("|")
        if len(offers) < 3:
            sys.exit("error: apt cannot find php-redis; run apt-get update as root")
        mirror, section = offers[2].split()[:2]
        (directory / "sources.list").write_text(f"deb-src {mirror} {section.replace('/', ' ')}\n")
        (directory / "lists/partial").mkdir(parents=True)
        places = {"Etc::sourcelist": "sources.list", "Etc::sourceparts": "none", "State::lists": "lists", "Cache": "."}
        apt = ["apt-get", *(f"-oDir::{name}={directory / place}" for name, place in places.items())]
        output(*apt, "update")
        output(*apt, "source", "--download-only", "php-redis", cwd=directory)
        output("tar", "--no-same-owner", "-xf", *directory.glob("*.orig.tar.*"), cwd=directory)

    return version, once(work / "sources/phpredis", version, fill) / f"redis-{version}"
