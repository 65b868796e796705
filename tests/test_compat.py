"""Runs the programs and opens the data of earlier releases. compat/README.md describes the checks."""

import sys

import pytest

from harness.commands import ROOT, output
from harness.process import Lab

COMPAT = ROOT / "tests/compat"

# Each script has its own timeouts, and one of them builds a crate.
TIMEOUT_S = 1_800


def test_the_data_is_as_the_releases_wrote_it() -> None:
    output("sha256sum", "--check", "--quiet", "SHA256SUMS", directory=COMPAT)

    listed = {line.split(maxsplit=1)[1] for line in (COMPAT / "SHA256SUMS").read_text().splitlines()}
    assert {str(path.relative_to(COMPAT)) for path in (COMPAT / "data").rglob("*") if path.is_file()} == listed


@pytest.mark.parametrize("script", ["opens.py", "program.py"])
def test_released_data_and_programs_work(lab: Lab, script: str) -> None:
    print(output(sys.executable, "-B", COMPAT / script, lab.bin_dir, timeout_s=TIMEOUT_S))


def test_a_released_user_of_the_client_library_works(lab: Lab) -> None:
    print(output("bash", COMPAT / "api.sh", ROOT, lab.bin_dir, timeout_s=TIMEOUT_S))
