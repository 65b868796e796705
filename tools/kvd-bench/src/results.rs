//! What was measured, as it stands in the raw data: read again when the report is written. Knows nothing of how figures are
//! shown, nor what is asked of them.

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

/// One kind of work on one side, in every round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Cell {
    #[serde(flatten)]
    pub(crate) place: Place,
    pub(crate) side: SideName,
    /// Which sides were in memory together: those of one number had their turns beside each other.
    pub(crate) company: usize,
    /// What a thread took for each operation, in the order of the rounds.
    pub(crate) ns: Vec<f64>,
}

/// What cells have in common that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) work: Work,
    pub(crate) keys: usize,
    pub(crate) dist: Dist,
    pub(crate) threads: usize,
}

/// One growth of one side.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Growth {
    pub(crate) side: SideName,
    pub(crate) keys: usize,
    pub(crate) seconds: f64,
    pub(crate) put: Latency,
    pub(crate) get: Latency,
}

/// Nanoseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Latency {
    pub(crate) count: u64,
    pub(crate) p50: u64,
    pub(crate) p99: u64,
    pub(crate) p9999: u64,
    pub(crate) max: u64,
}

/// One side under one allocator, in a process of its own.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemoryResult {
    pub(crate) side: SideName,
    pub(crate) allocator: String,
    /// What the environment asked of the allocator; empty for nothing.
    pub(crate) variant: String,
    pub(crate) keys: usize,
    /// After each key was given a value.
    pub(crate) loaded: Footprint,
    /// After all were given values of other sizes, half of the keys were removed, and put back.
    pub(crate) churned: Footprint,
    /// What a get took, and a set of a present key, on one thread, by uniformly drawn keys.
    pub(crate) get_ns: Vec<f64>,
    pub(crate) set_ns: Vec<f64>,
    /// How much of the memory was in huge pages at the end.
    pub(crate) huge_page_bytes: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Footprint {
    /// Above what the process had before it made the map.
    pub(crate) resident_bytes: u64,
    /// All bytes of keys and values.
    pub(crate) payload_bytes: u64,
}

impl Footprint {
    pub(crate) fn overhead_per_key(&self, keys: usize) -> f64 {
        (self.resident_bytes as f64 - self.payload_bytes as f64) / keys as f64
    }
}

/// What `kvd-bench engine` writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EngineResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    pub(crate) rounds: u32,
    pub(crate) seconds_per_cell: f64,
    pub(crate) value_bytes: usize,
    /// What was asked for and could not be measured, and why.
    pub(crate) left_out: Vec<String>,
    pub(crate) cells: Vec<Cell>,
    pub(crate) growth: Vec<Growth>,
    /// The longest gaps that a thread sees which does nothing but read the clock, on every core at once.
    pub(crate) noise: Vec<Latency>,
    pub(crate) memory: Vec<MemoryResult>,
}

/// What `kvd-bench allocators` writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AllocatorResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    pub(crate) value_bytes: usize,
    /// One for each side, allocator, variant and round.
    pub(crate) memory: Vec<MemoryResult>,
}

/// What `kvd-bench durable` writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DurableResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    /// Each side's version.
    pub(crate) servers: BTreeMap<String, String>,
    pub(crate) keys: usize,
    pub(crate) seconds: f64,
    pub(crate) rounds: u32,
    pub(crate) key_rounds: u32,
    /// The pace of the gets around a snapshot.
    pub(crate) gets_per_second: u32,
    /// Small writes and their fdatasync by nobody's server, in the order of the rounds.
    pub(crate) disk_syncs_per_second: Vec<f64>,
    pub(crate) writes: Vec<Writes>,
    pub(crate) many_keys: Vec<ManyKeys>,
}

/// A turn of one side at sets.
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
    /// What the host of a virtual machine kept of all cores, while they had work; none if it does not say.
    pub(crate) steal_ms_per_second: Option<f64>,
}

/// A turn of one side with many keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ManyKeys {
    pub(crate) round: u32,
    pub(crate) side: String,
    pub(crate) fill_seconds: f64,
    pub(crate) snapshots: Vec<Snapshot>,
    /// From the start of the process until it answers, with a journal alone.
    pub(crate) journal_start_seconds: f64,
    pub(crate) snapshot_start_seconds: f64,
    pub(crate) journal_bytes: u64,
    /// Of the first.
    pub(crate) snapshot_bytes: u64,
    /// Journal and snapshots, once the last one is made.
    pub(crate) total_bytes: u64,
}

/// A snapshot, and gets meanwhile and just before.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) seconds: f64,
    pub(crate) gets_during: Gets,
    pub(crate) gets_before: Gets,
}

/// Gets at a steady pace, their time from when they were due.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Gets {
    pub(crate) count: u64,
    pub(crate) p50_us: f64,
    pub(crate) p99_9_us: f64,
    pub(crate) longest_us: f64,
}

/// What `kvd-bench load` prints.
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
    /// Of the client itself, user and system: a client that costs as much as the server measures itself.
    pub(crate) client_cpu_us_per_request: f64,
    pub(crate) server: Option<Used>,
}

/// What a server's process used for it, all threads, user and system.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Used {
    pub(crate) cpu_us_per_request: f64,
    /// Of one core; far below 1 the client was the slower side.
    pub(crate) cpu_share: f64,
    pub(crate) resident_bytes: u64,
}

