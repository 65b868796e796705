//! The raw results, which are saved as JSON and read back to generate the report.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::args::{Part, Paths};
use crate::keys::{Dist, count};
use crate::machine::Machine;
use crate::measure::Work;
use crate::sides::SideName;

/// The timings of one map on one workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Cell {
    #[serde(flatten)]
    pub(crate) place: Workload,
    pub(crate) side: SideName,
    /// Group number. Maps in the same group were in memory together and were measured in the same rounds.
    pub(crate) company: usize,
    /// Nanoseconds per operation on one thread, for each round.
    pub(crate) ns: Vec<f64>,
}

/// The parameters of an engine workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) work: Work,
    pub(crate) keys: usize,
    pub(crate) dist: Dist,
    pub(crate) threads: usize,
}

/// Latencies measured while one map grew from empty.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Growth {
    pub(crate) side: SideName,
    pub(crate) keys: usize,
    pub(crate) seconds: f64,
    pub(crate) put: Latency,
    pub(crate) get: Latency,
}

/// Latency percentiles in nanoseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Latency {
    pub(crate) count: u64,
    pub(crate) p50: u64,
    pub(crate) p99: u64,
    pub(crate) p9999: u64,
    pub(crate) max: u64,
}

/// Memory use and speed of one map with one allocator, measured in a separate process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemoryResult {
    pub(crate) side: SideName,
    pub(crate) allocator: String,
    /// Label of the allocator settings, or empty for the defaults.
    pub(crate) variant: String,
    pub(crate) keys: usize,
    /// Memory use after the initial load.
    pub(crate) loaded: Footprint,
    /// Memory use after resizing every value, then removing and reinserting half of the keys.
    pub(crate) churned: Footprint,
    /// Nanoseconds per get of a uniformly chosen key on one thread, for each round.
    pub(crate) get_ns: Vec<f64>,
    pub(crate) set_ns: Vec<f64>,
    /// Memory backed by huge pages at the end of the run.
    pub(crate) huge_page_bytes: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Footprint {
    /// Growth in resident memory since before the map was created.
    pub(crate) resident_bytes: u64,
    /// Total size of the keys and values.
    pub(crate) payload_bytes: u64,
}

impl Footprint {
    pub(crate) fn overhead_per_key(&self, keys: usize) -> f64 {
        (self.resident_bytes as f64 - self.payload_bytes as f64) / keys as f64
    }
}

/// The output of `kvd-bench engine`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EngineResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    pub(crate) rounds: u32,
    pub(crate) seconds_per_cell: f64,
    pub(crate) value_bytes: usize,
    /// Descriptions of the skipped measurements, with reasons.
    pub(crate) left_out: Vec<String>,
    pub(crate) cells: Vec<Cell>,
    pub(crate) growth: Vec<Growth>,
    /// Scheduling pauses of the host itself, measured by one thread per core that only reads the clock.
    pub(crate) noise: Vec<Latency>,
    pub(crate) memory: Vec<MemoryResult>,
}

/// The output of `kvd-bench allocators`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AllocatorResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    pub(crate) value_bytes: usize,
    /// One result per map, allocator, variant and round.
    pub(crate) memory: Vec<MemoryResult>,
}

/// The output of `kvd-bench durable`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DurableResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    /// Version strings by server name.
    pub(crate) servers: BTreeMap<String, String>,
    pub(crate) keys: usize,
    pub(crate) seconds: f64,
    pub(crate) rounds: u32,
    pub(crate) key_rounds: u32,
    /// The GET rate before and during a snapshot.
    pub(crate) gets_per_second: u32,
    /// The disk's rate of small writes with fdatasync, measured without a server in each round.
    pub(crate) disk_syncs_per_second: Vec<f64>,
    pub(crate) writes: Vec<Writes>,
    pub(crate) many_keys: Vec<ManyKeys>,
}

/// One server's results in one round of the write benchmark.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Writes {
    pub(crate) round: u32,
    pub(crate) side: String,
    pub(crate) fsync: String,
    pub(crate) clients: usize,
    pub(crate) writes_per_second: f64,
    pub(crate) server_cpu_us_per_write: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_9_us: f64,
    /// CPU time stolen by the hypervisor across all cores, if the kernel reports it.
    pub(crate) steal_ms_per_second: Option<f64>,
}

