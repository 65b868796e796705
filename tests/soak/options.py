"""The options that apply to every test."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Options:
    bin_dir: Path
    work: Path
    file_system: str
    seed: int
    # If this is false, a node that passes its memory bound fails the test but keeps running, which shows its true peak.
    kill: bool
