//! Measures the CPU time that a cluster's members need for the Redis connections of a pool, which can reach any of them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use kvd_testkit::Network;

use crate::figures::median;
use crate::group::Group;
use crate::lab::Lab;
use crate::load::{self, Target, Work};
use crate::systems::{Setup, System};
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

const MEMBERS: usize = 3;
const CLIENTS: usize = 48;

/// Each client has its own keys, so that no transaction conflicts.
const KEYS_PER_CLIENT: usize = 200;

const VALUE_BYTES: usize = 100;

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
    let versions = Vec::from_iter([&options.bin_dir].into_iter().chain(&options.baseline));
    let mut lab = Lab::on_disk(network, None);
    for _ in 0..versions.len() * MEMBERS {
        lab.add();
    }

    let mut groups = Vec::new();
    for bin_dir in versions {
        let machines = lab.machines.drain(..MEMBERS).collect();
        let group = Group { lab: lab.with(machines), system: System::Kvd, setup: Setup::of(bin_dir) };
        System::Kvd.begin(&group.lab, &group.setup).map_err(anyhow::Error::msg)?;
        group.settle().map_err(anyhow::Error::msg)?;
        load::fill(System::Kvd, &group.addresses(), (CLIENTS * KEYS_PER_CLIENT) as u64, VALUE_BYTES);
        groups.push(group);
    }

    // Each round measures every case, so that the rows can be compared with each other.
    let mut costs = vec![vec![Vec::new(); groups.len()]; CASES.len()];
    for _ in 0..options.rounds {
        for ((_, work, reach), by_group) in CASES.into_iter().zip(&mut costs) {
            for (group, rounds) in groups.iter().zip(by_group) {
                rounds.push(group.committing(System::Kvd, work, || measure(group, work, reach, options.seconds))??);
            }
        }
    }

    anstream::println!("| CPU time of an operation | All members | Leader | Baseline: all members | Leader | Ratio |");
    anstream::println!("|---|--:|--:|--:|--:|--:|");
    for ((name, ..), by_group) in CASES.iter().zip(&costs) {
        let baseline =
            by_group.get(1).map(|baseline| format!("{} | {:.2}", cells(baseline), ratio(&by_group[0], baseline)));
        anstream::println!("| {name} | {} | {} |", cells(&by_group[0]), baseline.as_deref().unwrap_or("| |"));
    }
    anstream::println!(
        "\nA GET after one SET costs {:.2} times as much as before it (target 1.15).",
        ratio(&costs[1][0], &costs[0][0])
    );
    Ok(())
}

fn measure(group: &Group, work: Work, reach: Reach, seconds: u64) -> anyhow::Result<Cost> {
    let leader = group.leader().context("the cluster has no leader")?;
    let members = (0..MEMBERS).filter(|at| reach == Reach::All || *at != leader).map(|at| group.name(at));
    let keys = Vec::from_iter(0..(CLIENTS * KEYS_PER_CLIENT) as u64);
    let clients =
        Vec::from_iter(members.cycle().zip(keys.chunks(KEYS_PER_CLIENT)).map(|(member, keys)| Target { member, keys }));

    let is_over = AtomicBool::new(false);
    let (load, usage) = thread::scope(|scope| {
        let load = scope.spawn(|| load::run(System::Kvd, &clients, work, VALUE_BYTES, None, &is_over));
        pass(WARM_UP);
        let usage = CpuUsage::during(group, Duration::from_secs(seconds));
        is_over.store(true, Ordering::Relaxed); // Relaxed ordering is sufficient, because the stop flag guards no other data.
        (load.join().expect("it does not panic"), usage)
    });
    if let Some((_, error)) = load.failures.first() {
        anyhow::bail!("a request failed: {error}");
    }

    let usage = usage?;
    let rate = load.within(&usage.time).rate();
    let microseconds = |percent: f64| percent / 100.0 * 1e6 / rate;
    Ok(Cost { total: microseconds(usage.percent()), leader: microseconds(usage.percents[leader]) })
}

fn cells(rounds: &[Cost]) -> String {
    let median_of = |part: fn(&Cost) -> f64| median(rounds.iter().map(part).collect());
    format!("{:.0} µs | {:.0} µs", median_of(|cost| cost.total), median_of(|cost| cost.leader))
}

/// Returns the median of the rounds' ratios.
fn ratio(rounds: &[Cost], others: &[Cost]) -> f64 {
    median(rounds.iter().zip(others).map(|(cost, other)| cost.total / other.total).collect())
}
