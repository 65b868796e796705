"""Runs programs to completion, in an environment that has none of the user's settings for kvd."""

import os
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path

from .checks import TIMEOUT_S, expect

ROOT = Path(__file__).resolve().parents[2]
TARGET_DIR = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")

# The user's own settings must not affect the servers or kvcli. Backtraces would add to a server's CPU time.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("KVD_")}
ENVIRONMENT |= {"KVD_CONFIG": os.devnull, "RUST_BACKTRACE": "0"}


def run(
    *command: object,
    stdin: str = "",
    environment: Mapping[str, str] | None = None,
    directory: Path | None = None,
    timeout_s: float | None = TIMEOUT_S,
) -> subprocess.CompletedProcess[str]:
    """Runs a program, and returns its status and its outputs. `environment` has additional variables."""
    words = [str(word) for word in command]
    variables = {**ENVIRONMENT, **(environment or {})}
    return subprocess.run(
        words, input=stdin, env=variables, cwd=directory, timeout=timeout_s, capture_output=True, encoding="utf-8", check=False
    )


def output(
    *command: object,
    stdin: str = "",
    environment: Mapping[str, str] | None = None,
    directory: Path | None = None,
    timeout_s: float | None = TIMEOUT_S,
) -> str:
    """Runs a program that must succeed, and returns its standard output without the final line break."""
    result = run(*command, stdin=stdin, environment=environment, directory=directory, timeout_s=timeout_s)
    expect(result.returncode == 0, describe(result))
    return result.stdout.removesuffix("\n")


def describe(result: subprocess.CompletedProcess[str]) -> str:
    """Returns the message for a program that has failed."""
    return f"`{shlex.join(result.args)[:500]}` exited with status {result.returncode}:\n{result.stdout}{result.stderr}"
