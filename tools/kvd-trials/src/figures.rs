//! Benchmarks a kvd cluster against an etcd cluster. They run alternately on the same host with the same CPU limits.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use kvd_testkit::Network;

use crate::group::Group;
use crate::lab::Lab;
use crate::load::{self, Load, Work};
use crate::systems::{Setup, System};
use crate::time::pass;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries under test
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// The duration of each measurement
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// The number of repetitions; the median is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// The number of times to kill the leader
    #[arg(long, default_value_t = 20)]
    failovers: usize,
    /// The CPU limit of each member, in percent of a core
    #[arg(long, default_value_t = 33)]
    percent: u32,
    /// Measure only the throughput of the workloads whose names contain this text
    #[arg(long)]
    only: Option<String>,
}

const MEMBERS: u8 = 3;

/// The number of keys that are loaded before the benchmark.
const KEYS: u64 = 10_000;

const VALUE_BYTES: usize = 100;

pub(crate) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Runs the benchmarks and prints Markdown tables.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let mut lab = Lab::on_disk(network, Some(options.percent));
    for _ in 0..2 * MEMBERS {
        lab.add();
    }

    let mut groups = Vec::new();
    // Each cluster has its own machines, and only one cluster is under load at a time.
    for system in [System::Etcd, System::Kvd] {
        let machines = lab.machines.drain(..usize::from(MEMBERS)).collect();
        let group = Group { lab: lab.with(machines), system, setup: Setup::of(&options.bin_dir) };
        system.begin(&group.lab, &group.setup).map_err(anyhow::Error::msg)?;
        group.settle().map_err(anyhow::Error::msg)?;
        load::fill(system, &group.addresses(), KEYS, VALUE_BYTES);
        groups.push(group);
    }
    let [etcd, kvd] = &groups[..] else { unreachable!("there are two") };

    let works = [
        ("writes, 1 client", Work::Write, 1, 1.0),
        ("writes, 64 clients", Work::Write, 64, 2.0),
        ("linearizable reads, 1 client", Work::Read, 1, 5.0),
        ("linearizable reads, 64 clients", Work::Read, 64, 5.0),
        ("local reads, 64 clients", Work::ReadLocally, 64, 5.0),
    ];

    anstream::println!(
        "| requests per second | etcd | kvd | ratio | target | etcd p99 | kvd p99 |\n|---|---|---|---|---|---|---|"
    );
    let is_selected = |name: &str| options.only.as_ref().is_none_or(|only| name.contains(only));
    for (name, work, clients, target) in works.into_iter().filter(|(name, ..)| is_selected(name)) {
        let mut etcd_loads = Vec::new();
        let mut kvd_loads = Vec::new();
        for _ in 0..options.rounds {
            for (group, results) in [(etcd, &mut etcd_loads), (kvd, &mut kvd_loads)] {
                let benchmark = || measure(group, &group.addresses(), work, clients, options.seconds);
                results.push(group.committing(group.system, work, benchmark)?);
            }
        }

        let rate = |results: &[Load]| median(results.iter().map(Load::rate).collect());
        let ratios = etcd_loads.iter().zip(&kvd_loads).map(|(etcd, kvd)| kvd.rate() / etcd.rate());
        let ratio = ratio_cell(ratios.collect());
        let p99_ms = |results: &[Load]| median(results.iter().map(|load| load.quantile_ms(0.99)).collect());
        anstream::println!(
            "| {name} | {:.0} | {:.0} | {ratio} | {target} | {:.1} ms | {:.1} ms |",
            rate(&etcd_loads),
            rate(&kvd_loads),
            p99_ms(&etcd_loads),
            p99_ms(&kvd_loads)
        );
    }
    if options.only.is_some() {
        return Ok(());
    }

    let local_read_rate = |members: &[Ipv4Addr]| {
        let rates = (0..options.rounds).map(|_| measure(kvd, members, Work::ReadLocally, 64, options.seconds).rate());
        median(rates.collect())
    };
    let one_member = local_read_rate(&kvd.addresses()[..1]);
    let all_members = local_read_rate(&kvd.addresses());
    anstream::println!(
        "\nlocal reads of kvd: {one_member:.0} from one member, {all_members:.0} from three, {:.2} times as many (target 2.4)",
        all_members / one_member
    );

    anstream::println!("\n| write outage | median | p99 |\n|---|---|---|");
    for group in [etcd, kvd] {
        failovers(group, options.failovers, false);
    }
    failovers(kvd, options.failovers, true);

    let phases = kvd.committing(System::Kvd, Work::Write, || writes_during_follower_outage(kvd))?;
    anstream::println!("\n| kvd writes, 16 clients | per second | p99 | p99.9 | longest |\n|---|---|---|---|---|");
    for (name, load) in phases {
        let quantile = |quantile| load.quantile_ms(quantile);
        let rate = load.rate();
        let longest = quantile(1.0);
        anstream::println!(
            "| {name} | {rate:.0} | {:.1} ms | {:.1} ms | {longest:.0} ms |",
            quantile(0.99),
            quantile(0.999)
        );
    }
    Ok(())
}

