//! The file that adds up all runs: each part of a long trial has its line, with the commit and the seeds.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

/// All that was tried.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Summary {
    /// Of runs without partitions.
    #[serde(flatten)]
    sums: Sums,
    #[serde(default)]
    with_partitions: Sums,
    parts: Vec<Part>,
}

/// Of kvd without a planted mistake.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Sums {
    runs: u64,
    acknowledged: u64,
    lost: u64,
}

impl Sums {
    fn of(parts: &[Part], has_partitions: bool) -> Sums {
        let own = parts.iter().filter(|part| part.system == "kvd" && part.planted.is_none());
        let own = own.filter(|part| part.partitions.is_some() == has_partitions);
        Sums {
            runs: own.clone().map(|part| part.runs).sum(),
            acknowledged: own.clone().map(|part| part.acknowledged).sum(),
            lost: own.filter(|part| part.flaw.is_some()).count() as u64,
        }
    }
}

/// Runs one after the other.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) system: String,
    /// The mistake in it.
    pub(crate) planted: Option<String>,
    pub(crate) members: u8,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partitions: Option<u16>,
    pub(crate) commit: String,
    /// The first one; each run has the next.
    pub(crate) seed: u64,
    pub(crate) runs: u64,
    pub(crate) seconds: u64,
    /// Writes that were answered with success, and those of which nobody knows.
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    /// Across partitions: transfers that were acknowledged, and reads of all accounts whose sum was checked.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) transfers: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) checked_sums: u64,
    /// How often there was each fault.
    pub(crate) faults: BTreeMap<String, u64>,
    /// What was found wrong, at the end.
    pub(crate) flaw: Option<String>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The commit that is tried, with a mark if there is more.
pub(crate) fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let is_changed = git(&["status", "--porcelain", "--", "crates"]).is_some_and(|changes| !changes.is_empty());
    git(&["rev-parse", "--short", "HEAD"]).unwrap_or_default() + if is_changed { " and changes" } else { "" }
}

/// Adds a part, and the sums.
///
/// # Errors
/// The file can't be read or written.
pub(crate) fn add(file: &Path, part: Part) -> anyhow::Result<()> {
    let mut summary: Summary = match fs::read(file) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| format!("{} is no summary", file.display()))?,
        Err(_) => Summary::default(),
    };
    summary.parts.push(part);
    (summary.sums, summary.with_partitions) = (Sums::of(&summary.parts, false), Sums::of(&summary.parts, true));
    let text = serde_json::to_string_pretty(&summary).context("numbers and texts")? + "\n";
    fs::write(file, text).with_context(|| format!("can't write {}", file.display()))
}
