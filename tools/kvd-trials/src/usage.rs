//! Reads the servers' CPU, memory and disk usage from the kernel.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::Context as _;
use kvd_testkit::Machine;

use crate::group::Group;
use crate::time::pass;

/// The CPU usage during an interval.
pub(crate) struct CpuUsage {
    pub(crate) time: Range<Instant>,
    /// The usage of each node, in percent of a core.
    pub(crate) percents: Vec<f64>,
    /// The usage of the load generator, in percent of a core.
    pub(crate) generator_percent: f64,
}

impl CpuUsage {
    pub(crate) fn during(group: &Group, duration: Duration) -> anyhow::Result<CpuUsage> {
        let mut processes = group.lab.machines.iter().map(process).collect::<anyhow::Result<Vec<_>>>()?;
        processes.push("/proc/self".into());
        let read = || processes.iter().map(|process| run_ns(process)).collect::<anyhow::Result<Vec<_>>>();

        let start = Instant::now();
        let before = read()?;
        pass(duration);
        let time = start..Instant::now();
        let after = read()?;

        let percents = before.iter().zip(after).map(|(before, after)| {
            let ns: u64 = after.iter().map(|(thread, ns)| ns.saturating_sub(*before.get(thread).unwrap_or(&0))).sum();
            100.0 * ns as f64 / (time.end - time.start).as_nanos() as f64
        });
        let mut percents: Vec<f64> = percents.collect();
        let generator_percent = percents.pop().expect("this program is the last");
        Ok(CpuUsage { time, percents, generator_percent })
    }

    /// Returns the total usage of all nodes, in percent of a core.
    pub(crate) fn percent(&self) -> f64 {
        self.percents.iter().sum()
    }

    pub(crate) fn percent_of_a_node(&self) -> f64 {
        self.percent() / self.percents.len() as f64
    }
}

/// Returns the `/proc` directory of a machine's server.
fn process(machine: &Machine) -> anyhow::Result<PathBuf> {
    let pid = fs::read_to_string(machine.path("/var/lib/kvd/kvd.pid")).context("a server has no pid file")?;
    Ok(machine.processes().join(pid.lines().next().context("a pid file is empty")?))
}

/// Returns each thread's CPU time in nanoseconds. The per-process total has a resolution of 10 ms, which is too coarse
/// for an idle server.
fn run_ns(process: &Path) -> anyhow::Result<BTreeMap<PathBuf, u64>> {
    let mut threads = BTreeMap::new();
    for thread in fs::read_dir(process.join("task")).context("a server has exited")? {
        let thread = thread?.path();
        let text = match fs::read_to_string(thread.join("schedstat")) {
            // The thread has just exited.
            Err(error) if error.kind() == io::ErrorKind::NotFound || !thread.exists() => continue,
            text => text?,
        };
        threads.insert(thread, first_number(&text)?);
    }
    anyhow::ensure!(!threads.is_empty(), "this kernel does not report per-thread CPU time");
    Ok(threads)
}

fn first_number(text: &str) -> anyhow::Result<u64> {
    text.split_whitespace().next().and_then(|word| word.parse().ok()).with_context(|| format!("{text:?} has no number"))
}

/// Returns the total CPU ticks and the steal ticks from `/proc/stat`.
pub(crate) fn ticks() -> anyhow::Result<[u64; 2]> {
    let stat = fs::read_to_string("/proc/stat")?;
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).take(8).map(first_number).collect::<anyhow::Result<_>>()?;
    Ok([ticks.iter().sum(), ticks[7]])
}

/// Returns the percentage of CPU time that the hypervisor stole between two readings of [`ticks`].
pub(crate) fn stolen_percent(before: [u64; 2], after: [u64; 2]) -> f64 {
    100.0 * (after[1] - before[1]) as f64 / (after[0] - before[0]) as f64
}

pub(crate) fn resident_bytes(machine: &Machine) -> anyhow::Result<u64> {
    let status = fs::read_to_string(process(machine)?.join("status"))?;
    Ok(1_024 * first_number(status.split_once("VmRSS:").context("the process status has no VmRSS")?.1)?)
}

/// Returns the disk usage of the data directory, including preallocated blocks.
pub(crate) fn disk_bytes(machine: &Machine) -> anyhow::Result<u64> {
    first_number(&machine.run("du --summarize --block-size=1 /var/lib/kvd"))
}
