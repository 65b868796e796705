"""Fetches the sources of libraries, because their packages do not contain their tests."""

from dataclasses import dataclass
from pathlib import Path

from harness.checks import expect
from harness.commands import TARGET_DIR, output
from harness.programs import install_once, program

HERE = Path(__file__).resolve().parent
WORK_DIR = TARGET_DIR / "test-libraries"


@dataclass(frozen=True)
class Family:
    """The libraries that were written for one server. The names are those of the table in harness/programs.py."""

    # The directory with the scenarios and requirements.txt.
    directory: Path
    peer: str
    python: str
    node_packages: str


FOR_REDIS = Family(HERE, "redis-server", "libraries-python", "test-packages")
FOR_VALKEY = Family(HERE / "for_valkey", "valkey-server", "valkey-libraries-python", "valkey-packages")


def python_version(package: str, family: Family) -> str:
    lines = (family.directory / "requirements.txt").read_text().splitlines()
    return dict(line.split("==") for line in lines if not line.startswith("#"))[package]


def python_source(package: str, fixtures: str, family: Family) -> Path:
    """Returns the unpacked source distribution, with `fixtures` added to its conftest.py."""
    pinned = f"{package}=={python_version(package, family)}"

    def fetch(directory: Path) -> None:
        directory.mkdir()
        pip = [program(family.python), "-m", "pip"]
        output(*pip, "download", "--no-deps", "--no-binary", package, pinned, directory=directory, timeout_s=None)
        output("tar", "--strip-components=1", "--no-same-owner", "-xf", *directory.glob("*.tar.gz"), directory=directory)
        if fixtures:
            with open(directory / "tests/conftest.py", "a") as conftest:
                conftest.write(fixtures)

    return install_once(WORK_DIR / "sources" / package, pinned + fixtures, fetch)


def phpredis_source(version: str) -> Path:
    """Returns the unpacked source package of the distribution's phpredis, which has this version."""

    def fetch(directory: Path) -> None:
        offers = output("apt-cache", "madison", "php-redis").split("|")
        expect(len(offers) >= 3, "apt cannot find php-redis; run apt-get update as root")
        mirror, section = offers[2].split()[:2]

        # Most machines have no deb-src entries. A private sources list avoids changing apt's configuration.
        (directory / "lists/partial").mkdir(parents=True)
        (directory / "sources.list").write_text(f"deb-src {mirror} {section.replace('/', ' ')}\n")
        places = {"Etc::sourcelist": "sources.list", "Etc::sourceparts": "none", "State::lists": "lists", "Cache": "."}
        apt = ["apt-get", *(f"-oDir::{name}={directory / place}" for name, place in places.items())]

        output(*apt, "update", timeout_s=None)
        output(*apt, "source", "--download-only", "php-redis", directory=directory, timeout_s=None)
        output("tar", "--no-same-owner", "-xf", *directory.glob("*.orig.tar.*"), directory=directory)

    return install_once(WORK_DIR / "sources/phpredis", version, fetch) / f"redis-{version}"