/// What `kvd-bench compare` writes: each part as it was measured last.
pub(crate) type CompareResults = BTreeMap<Part, Compared>;

/// One part of the comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Compared {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    /// Each server's version.
    pub(crate) servers: BTreeMap<String, String>,
    pub(crate) rounds: u32,
    /// Of a turn.
    pub(crate) seconds: f64,
    pub(crate) keys: usize,
    pub(crate) figures: Vec<Figure>,
}

/// One figure of one side at one kind of work.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Figure {
    /// Such as "GET, 64 B, 50 connections, 16 deep".
    pub(crate) what: String,
    /// With its unit, such as "p50, us".
    pub(crate) figure: String,
    pub(crate) side: String,
    /// In the order of the rounds.
    pub(crate) values: Vec<f64>,
}

/// Connections, where a comparison has several numbers of them.
pub(crate) const CONNECTIONS: [usize; 3] = [1, 50, 500];
/// Requests in one write, where a comparison has several numbers of them.
pub(crate) const DEPTHS: [usize; 3] = [1, 16, 64];
/// Thousands of requests a second, where a comparison has several paces.
pub(crate) const PACES: [u32; 7] = [5, 10, 20, 40, 60, 80, 100];

/// Numbers of keys at which it is measured what a get costs.
pub(crate) const KEYS: [u32; 4] = [1_000, 100_000, 1_000_000, 10_000_000];
/// Numbers of keys between which a store grows.
pub(crate) const GROWTH: [u32; 7] = [1_000, 4_000, 16_000, 64_000, 250_000, 1_000_000, 4_000_000];

/// How the memory of keys that were set in batches is called.
pub(crate) const BATCHED_KEYS: &str = "above key and value, set in batches";

/// How a load is called in [`Figure::what`].
pub(crate) fn load_name(request: &str, value_bytes: usize, connections: usize, depth: usize) -> String {
    let value = match value_bytes {
        bytes if bytes >= 1 << 20 => format!("{} MiB", bytes >> 20),
        bytes if bytes >= 1 << 10 => format!("{} KiB", bytes >> 10),
        bytes => format!("{bytes} B"),
    };
    let plural = if connections == 1 { "" } else { "s" };
    format!("{request}, {value}, {connections} connection{plural}, {depth} deep")
}

/// How gets at one of [`PACES`] are called.
pub(crate) fn pace_name(thousands: u32) -> String {
    format!("GET, {thousands},000 requests/s")
}

/// How a store with one of [`KEYS`] is called.
pub(crate) fn store_name(keys: u32) -> String {
    format!("a store of {} keys", count(keys as usize))
}

/// How gets of one of [`KEYS`] are called.
pub(crate) fn keys_name(keys: u32, depth: usize) -> String {
    format!("GET, {} keys, {depth} deep", count(keys as usize))
}

/// How the growth to one of [`GROWTH`] is called.
pub(crate) fn growth_name(keys: u32) -> String {
    format!("GET while the store grows to {} keys", count(keys as usize))
}

/// What `kvd-bench eviction` writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EvictionResults {
    pub(crate) machine: Machine,
    pub(crate) command: String,
    /// Each server's version.
    pub(crate) servers: BTreeMap<String, String>,
    /// Of each cache.
    pub(crate) memory_bytes: u64,
    pub(crate) keys: usize,
    pub(crate) requests: usize,
    pub(crate) value_bytes: usize,
    pub(crate) ratios: Vec<HitRatio>,
}

/// One cache under one kind of traffic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HitRatio {
    pub(crate) trace: String,
    pub(crate) cache: String,
    /// That it held at the end.
    pub(crate) keys: u64,
    /// Of the requests after the warm-up.
    pub(crate) hit_ratio: f64,
}

/// What `kvd-bench aims` writes: by the name of the processor.
pub(crate) type AimResults = BTreeMap<String, Column>;

/// What one processor has measured last.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Column {
    pub(crate) commit: String,
    pub(crate) ratios: Vec<Ratio>,
}

/// One row of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Ratio {
    pub(crate) row: String,
    /// The median of the rounds' own ratios; of `ours` alone where there is no other side.
    pub(crate) ratio: f64,
    /// In the order of the rounds.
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

    /// What belongs to the report and is no text.
    pub(crate) fn plot(&self, name: &str) -> PathBuf {
        self.raw(name)
    }

    fn raw(&self, name: &str) -> PathBuf {
        self.raw_dir.as_deref().unwrap_or(Path::new("docs/bench")).join(name)
    }
}

/// # Errors
/// The file can't be written.
pub(crate) fn save(path: &Path, results: &impl Serialize) -> anyhow::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let json = serde_json::to_string(results)? + "\n";
    // A line for each result: small, and two runs can be told apart. Inside a string the quote would be escaped.
    let json = json.replace("},{\"", "},\n{\"");
    fs::write(path, json).with_context(|| format!("cannot write {}", path.display()))
}

/// What a file holds; nothing, if there is none.
///
/// # Errors
/// The file can't be read, or holds something else.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    if !path.exists() {
        return Ok(None);
    }
    let json = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let results = serde_json::from_str(&json);
    Ok(Some(results.with_context(|| format!("{} is of another version: measure again", path.display()))?))
}
