//! Benchmarks of a partitioned store. Each benchmark prints a Markdown table and returns its raw data.
//!
//! | Module | Purpose |
//! |---|---|
//! | `throughput` | requests per second by cluster size, with a fixed CPU limit per node |
//! | `capacity` | keys by cluster size, with a fixed memory limit per node |
//! | `moving` | latency while replicas move to a new node |
//! | `empty` | the resource usage of an empty node |
//! | `across` | cross-partition requests and their effect on other requests |
//! | `store` | starting, growing and filling the cluster |

mod across;
mod capacity;
mod empty;
mod moving;
mod store;
mod throughput;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use kvd_testkit::Network;
use serde::Serialize;
use serde_json::json;

use self::store::Store;
use crate::results::record;
use crate::summary;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries under test
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// Run only these benchmarks
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Run a quick smoke test, whose results are not meaningful
    #[arg(long)]
    smoke: bool,
    /// The cluster sizes, in ascending order [default: 1,3,6,12, or 1,4 with --smoke]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..=200))]
    sizes: Vec<u8>,
    /// The CPU limit of each node in the throughput benchmark, in percent of a core [default: 8, or 20 with --smoke]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    percent: Option<u32>,
    /// Write the raw data to this file, keeping the results of benchmarks that are not run
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    Throughput,
    Capacity,
    Move,
    Empty,
    Across,
}

/// The parameters of the benchmarks.
#[derive(Serialize)]
struct Plan {
    /// The cluster sizes, in ascending order.
    sizes: Vec<usize>,
    partitions: u16,
    /// The CPU limit of each node, in percent of a core.
    percent: u32,
    /// The number of repetitions. The median is reported.
    rounds: usize,
    /// The duration of each throughput measurement.
    window: Duration,
    /// The number of clients. It is the same for all cluster sizes, so that each partition's write batches have the
    /// same size.
    clients: usize,
    /// The `--max-memory` of each node in the capacity benchmark.
    memory_mib: u64,
    /// The amount of data that moves to the joining node.
    moved_bytes: u64,
    /// The fixed read rate in the `move` and `across` benchmarks.
    gets_a_second: u32,
    /// The number of partitions in the `empty` benchmark.
    empty_partitions: u16,
    /// The number of keys in the `across` benchmark.
    across_keys: u64,
}

impl Plan {
    fn of(options: &Options) -> Plan {
        let mut plan = Plan {
            sizes: vec![1, 3, 6, 12],
            partitions: 12,
            percent: 8,
            rounds: 3,
            window: Duration::from_secs(2),
            clients: 600,
            memory_mib: 32,
            moved_bytes: 1_000_000_000,
            gets_a_second: 2_000,
            empty_partitions: 64,
            across_keys: 120_000,
        };
        if options.smoke {
            plan = Plan {
                sizes: vec![1, 4],
                partitions: 4,
                percent: 20,
                rounds: 1,
                window: Duration::from_millis(500),
                clients: 16,
                memory_mib: 8,
                moved_bytes: 3_000_000,
                gets_a_second: 200,
                empty_partitions: 8,
                across_keys: 12_000,
            };
        }

        if !options.sizes.is_empty() {
            plan.sizes = options.sizes.iter().copied().map(usize::from).collect();
        }
        Plan { percent: options.percent.unwrap_or(plan.percent), ..plan }
    }
}

/// Runs the selected benchmarks in order.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let plan = Plan::of(options);
    let commit = summary::commit();
    ensure!(plan.sizes.is_sorted_by(|smaller, larger| smaller < larger), "--sizes must be in ascending order");
    let mut store =
        Store::new(network, &options.bin_dir, plan.sizes.iter().copied().fold(moving::NODES + 1, usize::max));

    for part in Part::value_variants().iter().filter(|part| options.only.is_empty() || options.only.contains(part)) {
        let name = format!("{part:?}").to_lowercase();
        let start = Instant::now();
        let figures = match part {
            Part::Throughput => throughput::measure(&mut store, &plan),
            Part::Capacity => capacity::measure(&mut store, &plan),
            Part::Move => moving::measure(&mut store, &plan),
            Part::Empty => empty::measure(&mut store, &plan),
            Part::Across => across::measure(&mut store, &plan),
        };
        let figures = figures.inspect_err(|_| store.print_logs()).with_context(|| name.clone())?;

        let seconds = start.elapsed().as_secs();
        anstream::eprintln!("{name} took {seconds} s");
        if let Some(file) = &options.out {
            record(file, name, json!({ "commit": commit, "seconds": seconds, "plan": plan, "figures": figures }))?;
        }
    }
    Ok(())
}

/// Formats the ratio of a result to the result for the previous cluster size. Returns an empty string unless the size
/// doubled.
fn by_doubling(sizes: &[usize], at: usize, figure: impl Fn(usize) -> f64) -> String {
    match at.checked_sub(1).filter(|before| 2 * sizes[*before] == sizes[at]) {
        Some(before) => format!("{:.2}", figure(at) / figure(before)),
        None => String::new(),
    }
}
