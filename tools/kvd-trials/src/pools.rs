//! Measures the CPU time that a cluster's members need for the Redis connections of a pool, which can reach any of them.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use kvd_testkit::Network;

use crate::figures::{MEMBERS, VALUE_BYTES, start_clusters};
use crate::group::Group;
use crate::lab::Lab;
use crate::load::{self, Target, Work};
use crate::rounds::{alternate, format_ratio, median, ratios};
use crate::systems::System;
use crate::time::pass;
use crate::usage::CpuUsage;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries under test
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// The directory of an earlier version's binaries, which alternate with those under test
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// The duration of each measurement
    #[arg(long, default_value_t = 2)]
    seconds: u64,
    /// The number of repetitions; the median is reported
    #[arg(long, default_value_t = 7)]
    rounds: usize,
}

const CLIENTS: usize = 48;

/// Each client has its own keys, so that no transaction conflicts.
const KEYS_PER_CLIENT: usize = 200;

/// The time in which the clients connect, before a measurement begins.
const WARM_UP: Duration = Duration::from_millis(500);

/// The members that the clients connect to.
#[derive(Clone, Copy, PartialEq)]
enum Reach {
    Followers,
    All,
}

const CASES: [(&str, Work, Reach); 5] = [
    ("Followers: GET", Work::Read, Reach::Followers),
    ("Followers: GET, after one SET", Work::ReadAfterWrite, Reach::Followers),
    ("Followers: SET", Work::Write, Reach::Followers),
    ("All members: 95% GET, 5% SET", Work::MostlyRead, Reach::All),
    ("All members: WATCH, GET, MULTI, SET, EXEC", Work::Transaction, Reach::All),
];

/// The CPU time of one operation, in microseconds.
#[derive(Clone, Copy)]
struct Cost {
    total: f64,
    leader: f64,
}

/// Runs the benchmark and prints a Markdown table.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let versions = [&options.bin_dir].into_iter().chain(&options.baseline);
    let clusters = Vec::from_iter(versions.map(|bin_dir| (System::Kvd, bin_dir.as_path())));
    let mut lab = Lab::on_disk(network, None);
    let groups = start_clusters(&mut lab, &clusters, (CLIENTS * KEYS_PER_CLIENT) as u64)?;

    // Each round measures every case, so that the rows can be compared with each other.
    let mut sides = Vec::new();
    for (_, work, reach) in CASES {
        sides.extend(groups.iter().map(|group| (group, work, reach)));
    }
    let by_side = alternate(options.rounds, &sides, |_, &(group, work, reach)| {
        group.committing(System::Kvd, work, || measure(group, work, reach, options.seconds))?
    })?;
    let costs = Vec::from_iter(by_side.chunks(groups.len()));

    anstream::println!("| CPU time of an operation | All members | Leader | Baseline: all members | Leader | Ratio |");
    anstream::println!("|---|--:|--:|--:|--:|--:|");
    for ((name, ..), by_group) in CASES.iter().zip(&costs) {
        let baseline =
            by_group.get(1).map(|baseline| format!("{} | {}", cells(baseline), ratio(&by_group[0], baseline)));
        anstream::println!("| {name} | {} | {} |", cells(&by_group[0]), baseline.as_deref().unwrap_or("| |"));
    }
    anstream::println!("\nGET after one SET / GET before it: {} (target 1.15).", ratio(&costs[1][0], &costs[0][0]));
    Ok(())
}

fn measure(group: &Group, work: Work, reach: Reach, seconds: u64) -> anyhow::Result<Cost> {
    let leader = group.leader().context("the cluster has no leader")?;
    let members = (0..MEMBERS).filter(|at| reach == Reach::All || *at != leader);
    let members = members.map(|at| System::Kvd.client_address(group.name(at)));
    let keys = Vec::from_iter(0..(CLIENTS * KEYS_PER_CLIENT) as u64);
    let clients =
        Vec::from_iter(members.cycle().zip(keys.chunks(KEYS_PER_CLIENT)).map(|(member, keys)| Target { member, keys }));

    let observe = || {
        pass(WARM_UP);
        CpuUsage::during(group, Duration::from_secs(seconds))
    };
    let (load, usage) = load::during(|ended| load::run(System::Kvd, &clients, work, VALUE_BYTES, None, ended), observe);
    if let Some((_, error)) = load.failures.first() {
        anyhow::bail!("a request failed: {error}");
    }

    let usage = usage?;
    let rate = load.within(&usage.time).rate();
    let microseconds = |percent: f64| percent / 100.0 * 1e6 / rate;
    Ok(Cost { total: microseconds(usage.percent()), leader: microseconds(usage.percents[leader]) })
}

fn cells(rounds: &[Cost]) -> String {
    let median_of = |part: fn(&Cost) -> f64| median(rounds.iter().map(part));
    format!("{:.0} µs | {:.0} µs", median_of(|cost| cost.total), median_of(|cost| cost.leader))
}

fn ratio(rounds: &[Cost], others: &[Cost]) -> String {
    format_ratio(&ratios(rounds, others, |cost| cost.total))
}
