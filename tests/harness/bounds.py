"""The bounds that kvd promises. Sizes are in bytes."""

MIB = 1 << 20

MEMORY_FACTOR = 1.15
MEMORY_FIXED_STANDALONE = 64 * MIB
MEMORY_FIXED_CLUSTER = 128 * MIB

# The Raft groups of 64 partitions need more than the fixed amount. The factor covers that, unless the limit is small.
MEMORY_MARGIN_PARTITIONS = 176 * MIB

DISK_FACTOR = 6
DISK_FIXED = 256 * MIB

# After the data shrinks, a node has this long to take snapshots and to remove its older files.
DISK_GRACE_S = 15

# Deleted data must free its memory within this time.
RELEASE_S = 2


def memory_bound(memory_max: int, clustered: bool, partitioned: bool) -> int:
    fixed = MEMORY_FIXED_CLUSTER if clustered else MEMORY_FIXED_STANDALONE
    bound = int(MEMORY_FACTOR * memory_max) + fixed
    return max(bound, memory_max + MEMORY_MARGIN_PARTITIONS) if partitioned else bound


def disk_bound(data: int) -> int:
    return DISK_FACTOR * data + DISK_FIXED


def mib(size: float) -> str:
    return f"{size / MIB:.1f} MiB"
