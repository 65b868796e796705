//! The summary file, which has a record of each run and the totals. Concurrent processes can append to it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Summary {
    /// The totals of the runs without partitions.
    #[serde(flatten)]
    sums: Sums,
    #[serde(default)]
    with_partitions: Sums,
    runs: Vec<Run>,
}

/// The totals of the kvd runs without an injected bug.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Sums {
    rounds: u64,
    acknowledged: u64,
    failed_runs: u64,
}

impl Sums {
    fn of(runs: &[Run], has_partitions: bool) -> Sums {
        let selected = runs.iter().filter(|run| run.system == "kvd" && run.planted.is_none());
        let selected = selected.filter(|run| run.partitions.is_some() == has_partitions);
        Sums {
            rounds: selected.clone().map(|run| run.rounds).sum(),
            acknowledged: selected.clone().map(|run| run.acknowledged).sum(),
            failed_runs: selected.filter(|run| run.flaw.is_some()).count() as u64,
        }
    }
}

/// The record of one run: a cluster and the faults injected into it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) system: String,
    /// The name of the injected bug.
    pub(crate) planted: Option<String>,
    pub(crate) members: u8,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partitions: Option<u16>,
    /// The read mode, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reads: Option<String>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) store_mb: u64,
    /// The measured round-trip time and bandwidth between members. Each is 0 unless the run configured a delay or a
    /// bandwidth limit.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) rtt_ms: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) link_mbit: u64,
    pub(crate) commit: String,
    /// The random seed that determines the order of the faults.
    pub(crate) seed: u64,
    pub(crate) rounds: u64,
    pub(crate) seconds: u64,
    /// The number of acknowledged writes.
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    /// The number of acknowledged cross-partition transfers.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) transfers: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) checked_sums: u64,
    /// The number of batches that the members proposed, and the share of them that overlapped an earlier batch in flight.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) batches: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) overlapping_percent: Option<u64>,
    /// The number of reads at the level `lease`, and the share of them that a lease covered.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) lease_reads: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) covered_percent: Option<u64>,
    /// The number of injections of each fault.
    pub(crate) faults: BTreeMap<String, u64>,
    /// The violation that stopped the run, if any.
    pub(crate) flaw: Option<String>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// Returns the current git commit, with a suffix if `crates` has uncommitted changes.
pub(crate) fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let is_changed = git(&["status", "--porcelain", "--", "crates"]).is_some_and(|changes| !changes.is_empty());
    git(&["rev-parse", "--short", "HEAD"]).unwrap_or_default() + if is_changed { " and changes" } else { "" }
}

/// Appends a run and updates the totals.
pub(crate) fn add(path: &Path, run: Run) -> anyhow::Result<()> {
    let append = || -> anyhow::Result<()> {
        let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        file.lock()?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let mut summary: Summary = if text.is_empty() { Summary::default() } else { serde_json::from_str(&text)? };

        summary.runs.push(run);
        summary.sums = Sums::of(&summary.runs, false);
        summary.with_partitions = Sums::of(&summary.runs, true);

        let text = serde_json::to_string_pretty(&summary)? + "\n";
        file.rewind()?;
        file.write_all(text.as_bytes())?;
        Ok(file.set_len(text.len() as u64)?)
    };
    append().with_context(|| format!("cannot append to the summary {}", path.display()))
}
