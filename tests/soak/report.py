"""Prints the figures and the verdict of one test."""

import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path

from harness.checks import Failure


class Report:
    def __init__(self, work: Path, name: str) -> None:
        """Creates an empty directory for the test's settings and logs."""
        self.name = name
        self.passed = True
        self.directory = work / "runs" / name

        if self.directory.exists():
            shutil.rmtree(self.directory)
        self.directory.mkdir(parents=True)

    def note(self, text: str) -> None:
        # A single write keeps the lines of concurrent tests apart.
        sys.stdout.write(f"{self.name}: {text}\n")

    def fail(self, problem: str) -> None:
        self.passed = False
        self.note(f"error: {problem}")

    @contextmanager
    def verdict(self) -> Iterator[None]:
        """Turns an error in the body into a failure of this test, so that the other tests still run."""
        started = time.monotonic()

        try:
            yield
        except Failure as failure:
            self.fail(str(failure))
        except (OSError, HTTPException, subprocess.SubprocessError) as error:
            self.fail(f"{type(error).__name__}: {error}")

        self.note(f"{'PASSED' if self.passed else 'FAILED'} in {time.monotonic() - started:.0f} s\n")
