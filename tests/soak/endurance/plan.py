"""What a run does: its length, the phases of its load, and the features that the seed picks."""

import math
import random
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from harness.bounds import DISK_GRACE_S, MIB
from harness.cluster import Mode
from harness.server import Settings

from ..store import PARTITIONS, Setup

# This limit gives disks of about 560 MiB. The long run writes ten times that size.
MEMORY_MIB = 48

# Each cycle goes through all phases, and writes the size of the disk.
CYCLE_S = 90

# This seed gives restarts, a lagging follower, planned leader changes and a mirror to both replicated modes. The unpartitioned
# cluster is a full cache that is also backed up and restored.
DEFAULT_SEED = 719


@dataclass(frozen=True)
class Length:
    name: str
    cycles: int
    # A machine that cannot keep the pace takes as long as it needs to write this share of the planned volume.
    required_share: float
    timeout_s: int
    disk_grace_s: float
    partitions: int
    code_allowance: int = 0

    def name_of(self, mode: Mode) -> str:
        return f"{self.name}-{mode.value}"

    def names(self) -> list[str]:
        return [self.name_of(mode) for mode in Mode]


LONG = Length("long", cycles=10, required_share=1, timeout_s=2700, disk_grace_s=DISK_GRACE_S, partitions=PARTITIONS)

# The short run must pass at any speed, so it sets no deadline for the disk to shrink. It still writes enough to fill a cache.
# CI runs it with a build that is mostly not optimised, so it has fewer partitions and allows for the larger program.
SHORT = Length(
    "short", cycles=1, required_share=0.2, timeout_s=1200, disk_grace_s=math.inf, partitions=8, code_allowance=24 * MIB
)


@dataclass(frozen=True)
class Phase:
    value_bytes: range
    keys: int
    members_max: int
    members_per_write: int
    # These fields are the phase's shares of a cycle.
    volume_share: float
    time_share: float


TINY = Phase(range(10, 100), keys=3000, members_max=200, members_per_write=16, volume_share=0.003, time_share=0.1)
SMALL = Phase(range(100, 2000), keys=2000, members_max=40, members_per_write=8, volume_share=0.047, time_share=0.15)
MEDIUM = Phase(range(2000, 30_000), keys=1500, members_max=8, members_per_write=2, volume_share=0.15, time_share=0.2)
LARGE = Phase(range(30_000, 200_001), keys=600, members_max=3, members_per_write=1, volume_share=0.8, time_share=0.55)
PHASES = (TINY, SMALL, LARGE, MEDIUM)


class Feature(Enum):
    EVICTION = "eviction"
    HISTORY = "history"
    EXPIRY = "expiry"
    WATCHES = "watches"
    BACKUPS = "scheduled backups"
    RESTARTS = "restarts"
    LAG = "a lagging follower"
    TRANSFERS = "planned leader changes"
    MIRROR = "a mirror"
    RESTORES = "restores"


# These features do not apply to a standalone server.
REPLICATED_ONLY = (Feature.LAG, Feature.TRANSFERS)


def pick_features(seed: int, mode: Mode) -> list[Feature]:
    """Returns the features of one mode. Every seed draws two modes for each feature, so every feature is in a replicated mode.

    Eviction is given to only one mode, because it weakens the check for lost writes.
    """
    rng = random.Random(seed)
    modes = {feature: rng.sample(list(Mode), 1 if feature is Feature.EVICTION else 2) for feature in Feature}
    for feature in REPLICATED_ONLY:
        modes[feature] = [chosen for chosen in modes[feature] if chosen is not Mode.STANDALONE]

    return [feature for feature in Feature if mode in modes[feature]]


def setup_for(mode: Mode, length: Length, features: list[Feature], backups: Path) -> Setup:
    settings: Settings = {}
    if mode is Mode.PARTITIONS:
        settings["cluster.partitions"] = length.partitions

    if Feature.HISTORY in features:
        settings["history.versions"] = 1

    if Feature.BACKUPS in features:
        settings["backup.to"] = str(backups)
        settings["backup.every"] = "30s"

    return Setup(
        mode,
        MEMORY_MIB,
        evict=Feature.EVICTION in features,
        disk_grace_s=length.disk_grace_s,
        code_allowance=length.code_allowance,
        settings=settings,
    )


def setup_for_copy(name: str, source: Setup) -> Setup:
    """Returns the setup of a standalone server that receives a mirror or a restore.

    A mirror that copies all keys again deletes the outdated keys last, so its target needs memory for the old and the new data.
    """
    memory_mib = (3 if source.evict else 2) * source.memory_mib
    return Setup(Mode.STANDALONE, memory_mib, name=name, disk_grace_s=source.disk_grace_s, code_allowance=source.code_allowance)


def data_share(features: list[Feature]) -> float:
    """Returns the size of the load's live data, relative to memory.max. Without eviction, every write must fit."""
    if Feature.EVICTION in features:
        return 1.5

    return 0.25 if Feature.HISTORY in features else 0.5