fn measure(group: &Group, members: &[Ipv4Addr], work: Work, clients: usize, seconds: u64) -> Load {
    let is_over = AtomicBool::new(false);
    let keys = Vec::from_iter(0..KEYS);
    let clients = load::spread(members, clients, &keys);
    thread::scope(|scope| {
        let load = scope.spawn(|| load::run(group.system, &clients, work, VALUE_BYTES, None, &is_over));
        pass(Duration::from_secs(seconds));
        is_over.store(true, Ordering::Relaxed); // Relaxed ordering is sufficient, because the stop flag guards no other data.
        load.join().expect("it does not panic")
    })
}

/// Measures how long writes are unavailable after the leader is killed or shut down gracefully.
fn failovers(group: &Group, count: usize, is_planned: bool) {
    let mut gaps: Histogram<u64> = Histogram::new(3).expect("three digits are allowed");
    for _ in 0..count {
        let leader = group.leader().expect("the cluster has a leader");
        let others: Vec<Ipv4Addr> = group
            .addresses()
            .into_iter()
            .enumerate()
            .filter(|(at, _)| *at != leader)
            .map(|(_, address)| address)
            .collect();

        let is_over = AtomicBool::new(false);
        let gap = thread::scope(|scope| {
            let response_times = scope.spawn(|| load::answers(group.system, &others, &is_over));
            pass(Duration::from_millis(300));
            let start = Instant::now();
            if is_planned {
                group.stop(leader)
            } else {
                group.kill(leader)
            }
            pass(Duration::from_secs(5).saturating_sub(start.elapsed()));
            // Relaxed ordering is sufficient, because the stop flag guards no other data.
            is_over.store(true, Ordering::Relaxed);

            // The outage is the longest gap between responses to any client.
            let mut response_times = response_times.join().expect("it does not panic");
            response_times.sort_unstable();
            response_times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(Duration::MAX)
        });

        gaps.record(gap.as_millis() as u64).expect("it fits");
        group.start(&[leader]).expect("the member starts");
        group.settle().expect("the members come back");
    }

    let name = match (group.system, is_planned) {
        (System::Kvd, true) => "kvd, leader stopped gracefully",
        (System::Kvd, false) => "kvd, leader killed",
        _ => "etcd, leader killed",
    };
    let seconds = |quantile| gaps.value_at_quantile(quantile) as f64 / 1_000.0;
    anstream::println!("| {name}, {count} times | {:.2} s | {:.2} s |", seconds(0.5), seconds(0.99));
}

/// Measures writes with all members up, and then while a follower is down, restarts, and rejoins from a snapshot.
fn writes_during_follower_outage(group: &Group) -> Vec<(&'static str, Load)> {
    let leader = group.leader().expect("the cluster has a leader");
    let follower = (0..usize::from(MEMBERS)).find(|at| *at != leader).expect("there are others");
    let members: Vec<Ipv4Addr> = group
        .addresses()
        .into_iter()
        .enumerate()
        .filter(|(at, _)| *at != follower)
        .map(|(_, address)| address)
        .collect();
    let keys = Vec::from_iter(0..50 * KEYS);
    let clients = load::spread(&members, 16, &keys);

    let phase = |work: &dyn Fn()| {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let load = scope.spawn(|| load::run(System::Kvd, &clients, Work::Write, VALUE_BYTES, None, &is_over));
            let start = Instant::now();
            work();
            pass(Duration::from_secs(6).saturating_sub(start.elapsed()));
            // Relaxed ordering is sufficient, because the stop flag guards no other data.
            is_over.store(true, Ordering::Relaxed);
            load.join().expect("it does not panic")
        })
    };

    vec![
        ("all members up", phase(&|| {})),
        ("one follower killed", phase(&|| group.kill(follower))),
        ("the follower restarts", phase(&|| group.start(&[follower]).expect("the member starts"))),
        (
            "the follower rejoins from a snapshot",
            phase(&|| group.leave_and_join(follower, || Ok(())).expect("the member joins")),
        ),
    ]
}

/// Returns the median of the rounds' ratios, or their range if the rounds disagree about the winner.
fn ratio_cell(mut ratios: Vec<f64>) -> String {
    ratios.sort_by(f64::total_cmp);
    match ratios[..] {
        [lowest, .., highest] if (lowest..=highest).contains(&1.0) => format!("tie ({lowest:.2} to {highest:.2})"),
        _ => format!("{:.2}", median(ratios)),
    }
}
