"""Runs the jobs of ioredis.mjs."""

import json
from pathlib import Path
from typing import Any

from harness.commands import output
from harness.programs import program
from harness.server import Server


def run_ioredis(job: str, server: Server) -> Any:
    """Returns the result of a job, which must not have reconnected."""
    report = json.loads(output(program("node"), Path(__file__).with_suffix(".mjs"), job, server.resp_port))
    assert report["connections"] == 1
    return report["result"]
