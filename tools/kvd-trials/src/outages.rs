//! Measures the time without writes for each kind of network fault, in kvd with and without partitions, and in etcd.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use kvd_testkit::Network;
use kvd_types::Partitions;

use crate::clients::tags;
use crate::figures::{MEMBERS, start_and_fill};
use crate::group::Group;
use crate::lab::{Connections, Lab};
use crate::load;
use crate::rounds::{alternate, median};
use crate::systems::{Setup, System, WITHOUT_FAULTS};
use crate::time::pass;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries under test
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// The duration of each fault
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// The number of repetitions; the median is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Measure only the faults whose names contain this text
    #[arg(long)]
    only: Option<String>,
}

const PARTITIONS: u16 = 12;

/// How long the cluster runs undisturbed before a fault, so that the previous fault has no effect on it.
const REST: Duration = Duration::from_secs(2);

/// A fault's name, and the function that injects it, given the leader and a follower.
type Fault = (&'static str, fn(&Group, usize, usize));

const FAULTS: [Fault; 7] = [
    ("The leader is isolated", |group, leader, _| group.separate(leader, &group.except(&[leader]))),
    ("The link between the leader and a follower is cut", |group, leader, follower| {
        group.separate(leader, &[follower])
    }),
    ("All connections to the leader are dropped", |group, leader, _| group.block_incoming(leader, Connections::All)),
    ("New connections to the leader are dropped", |group, leader, _| group.block_incoming(leader, Connections::New)),
    ("Existing connections to the leader are dropped", |group, leader, _| {
        group.block_incoming(leader, Connections::Existing);
    }),
    ("All connections from the leader are dropped", |group, leader, _| group.block_outgoing(leader, Connections::All)),
    ("All connections from a follower are dropped", |group, _, follower| {
        group.block_outgoing(follower, Connections::All);
    }),
];

/// The effect of one fault on the clients of all members.
struct Outage {
    /// The number of members that accept writes at the end.
    serving: usize,
    /// The longest time without a write at any of those members.
    longest_gap: Duration,
    /// The longest time from a member's last write to its next write or its first failed probe. It is zero for etcd.
    wrongly_ready: Duration,
}

/// Runs the benchmark, and prints a Markdown table.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let mut lab = Lab::on_disk(network, None);
    let mut groups = Vec::new();
    for (system, partitions) in [(System::Kvd, None), (System::Kvd, Partitions::new(PARTITIONS)), (System::Etcd, None)]
    {
        let setup = Setup { partitions, wrapper: WITHOUT_FAULTS.to_owned(), ..Setup::of(&options.bin_dir) };
        let group = Group { lab: lab.split_off(MEMBERS), system, setup };
        start_and_fill(&group, 1)?;
        groups.push(group);
    }

    anstream::println!(
        "| Fault | kvd | kvd with partitions | etcd | kvd is ready without writes |\n|---|--:|--:|--:|--:|"
    );
    let is_selected = |(name, _): &&Fault| options.only.as_ref().is_none_or(|only| name.contains(only));
    for (name, inject) in FAULTS.iter().filter(is_selected) {
        let duration = Duration::from_secs(options.seconds);
        let outages = alternate(options.rounds, &groups, |_, group| measure(group, *inject, duration))?;

        let cell = |outages: &Vec<Outage>| {
            let gap = median(outages.iter().map(|outage| outage.longest_gap.as_secs_f64()));
            let serving = outages.iter().map(|outage| outage.serving).min().unwrap_or(0);
            if serving == 0 { "no recovery".to_owned() } else { format!("{gap:.1} s at {serving} members") }
        };
        let cells = Vec::from_iter(outages.iter().map(cell)).join(" | ");
        let wrongly_ready = outages.iter().flatten().map(|outage| outage.wrongly_ready).max().unwrap_or_default();
        anstream::println!("| {name} | {cells} | {:.1} s |", wrongly_ready.as_secs_f64());
    }
    Ok(())
}

fn measure(group: &Group, inject: fn(&Group, usize, usize), duration: Duration) -> anyhow::Result<Outage> {
    pass(REST);
    let leader = group.leader().context("the cluster has no leader")?;
    let follower = group.except(&[leader])[0];
    let keys = Vec::from_iter(tags(group.setup.partitions).iter().map(|tag| format!("answers{tag}")));

    let start = Instant::now();
    let write = |ended: &AtomicBool| load::answers(group.system, &group.addresses(), &keys, ended);
    let break_network = || {
        pass(Duration::from_millis(300));
        inject(group, leader, follower);
        pass(duration);
        start.elapsed()
    };
    let (answers, (unready_times, end)) =
        load::during(write, || load::during(|ended| unready_times(group, start, ended), break_network));

    group.lab.heal();
    group.settle().map_err(|why| anyhow!(why))?;

    let mut outage = Outage { serving: 0, longest_gap: Duration::ZERO, wrongly_ready: Duration::ZERO };
    for (mut times, unready_times) in answers.into_iter().zip(unready_times) {
        let is_serving = times.last().context("a member has accepted no write")?.abs_diff(end) < Duration::from_secs(1);
        times.push(end);

        for [before, after] in times.array_windows() {
            let first_unready = unready_times.iter().find(|unready| (before..after).contains(unready));
            if group.system == System::Kvd {
                outage.wrongly_ready = outage.wrongly_ready.max(first_unready.unwrap_or(after).saturating_sub(*before));
            }
            if is_serving {
                outage.longest_gap = outage.longest_gap.max(after.saturating_sub(*before));
            }
        }
        outage.serving += usize::from(is_serving);
    }
    Ok(outage)
}

/// Polls `/readyz` at every kvd member, and returns the times after `start` at which each was not ready.
fn unready_times(group: &Group, start: Instant, ended: &AtomicBool) -> Vec<Vec<Duration>> {
    let polled = group.except(&[]).into_iter().filter(|_| group.system == System::Kvd);
    let clients = Vec::from_iter(polled.map(|at| group.client(at)));

    let mut times = vec![Vec::new(); group.size()];
    // Relaxed: the stop flag guards no other data.
    while !ended.load(Ordering::Relaxed) {
        for (client, times) in clients.iter().zip(&mut times) {
            if client.ping().is_err() {
                times.push(start.elapsed());
            }
        }
        pass(Duration::from_millis(50));
    }
    times
}
