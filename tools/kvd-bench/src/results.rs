//! The raw results, which are saved as JSON and read back to generate the report.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::Context;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::args::Paths;
use crate::keys::{self, Dist};
use crate::machine::Machine;
use crate::measure::Work;
use crate::rounds::median;
use crate::sides::SideName;

/// The timings of one map on one workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Cell {
    #[serde(flatten)]
    pub(crate) workload: Workload,
    pub(crate) side: SideName,
    /// Nanoseconds per operation on one thread, for each round.
    pub(crate) ns: Vec<f64>,
}

impl Cell {
    pub(crate) fn median_ns(&self) -> f64 {
        median(self.ns.iter().copied())
    }
}

/// The parameters of an engine workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) work: Work,
    pub(crate) keys: usize,
    pub(crate) dist: Dist,
    pub(crate) threads: usize,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let work = match self.work {
            Work::Get => "gets",
            Work::ChainedGet => "chained gets",
            Work::BatchedGet => "gets in batches of 16",
            Work::Mixed => "50% sets",
            Work::Pipelined => "50% sets in pipelines of 16",
        };
        let unit = if self.threads == 1 { "thread" } else { "threads" };
        write!(f, "{work}, {} keys, {}, {} {unit}", keys::count(self.keys), self.dist, self.threads)
    }
}

/// The output of `kvd-bench engine`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EngineResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    pub(crate) rounds: usize,
    pub(crate) seconds_per_cell: f64,
    pub(crate) value_bytes: usize,
    pub(crate) cells: Vec<Cell>,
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
        self.raw_dir.join("eviction.json")
    }

    pub(crate) fn engine(&self) -> PathBuf {
        self.raw_dir.join("engine.json")
    }
}

pub(crate) fn save(path: &Path, results: &impl Serialize) -> anyhow::Result<()> {
    let json = serde_json::to_string(results)? + "\n";
    // Put each result on its own line to keep diffs readable. The pattern cannot occur in a string, where the quote
    // would be escaped.
    write(path, &json.replace("},{\"", "},\n{\""))
}

/// Writes a file, and creates its directory if necessary.
pub(crate) fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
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