/// One server's results in one round of the snapshot and restart benchmark.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ManyKeys {
    pub(crate) round: u32,
    pub(crate) side: String,
    pub(crate) fill_seconds: f64,
    pub(crate) snapshots: Vec<Snapshot>,
    /// Time from process start to the first response when recovering from the journal alone.
    pub(crate) journal_start_seconds: f64,
    pub(crate) snapshot_start_seconds: f64,
    pub(crate) journal_bytes: u64,
    /// Size of the first snapshot.
    pub(crate) snapshot_bytes: u64,
    /// Total size of the journal and snapshots after the last snapshot.
    pub(crate) total_bytes: u64,
}

/// The duration of a snapshot, and GET latency before and during it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) seconds: f64,
    pub(crate) gets_during: Gets,
    pub(crate) gets_before: Gets,
}

/// GET latency at a fixed request rate, measured from the scheduled send time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Gets {
    pub(crate) count: u64,
    pub(crate) p50_us: f64,
    pub(crate) p99_9_us: f64,
    pub(crate) longest_us: f64,
}

/// The output of `kvd-bench load`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Turn {
    pub(crate) seconds: f64,
    pub(crate) requests: u64,
    pub(crate) requests_per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p90_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p99_9_us: f64,
    pub(crate) p99_99_us: f64,
    pub(crate) longest_us: f64,
    /// The load generator's user and system time. If it is close to the server's, the client may be the bottleneck.
    pub(crate) client_cpu_us_per_request: f64,
    pub(crate) server: Option<ServerUsage>,
}

/// The server's resource usage. CPU time includes user and system time on all threads.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ServerUsage {
    pub(crate) cpu_us_per_request: f64,
    /// CPU use as a fraction of one core. A value far below 1 means that the client was the bottleneck.
    pub(crate) cpu_share: f64,
    pub(crate) resident_bytes: u64,
}

/// The output of `kvd-bench compare`: the latest results of each benchmark.
pub(crate) type CompareResults = BTreeMap<Part, Compared>;

/// The results of one benchmark in the server comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Compared {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    /// Version strings by server name.
    pub(crate) servers: BTreeMap<String, String>,
    pub(crate) rounds: u32,
    /// Duration of each measurement.
    pub(crate) seconds: f64,
    pub(crate) keys: usize,
    pub(crate) figures: Vec<Metric>,
}

/// The values of one metric for one server and workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Metric {
    /// The workload name, such as "GET, 64 B, 50 connections, 16 deep".
    pub(crate) what: String,
    /// The metric name and unit, such as "p50, us".
    pub(crate) figure: String,
    pub(crate) side: String,
    /// One value per round.
    pub(crate) values: Vec<f64>,
}

/// Connection counts to test.
pub(crate) const CONNECTIONS: [usize; 3] = [1, 50, 500];
/// Pipeline depths to test.
pub(crate) const DEPTHS: [usize; 3] = [1, 16, 64];
/// Request rates to test, in thousands per second.
pub(crate) const PACES: [u32; 7] = [5, 10, 20, 40, 60, 80, 100];

/// Key counts at which the cost of a GET is measured.
pub(crate) const KEYS: [u32; 4] = [1_000, 100_000, 1_000_000, 10_000_000];
/// Key counts that delimit the steps of the growth benchmark.
pub(crate) const GROWTH: [u32; 7] = [1_000, 4_000, 16_000, 64_000, 250_000, 1_000_000, 4_000_000];

/// The workload name for the memory overhead of keys set in batches.
pub(crate) const BATCHED_KEYS: &str = "above key and value, set in batches";

/// Returns the workload name used in [`Metric::what`].
pub(crate) fn load_name(request: &str, value_bytes: usize, connections: usize, depth: usize) -> String {
    let value = match value_bytes {
        bytes if bytes >= 1 << 20 => format!("{} MiB", bytes >> 20),
        bytes if bytes >= 1 << 10 => format!("{} KiB", bytes >> 10),
        bytes => format!("{bytes} B"),
    };
    let plural = if connections == 1 { "" } else { "s" };
    format!("{request}, {value}, {connections} connection{plural}, {depth} deep")
}

