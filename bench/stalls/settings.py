"""The configurations in which the servers run, and the default jobs of each."""

from dataclasses import dataclass

from harness.cluster import Mode


@dataclass(frozen=True)
class Setting:
    description: str
    # The jobs and groups of jobs that run unless --only selects others.
    jobs: str
    mode: Mode = Mode.STANDALONE
    uses_follower: bool = False
    is_full_cache: bool = False
    has_slow_disk: bool = False
    # Valkey is left out, because each turn of its event loop would wait for a slow sync.
    syncs_always: bool = False


CLUSTER_JOBS = "del-20k mset-20k multi-hset-20k smembers slow-script rest-mset"

SETTINGS = {
    "standalone": Setting("A standalone server", "named"),
    "full-cache": Setting(
        "A full cache", "del-20k mset-20k multi-hset-20k pipeline-set pipeline-set-1mb rest-mset", is_full_cache=True
    ),
    "slow-disk": Setting(
        "Syncs of 60 ms, once a second", "mset-200k pipeline-set pipeline-set-1mb string-set rest-import", has_slow_disk=True
    ),
    "slow-disk-always": Setting(
        "Syncs of 60 ms, before each acknowledgement",
        "del-20k mset-200k string-set rest-mset",
        has_slow_disk=True,
        syncs_always=True,
    ),
    "cluster": Setting("The leader of three members; Valkey is standalone", CLUSTER_JOBS, Mode.CLUSTER),
    "follower": Setting("A follower of three members; Valkey is standalone", CLUSTER_JOBS, Mode.CLUSTER, uses_follower=True),
    "partitions": Setting("One of three nodes with six partitions; Valkey is standalone", CLUSTER_JOBS, Mode.PARTITIONS),
}
