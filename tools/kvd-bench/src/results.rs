//! The raw results, which are saved as JSON and read back to generate the report.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::args::Paths;
use crate::keys::Dist;
use crate::machine::Machine;
use crate::measure::Work;
use crate::sides::SideName;

/// The timings of one map on one workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Cell {
    #[serde(flatten)]
    pub(crate) workload: Workload,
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

/// Memory use and speed of one map, measured in a separate process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemoryResult {
    pub(crate) side: SideName,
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

impl Paths {
    pub(crate) fn eviction(&self) -> PathBuf {
        self.raw("eviction.json")
    }

    pub(crate) fn engine(&self) -> PathBuf {
        self.raw("engine.json")
    }

    pub(crate) fn report(&self) -> &Path {
        self.report.as_deref().unwrap_or(Path::new("docs/bench/tables.md"))
    }

    pub(crate) fn raw_dir(&self) -> &Path {
        self.raw_dir.as_deref().unwrap_or(Path::new("docs/bench"))
    }

    fn raw(&self, name: &str) -> PathBuf {
        self.raw_dir().join(name)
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
    let context =
        || format!("cannot parse {}, which may be from another version: run the benchmark again", path.display());
    results.with_context(context).map(Some)
}
