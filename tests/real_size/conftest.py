"""The fixtures of the tests at real size."""

import pytest

from harness.bounds import MIB
from harness.process import Lab
from harness.programs import program
from harness.server import Server
from memory.store import Topology
from real_size.stores import Fill, Store


@pytest.fixture
def memory_mib() -> int:
    """Returns `memory.max`. A test can parametrize this name to choose another limit."""
    return 64


@pytest.fixture
def store(lab: Lab, pytestconfig: pytest.Config, mode: Topology, fill: Fill, memory_mib: int) -> Store:
    return Store(lab, mode, fill, memory_mib * MIB, pytestconfig.option.code_mib * MIB)


@pytest.fixture
def valkey(lab: Lab) -> Server:
    """Returns a running Valkey with its default settings, which supplies the right results."""
    return Server(lab, "valkey", peer=program("valkey-server")).start_and_wait()
