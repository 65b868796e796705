"""Tests which stages dist/release-check.sh runs, in a repository whose commands only log their arguments."""

import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.commands import ROOT

RECORDS = "bench/results/release-check.tsv"
ENGINE = "crates/kvd-engine/src/lib.rs"

# Replaces make and .ci/run. It fails if its arguments are those in FAILING, and edits the file that EDITED names.
STAND_IN = """#!/bin/sh
echo "$*" >>"$CALLS"
[ -z "$EDITED" ] || echo edited >>"$EDITED"
[ "$*" != "$FAILING" ]
"""


@dataclass
class Repository:
    path: Path
    programs: Path

    def git(self, *arguments: str) -> None:
        identity = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
        subprocess.run(["git", *identity, *arguments], cwd=self.path, check=True, capture_output=True)

    def write(self, name: str, text: str) -> None:
        write_program(self.path / name, text)

    def commit(self) -> None:
        self.git("add", "--all")
        self.git("commit", "--message", "Change a file")

    def check(self, *stages: str, failing: str = "", edited: str = "") -> tuple[subprocess.CompletedProcess[str], list[str]]:
        """Runs the release check. Returns its result, and the arguments of each command that it ran."""
        calls = self.programs / "calls"
        calls.write_text("")
        environment = {"PATH": f"{self.programs}:{os.environ['PATH']}", "CALLS": str(calls), "FAILING": failing, "EDITED": edited}

        command = ["bash", "dist/release-check.sh", *stages]
        result = subprocess.run(command, cwd=self.path, env=environment, check=False, capture_output=True, text=True)
        return result, calls.read_text().splitlines()

    def passing_calls(self, *stages: str) -> list[str]:
        result, calls = self.check(*stages)
        assert result.returncode == 0, result.stderr
        return calls


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    repository = Repository(tmp_path / "kvd", tmp_path / "bin")
    write_program(repository.programs / "make", STAND_IN)
    write_program(repository.programs / "id", "#!/bin/sh\necho 0\n")

    repository.write("dist/release-check.sh", (ROOT / "dist/release-check.sh").read_text())
    repository.write(".ci/run", STAND_IN)
    repository.write(".gitignore", "/target\n")
    repository.write("bench/results/cluster-faults.json", "{}")
    repository.write(ENGINE, "")
    repository.git("init")
    repository.commit()
    return repository


def test_a_second_run_continues_with_the_stage_that_failed(repository: Repository) -> None:
    result, first_calls = repository.check(failing="loom")
    assert result.returncode != 0
    assert first_calls[-1] == "loom"

    second_calls = repository.passing_calls()
    assert set(first_calls) & set(second_calls) == {"loom"}
    assert second_calls[-1] == "release test-release"
    assert repository.passing_calls() == []


def test_only_the_stages_whose_paths_have_changed_run_again(repository: Repository) -> None:
    all_calls = repository.passing_calls()
    repository.write("bench/results/cluster-faults.json", "[]")
    repository.commit()

    # The committed records apply without the files of the earlier run.
    shutil.rmtree(repository.path / "target")
    assert repository.passing_calls() == []

    repository.write("dist/helm/kvd/Chart.yaml", "")
    repository.commit()
    ci_parts = ["checks", "tests", "suites", "readme", "extended"]
    assert repository.passing_calls() == [*ci_parts, "test-chart", "release", "release test-release"]

    repository.write(ENGINE, "changed")
    repository.commit()
    assert repository.passing_calls() == all_calls


def test_a_named_stage_runs_again_and_loses_its_record_if_it_fails(repository: Repository) -> None:
    records = repository.path / RECORDS
    assert repository.passing_calls("loom") == ["loom"]
    assert "\nloom\t" in records.read_text()

    result, calls = repository.check("loom", failing="loom")
    assert result.returncode != 0
    assert calls == ["loom"]
    assert "loom" not in records.read_text()


def test_uncommitted_code_gets_no_record(repository: Repository) -> None:
    result, _ = repository.check("loom", edited=ENGINE)
    assert "have changed while it ran" in result.stderr
    assert "loom" not in (repository.path / RECORDS).read_text()

    result, calls = repository.check("loom")
    assert ENGINE in result.stderr
    assert calls == []
