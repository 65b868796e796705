//! The figures of a store with partitions. Each part prints a table in Markdown, and returns its raw data.
//!
//! | file | what it owns |
//! |---|---|
//! | `throughput` | requests a second at each size, with the same cap for each node |
//! | `capacity` | keys at each size, with the same memory for each node |
//! | `moving` | a node joins, and gets its replicas while the others serve |
//! | `empty` | what a node without keys takes |
//! | `across` | requests with keys of several partitions, and what they cost the other requests |
//! | `store` | a store that grows, and its keys |
//! | `usage` | what its servers take of processors, memory and disk |

mod across;
mod capacity;
mod empty;
mod moving;
mod store;
mod throughput;
mod usage;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use kvd_testkit::Network;
use serde::Serialize;
use serde_json::{Map, Value, json};

use self::store::Store;
use crate::summary;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Where the binaries under test are
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// Only these parts
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// A tiny run, which shows that the command works. Its figures say nothing
    #[arg(long)]
    smoke: bool,
    /// Numbers of nodes, rising: 1,3,6,12, or 1,4 with --smoke
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..=200))]
    sizes: Vec<u8>,
    /// Share of a core that each node may take for its throughput, in percent: 8, or 20 with --smoke
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    percent: Option<u32>,
    /// A file for the raw data. Parts that are not measured stay as they are there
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

/// How much is measured.
#[derive(Serialize)]
struct Plan {
    /// Numbers of nodes, rising.
    sizes: Vec<usize>,
    partitions: u16,
    /// Of a core, for each node.
    percent: u32,
    /// How often each throughput is taken; the median counts.
    rounds: usize,
    /// For each figure of throughput.
    window: Duration,
    /// The same at all sizes, so that a partition gets its writes in batches of the same size.
    clients: usize,
    /// `--max-memory` of each node, for the capacity.
    memory_mib: u64,
    /// Of keys and values, to the node that joins.
    moved_bytes: u64,
    /// During the move, and beside writes across partitions.
    gets_a_second: u32,
    /// Of an empty node.
    empty_partitions: u16,
    /// That requests across partitions draw from.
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

/// Measures one part after the other.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let (plan, commit) = (Plan::of(options), summary::commit());
    ensure!(plan.sizes.is_sorted_by(|less, more| less < more), "--sizes must rise");
    let mut store =
        Store::new(network, &options.bin_dir, plan.sizes.iter().copied().fold(moving::NODES + 1, usize::max));
    for part in Part::value_variants().iter().filter(|part| options.only.is_empty() || options.only.contains(part)) {
        let (name, begun) = (format!("{part:?}").to_lowercase(), Instant::now());
        let figures = match part {
            Part::Throughput => throughput::measure(&mut store, &plan),
            Part::Capacity => capacity::measure(&mut store, &plan),
            Part::Move => moving::measure(&mut store, &plan),
            Part::Empty => empty::measure(&mut store, &plan),
            Part::Across => across::measure(&mut store, &plan),
        };
        let figures = figures.inspect_err(|_| store.print_logs()).with_context(|| name.clone())?;
        let seconds = begun.elapsed().as_secs();
        anstream::eprintln!("{name} took {seconds} s");
        if let Some(file) = &options.out {
            record(file, name, json!({ "commit": commit, "seconds": seconds, "plan": plan, "figures": figures }))?;
        }
    }
    Ok(())
}

/// Puts one part into the file, in place of an older one.
fn record(file: &Path, name: String, part: Value) -> anyhow::Result<()> {
    let mut parts: Map<String, Value> = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Map::new(),
        text => serde_json::from_slice(&text?).with_context(|| format!("{} has no figures", file.display()))?,
    };
    parts.insert(name, part);
    fs::write(file, serde_json::to_string_pretty(&parts)? + "\n")
        .with_context(|| format!("can't write {}", file.display()))
}

/// How a figure has grown from the size before, if the nodes have doubled since.
fn by_doubling(sizes: &[usize], at: usize, figure: impl Fn(usize) -> f64) -> String {
    match at.checked_sub(1).filter(|before| 2 * sizes[*before] == sizes[at]) {
        Some(before) => format!("{:.2}", figure(at) / figure(before)),
        None => String::new(),
    }
}