/// Returns the workload name for GETs at a fixed rate.
pub(crate) fn pace_name(thousands: u32) -> String {
    format!("GET, {thousands},000 requests/s")
}

/// Returns the workload name for the memory use of a store with `keys` keys.
pub(crate) fn store_name(keys: u32) -> String {
    format!("a store of {} keys", count(keys as usize))
}

/// Returns the workload name for GETs on a store with `keys` keys.
pub(crate) fn keys_name(keys: u32, depth: usize) -> String {
    format!("GET, {} keys, {depth} deep", count(keys as usize))
}

/// Returns the workload name for the growth step that ends at `keys` keys.
pub(crate) fn growth_name(keys: u32) -> String {
    format!("GET while the store grows to {} keys", count(keys as usize))
}

/// The output of `kvd-bench eviction`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EvictionResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    /// Version strings by server name.
    pub(crate) servers: BTreeMap<String, String>,
    /// The memory limit of each cache.
    pub(crate) memory_bytes: u64,
    pub(crate) keys: usize,
    pub(crate) requests: usize,
    pub(crate) value_bytes: usize,
    pub(crate) ratios: Vec<HitRatio>,
}

/// The result of one cache on one trace.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HitRatio {
    pub(crate) trace: String,
    pub(crate) cache: String,
    /// Number of keys in the cache at the end of the trace.
    pub(crate) keys: u64,
    /// The hit ratio, excluding the warm-up.
    pub(crate) hit_ratio: f64,
}

/// The output of `kvd-bench aims`, keyed by processor name.
pub(crate) type AimResults = BTreeMap<String, Column>;

/// The latest results for one processor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Column {
    pub(crate) commit: String,
    pub(crate) ratios: Vec<Ratio>,
}

/// The result for one performance target.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Ratio {
    pub(crate) row: String,
    /// The median per-round ratio, or the median of `ours` if there is no baseline.
    pub(crate) ratio: f64,
    /// kvd's value in each round.
    pub(crate) ours: Vec<f64>,
    pub(crate) theirs: Vec<f64>,
}

impl Paths {
    pub(crate) fn aims(&self) -> PathBuf {
        self.raw("aims.json")
    }

    pub(crate) fn eviction(&self) -> PathBuf {
        self.raw("eviction.json")
    }

    pub(crate) fn compare(&self) -> PathBuf {
        self.raw("compare.json")
    }

    pub(crate) fn durable(&self) -> PathBuf {
        self.raw("durable.json")
    }

    pub(crate) fn engine(&self) -> PathBuf {
        self.raw("engine.json")
    }

    pub(crate) fn allocators(&self) -> PathBuf {
        self.raw("allocators.json")
    }

    pub(crate) fn report(&self) -> &Path {
        self.report.as_deref().unwrap_or(Path::new("docs/bench/tables.md"))
    }

    pub(crate) fn plot(&self, name: &str) -> PathBuf {
        self.raw(name)
    }

    fn raw(&self, name: &str) -> PathBuf {
        self.raw_dir.as_deref().unwrap_or(Path::new("docs/bench")).join(name)
    }
}

pub(crate) fn save(path: &Path, results: &impl Serialize) -> anyhow::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let json = serde_json::to_string(results)? + "\n";
    // Put each result on its own line to keep diffs readable. The pattern cannot occur in a string, where the quote
    // would be escaped.
    let json = json.replace("},{\"", "},\n{\"");
    fs::write(path, json).with_context(|| format!("cannot write {}", path.display()))
}

/// Reads results from a JSON file, or returns `None` if the file does not exist.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    if !path.exists() {
        return Ok(None);
    }
    let json = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let results = serde_json::from_str(&json);
    Ok(Some(results.with_context(|| {
        format!(
            "cannot parse {}, which may be from another version: run the benchmark \
         again",
            path.display()
        )
    })?))
}
