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
    /// The voluntary context switches of all nodes. Each is a thread that has blocked, and must be woken.
    pub(crate) wake_ups: u64,
}

/// The usage of one thread since its start.
#[derive(Clone, Copy, Default)]
struct ThreadUsage {
    run_ns: u64,
    wake_ups: u64,
}

impl CpuUsage {
    pub(crate) fn during(group: &Group, duration: Duration) -> anyhow::Result<CpuUsage> {
        let processes = group.lab.machines.iter().map(process).collect::<anyhow::Result<_>>()?;
        CpuUsage::of_processes(processes, duration)
    }

    /// Measures the nodes that have these `/proc` directories.
    pub(crate) fn of_processes(mut processes: Vec<PathBuf>, duration: Duration) -> anyhow::Result<CpuUsage> {
        processes.push("/proc/self".into());
        let read = || processes.iter().map(|process| threads(process)).collect::<anyhow::Result<Vec<_>>>();

        let start = Instant::now();
        let before = read()?;
        pass(duration);
        let time = start..Instant::now();
        let after = read()?;

        let mut totals = Vec::from_iter(before.iter().zip(&after).map(|(before, after)| increase(before, after)));
        let generator = totals.pop().expect("this program is the last");
        let percent = |total: &ThreadUsage| 100.0 * total.run_ns as f64 / (time.end - time.start).as_nanos() as f64;
        Ok(CpuUsage {
            percents: totals.iter().map(percent).collect(),
            generator_percent: percent(&generator),
            wake_ups: totals.iter().map(|total| total.wake_ups).sum(),
            time,
        })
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

/// Returns each thread's usage. The CPU time of a whole process has a resolution of 10 ms, which is too coarse for an idle
/// server.
fn threads(process: &Path) -> anyhow::Result<BTreeMap<PathBuf, ThreadUsage>> {
    let mut threads = BTreeMap::new();
    for thread in fs::read_dir(process.join("task")).context("a server has exited")? {
        let thread = thread?.path();
        let read = |file: &str| fs::read_to_string(thread.join(file));
        let (schedstat, status) = match read("schedstat").and_then(|schedstat| Ok((schedstat, read("status")?))) {
            // The thread has just exited.
            Err(error) if error.kind() == io::ErrorKind::NotFound || !thread.exists() => continue,
            texts => texts?,
        };

        let switches = status.split_once("\nvoluntary_ctxt_switches:").context("a thread's status has no switches")?.1;
        threads.insert(thread, ThreadUsage { run_ns: first_number(&schedstat)?, wake_ups: first_number(switches)? });
    }
    anyhow::ensure!(!threads.is_empty(), "this kernel does not report per-thread CPU time");
    Ok(threads)
}

/// Returns the total usage of a process's threads between two readings.
fn increase(before: &BTreeMap<PathBuf, ThreadUsage>, after: &BTreeMap<PathBuf, ThreadUsage>) -> ThreadUsage {
    let mut total = ThreadUsage::default();
    for (thread, usage) in after {
        let earlier = before.get(thread).copied().unwrap_or_default();
        total.run_ns += usage.run_ns.saturating_sub(earlier.run_ns);
        total.wake_ups += usage.wake_ups.saturating_sub(earlier.wake_ups);
    }
    total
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
