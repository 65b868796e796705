"""The options, markers and fixtures of all tests. README.md describes them."""

import os
import re
import subprocess
import sys
from argparse import ArgumentTypeError
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.cluster import CLUSTER_MODES, Cluster, Mode, new_cluster
from harness.commands import TARGET_DIR
from harness.network import Network, in_new_namespaces
from harness.process import Lab
from harness.programs import program
from harness.server import Server

# In the process that runs an isolated test, this variable has the test's ID.
ISOLATED_TEST = "KVD_ISOLATED_TEST"


def positive(text: str) -> int:
    number = int(text)
    if number < 1:
        raise ArgumentTypeError(f"expected a positive number, found {number}")
    return number


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--bin-dir", type=Path, default=TARGET_DIR / "debug", help="Set the directory of kvd and kvcli")
    parser.addoption(
        "--only", action="append", default=[], metavar="PARAMETER=VALUE", help="Select tests by a parameter; can be repeated"
    )
    parser.addoption("--library", action="append", default=[], help="Select the libraries that a failover test runs side by side")
    parser.addoption("--count", type=positive, help="Set how often a failover test injects its fault")
    parser.addoption("--rate", type=positive, default=50, help="Set the maximum jobs per second of each producer")
    parser.addoption("--no-kill", action="store_true", help="Keep a node running above its memory bound, to measure its peak")
    parser.addoption("--code-mib", type=int, default=0, help="Raise the memory bound for the code of an unoptimised build")


@pytest.fixture
def lab(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Lab]:
    """Yields a lab whose processes are killed after the test. If the test fails, its directory is kept."""
    request.node.add_report_section("setup", "directory", f"The servers' settings, logs and data are in {tmp_path}")
    with ExitStack() as cleanup:
        yield Lab(request.config.option.bin_dir.resolve(), tmp_path, cleanup)


@pytest.fixture
def server(lab: Lab) -> Server:
    """Returns a running standalone server."""
    return Server(lab).start_and_wait()


@pytest.fixture(params=CLUSTER_MODES)
def mode(request: pytest.FixtureRequest) -> Mode:
    """Runs a test in both modes of a cluster. A test can parametrize `mode` itself to choose others."""
    return Mode(request.param)


@pytest.fixture
def cluster(lab: Lab, mode: Mode) -> Cluster[Server]:
    """Returns a running store in the test's mode. A cluster has three nodes."""
    started = new_cluster(lab, mode).start_and_wait()
    started.wait_until_balanced()
    return started


@pytest.fixture
def network() -> Network:
    """Returns a network for simulated hosts. The test must be marked as `isolated`."""
    return Network()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("root") and os.geteuid() != 0:
        pytest.fail("this test changes users, so run it as root", pytrace=False)

    for marker in item.iter_markers("needs"):
        for name in marker.args:
            program(name)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if test_id := os.environ.get(ISOLATED_TEST):
        items[:] = [item for item in items if item.nodeid == test_id]
        return

    selected = select_by_parameters(items, config.option.only)
    kept = set(selected)
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [IsolatedTest.replacing(item) if item.get_closest_marker("isolated") else item for item in selected]


def select_by_parameters(items: list[pytest.Item], choices: list[str]) -> list[pytest.Item]:
    """Keeps the tests that have one of the chosen values for each chosen parameter."""
    chosen: dict[str, set[str]] = {}
    for choice in choices:
        name, _, value = choice.partition("=")
        chosen.setdefault(name, set()).add(value)

    for name, values in chosen.items():
        known = {found for item in items if (found := parameter(item, name)) is not None}
        if not known:
            raise pytest.UsageError(f"no selected test has the parameter {name}; write --only as in --only mode=cluster")
        if unknown := values - known:
            raise pytest.UsageError(f"expected {name} to be one of {sorted(known)}, found {min(unknown)}")
        items = [item for item in items if parameter(item, name) in values]
    return items


def parameter(item: pytest.Item, name: str) -> str | None:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return str(parameters[name]) if name in parameters else None


class IsolatedTest(pytest.Item):
    """Runs one test in another pytest process, in new namespaces. It has no network, so its programs are installed first."""

    @classmethod
    def replacing(cls, item: pytest.Item) -> "IsolatedTest":
        assert item.parent is not None
        isolated = cls.from_parent(item.parent, name=item.name)
        isolated.own_markers.extend(item.own_markers)
        isolated.add_marker(pytest.mark.needs("unshare", "ip"))
        return isolated

    def runtest(self) -> None:
        # The test gets a directory of its own, because pytest deletes all but its three newest temporary directories.
        directory = TARGET_DIR / "test-runs" / re.sub(r"\W+", "-", self.name).strip("-")
        directory.parent.mkdir(parents=True, exist_ok=True)

        invocation = self.config.invocation_params
        options = [*invocation.args, f"--basetemp={directory}", "--capture=no", "--verbosity=-2"]
        command = in_new_namespaces(sys.executable, "-m", "pytest", *options)
        environment = os.environ | {ISOLATED_TEST: self.nodeid}

        status = subprocess.run(command, cwd=invocation.dir, env=environment, check=False).returncode
        if status != 0:
            pytest.fail(f"the isolated test exited with status {status}; its logs are in {directory}", pytrace=False)

    def reportinfo(self) -> tuple[Path, None, str]:
        return self.path, None, self.name
