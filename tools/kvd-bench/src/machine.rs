//! Records the benchmark environment: processor, kernel, allocator and crate versions.

use std::collections::BTreeMap;
use std::process::Command;
use std::{env, fs};

use procfs::Current;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use crate::allocator;

/// The load average above which a warning is printed.
const LOAD_QUIET_MAX: f32 = 0.5;
/// Crates whose versions appear in the report.
const CRATES: [&str; 9] =
    ["dashmap", "hashbrown", "kvd-engine", "papaya", "parking_lot", "rapidhash", "scc", "seize", "tikv-jemalloc-sys"];

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) cpu: String,
    pub(crate) cores: usize,
    pub(crate) memory_bytes: u64,
    pub(crate) kernel: String,
    /// The kernel's setting for transparent huge pages.
    pub(crate) huge_pages: String,
    /// The one-minute load average before the run.
    pub(crate) load_average_before: f32,
    pub(crate) allocator: String,
    pub(crate) commit: String,
    pub(crate) versions: BTreeMap<String, String>,
}

impl Machine {
    pub(crate) fn current() -> anyhow::Result<Machine> {
        let load_average_before = procfs::LoadAverage::current()?.one;
        if load_average_before > LOAD_QUIET_MAX {
            anstream::eprintln!(
                "warning: the machine is busy (load average {load_average_before}); results will be noisy"
            );
        }

        let cpus = procfs::CpuInfo::current()?;
        Ok(Machine {
            cpu: cpus.model_name(0).unwrap_or("unknown").to_owned(),
            cores: cpus.num_cores(),
            memory_bytes: procfs::Meminfo::current()?.mem_total,
            kernel: line("/proc/sys/kernel/osrelease"),
            huge_pages: line("/sys/kernel/mm/transparent_hugepage/enabled"),
            load_average_before,
            allocator: allocator::NAME.to_owned(),
            commit: commit(),
            versions: versions(),
        })
    }
}

fn line(path: &str) -> String {
    fs::read_to_string(path).map_or_else(|_| "unknown".to_owned(), |text| text.trim().to_owned())
}

/// Returns the current Git commit, or "unknown" outside a repository. Changes to the benchmark results do not mark it as
/// dirty, because one benchmark writes them before the next one starts.
fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };

    let sources = [":/", ":(top,exclude)bench/results", ":(top,exclude)docs/bench"];
    let changes = git(&[&["status", "--porcelain", "--untracked-files=no", "--"], &sources[..]].concat());
    match git(&["rev-parse", "--short", "HEAD"]).zip(changes) {
        Some((commit, changes)) if changes.is_empty() => commit,
        Some((commit, _)) => format!("{commit}-dirty"),
        None => "unknown".to_owned(),
    }
}

/// Returns the command line, without the paths that are specific to this machine.
pub(crate) fn command() -> String {
    without_paths(env::args().skip(1))
}

fn without_paths(mut arguments: impl Iterator<Item = String>) -> String {
    const PATHS: [&str; 3] = ["--peers", "--raw-dir", "--report"];
    let mut words = vec!["kvd-bench".to_owned()];
    while let Some(argument) = arguments.next() {
        if PATHS.contains(&argument.as_str()) {
            arguments.next();
        } else if !argument.split_once('=').is_some_and(|(option, _)| PATHS.contains(&option)) {
            words.push(argument);
        }
    }
    words.join(" ")
}

/// Returns the crate versions from Cargo.lock at build time. Multiple versions of a crate are joined with commas.
fn versions() -> BTreeMap<String, String> {
    let lock: Table = include_str!("../../../Cargo.lock").parse().expect("Cargo.lock is valid TOML");
    let mut versions: BTreeMap<String, String> = BTreeMap::new();

    for package in lock.get("package").and_then(Value::as_array).into_iter().flatten() {
        let [name, version] = ["name", "version"].map(|field| package.get(field).and_then(Value::as_str).unwrap_or(""));
        if CRATES.contains(&name) {
            let joined = versions.entry(name.to_owned()).or_default();
            *joined = if joined.is_empty() { version.to_owned() } else { format!("{joined}, {version}") };
        }
    }
    versions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_command_has_no_paths() {
        let arguments = ["eviction", "--peers", "/opt", "--requests", "3k", "--raw-dir=/mnt", "--keys=1k"];
        let command = without_paths(arguments.into_iter().map(str::to_owned));
        assert_eq!(command, "kvd-bench eviction --requests 3k --keys=1k");
    }

    #[test]
    fn all_reported_crates_have_a_version() {
        assert_eq!(versions().len(), CRATES.len(), "{:?}", versions());
    }
}
