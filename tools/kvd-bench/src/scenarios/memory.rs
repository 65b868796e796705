//! Measures resident memory per key after loading and after churn. Each map runs in its own process, so that it cannot
//! reuse memory freed by another.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use bytes::Bytes;
use procfs::process::Process;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::args::{EngineOptions, MemoryOptions};
use crate::keys::{self, Dist, KEY_BYTES};
use crate::measure::{self, Job, Work};
use crate::results::{Footprint, MemoryResult};
use crate::sides::{Access, BATCH, Handle, Side};

/// Number of timed rounds of gets and sets.
const ROUNDS: usize = 5;
/// The range of value sizes after churn, sampled uniformly.
const CHURNED_BYTES: std::ops::RangeInclusive<usize> = 32..=256;

/// Runs `kvd-bench memory`, which measures one map in this process and prints JSON.
#[expect(clippy::print_stdout, reason = "the parent process reads the result from stdout")]
pub(crate) fn memory(options: &MemoryOptions) -> anyhow::Result<()> {
    let result = options.side.measure_memory(options)?;
    println!("{}", serde_json::to_string(&result)?);
    Ok(())
}

/// Measures the memory use and speed of the map `S`.
pub(crate) fn measure_memory<S: Side>(options: &MemoryOptions) -> anyhow::Result<MemoryResult> {
    let keys = options.keys;
    let value = keys::value(options.value_bytes);
    // Allocate everything else first, so that it is not counted as the map's memory.
    let sequence = keys::sequence(Dist::Uniform, keys);
    let churn = Churn::new(keys);
    let before = resident_bytes()?;
    let footprint = |payload_bytes| {
        anyhow::Ok(Footprint { resident_bytes: resident_bytes()?.saturating_sub(before), payload_bytes })
    };

    let side = S::load(keys, &value);
    let loaded = footprint((keys * (KEY_BYTES + value.len())) as u64)?;

    let mut get_ns = Vec::new();
    let mut set_ns = Vec::new();
    for round in 0..ROUNDS {
        for (work, ns) in [(Work::Get, &mut get_ns), (Work::Mixed(100), &mut set_ns)] {
            let start = round * sequence.len() / ROUNDS;
            let seconds = options.seconds_per_cell;
            let job = Job { work, threads: 1, keys, sequence: &sequence, start, seconds };
            ns.push(measure::measure(&side, &value, &job)?);
        }
    }

    churn.run(&mut side.handle());
    let churned = footprint(churn.payload_bytes())?;
    let maps = Process::myself()?.smaps_rollup()?.memory_map_rollup.0;
    let huge_page_bytes = maps.iter().filter_map(|map| map.extension.map.get("AnonHugePages")).sum();
    // Skip the slow drop, because the process is about to exit.
    std::mem::forget(side);

    Ok(MemoryResult { side: options.side, keys, loaded, churned, get_ns, set_ns, huge_page_bytes })
}

/// A plan of overwrites and removals, generated before memory is measured.
struct Churn {
    /// A buffer that all values are sliced from.
    longest: Bytes,
    /// The final value size of each key.
    lengths: Vec<u16>,
    /// Whether each key is removed and reinserted.
    removed: Vec<bool>,
}

impl Churn {
    fn new(keys: usize) -> Churn {
        let mut random = SmallRng::seed_from_u64(2);
        Churn {
            longest: keys::value(*CHURNED_BYTES.end()),
            lengths: (0..keys).map(|_| random.random_range(CHURNED_BYTES) as u16).collect(),
            removed: (0..keys).map(|_| random.random()).collect(),
        }
    }

    /// Resizes every value, then removes and reinserts half of the keys, in scrambled order.
    fn run(&self, handle: &mut impl Handle) {
        let keys = self.lengths.len();
        let removed = |index: u32| self.removed[index as usize];
        each(handle, keys, |access, index| {
            let last = self.length(index);
            // A key that will be removed first gets its final value size mirrored within the size range. Reinserting
            // the key then changes its size without changing the overall size distribution.
            let length = if removed(index) { CHURNED_BYTES.start() + CHURNED_BYTES.end() - last } else { last };
            access.set(&keys::key(index), &self.longest.slice(..length));
        });

        each(handle, keys, |access, index| {
            if removed(index) {
                access.remove(&keys::key(index));
            }
        });

        each(handle, keys, |access, index| {
            if removed(index) {
                access.insert(&keys::key(index), &self.longest.slice(..self.length(index)));
            }
        });
    }

    fn length(&self, index: u32) -> usize {
        usize::from(self.lengths[index as usize])
    }

    /// Returns the total size of the keys and values after churn.
    fn payload_bytes(&self) -> u64 {
        self.lengths.iter().map(|&length| KEY_BYTES as u64 + u64::from(length)).sum()
    }
}

fn each<H: Handle>(handle: &mut H, keys: usize, mut operation: impl FnMut(&mut H::Access<'_>, u32)) {
    let mut ranks = 0..keys;
    while !ranks.is_empty() {
        let mut access = handle.batch();
        for rank in ranks.by_ref().take(BATCH) {
            operation(&mut access, keys::scramble(rank, keys));
        }
    }
}

fn resident_bytes() -> anyhow::Result<u64> {
    let pages = Process::myself().and_then(|process| process.statm()).context("cannot read /proc/self/statm")?.resident;
    Ok(pages * procfs::page_size())
}

/// Measures each map at each key count in a child process.
pub(super) fn of_engine(options: &EngineOptions) -> anyhow::Result<Vec<MemoryResult>> {
    let program = env::current_exe().context("cannot find the current executable")?;
    let mut results = Vec::new();
    for &keys in &options.memory_keys {
        for side in options.sides.iter().copied().filter(|side| side.is_map()) {
            let value_bytes = options.value_bytes;
            let seconds_per_cell = options.seconds_per_cell;
            results.push(in_child(&program, &MemoryOptions { side, keys, value_bytes, seconds_per_cell })?);
        }
    }
    Ok(results)
}

/// Runs `kvd-bench memory` in a child process.
fn in_child(program: &Path, task: &MemoryOptions) -> anyhow::Result<MemoryResult> {
    let MemoryOptions { side, keys, value_bytes, seconds_per_cell } = task;
    let output = Command::new(program)
        .args(["memory", "--side", &side.flag(), "--keys", &keys.to_string()])
        .args(["--value-bytes", &value_bytes.to_string()])
        .args(["--seconds-per-cell", &seconds_per_cell.to_string()])
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot start {}", program.display()))?;
    ensure!(output.status.success(), "`{} memory` failed for {side}: {}", program.display(), output.status);

    let result = serde_json::from_slice(&output.stdout);
    let result: MemoryResult = result.context("cannot parse the child process's result")?;
    let [loaded, churned] = [result.loaded, result.churned].map(|footprint| footprint.resident_bytes / *keys as u64);
    anstream::eprintln!("{side}, {keys} keys: {loaded} bytes each, {churned} after churn");
    Ok(result)
}
