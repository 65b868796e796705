//! Benchmarks a kvd cluster against an etcd cluster. They run alternately on the same host with the same CPU limits.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use kvd_testkit::Network;

use crate::group::Group;
use crate::lab::Lab;
use crate::load::{self, Load, Work};
use crate::rounds::{alternate, format_ratio, median, ratios};
use crate::systems::{ReadMode, Setup, System};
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
    /// Measure only the throughput of the workloads whose names contain this text, or only the `failovers`
    #[arg(long)]
    only: Option<String>,
}

pub(crate) const MEMBERS: usize = 3;

/// The number of keys that are loaded before the benchmark.
const KEYS: u64 = 10_000;

pub(crate) const VALUE_BYTES: usize = 100;

/// The rate of the reads that keep the members' leases in use during a failover.
const HOLDER_READS_PER_S: u32 = 30;

/// Starts a cluster of each system from its directory of binaries, on its own machines, and sets `keys` keys in it.
pub(crate) fn start_clusters(lab: &mut Lab, clusters: &[(System, &Path)], keys: u64) -> anyhow::Result<Vec<Group>> {
    let start = |&(system, bin_dir): &(System, &Path)| {
        let group = Group { lab: lab.split_off(MEMBERS), system, setup: Setup::of(bin_dir) };
        start_and_fill(&group, keys).map(|()| group)
    };
    clusters.iter().map(start).collect()
}

/// Creates the cluster on a group's machines, and sets `keys` keys in it.
pub(crate) fn start_and_fill(group: &Group, keys: u64) -> anyhow::Result<()> {
    group.system.begin(&group.lab, &group.setup).map_err(anyhow::Error::msg)?;
    group.settle().map_err(anyhow::Error::msg)?;

    let members = Vec::from_iter(group.addresses().into_iter().map(|machine| group.system.client_address(machine)));
    load::fill(group.system, &members, keys, VALUE_BYTES);
    Ok(())
}

/// Runs the benchmarks and prints Markdown tables. Only one cluster is under load at a time.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let mut lab = Lab::on_disk(network, Some(options.percent));
    let clusters = [System::Etcd, System::Kvd].map(|system| (system, options.bin_dir.as_path()));
    let groups = start_clusters(&mut lab, &clusters, KEYS)?;
    let [etcd, kvd] = &groups[..] else { unreachable!("there are two") };
    if options.only.as_deref() == Some("failovers") {
        return compare_failovers(&mut lab, etcd, kvd, options);
    }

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
        let loads = alternate(options.rounds, &groups, |_, group| {
            group.committing(group.system, work, || measure(group, &group.addresses(), work, clients, options.seconds))
        })?;
        let [etcd_loads, kvd_loads] = &loads[..] else { unreachable!("there are two") };

        let rate = |results: &[Load]| median(results.iter().map(Load::rate));
        let ratio = format_ratio(&ratios(kvd_loads, etcd_loads, Load::rate));
        let p99_ms = |results: &[Load]| median(results.iter().map(|load| load.quantile_ms(0.99)));
        anstream::println!(
            "| {name} | {:.0} | {:.0} | {ratio} | {target} | {:.1} ms | {:.1} ms |",
            rate(etcd_loads),
            rate(kvd_loads),
            p99_ms(etcd_loads),
            p99_ms(kvd_loads)
        );
    }
    if options.only.is_some() {
        return Ok(());
    }

    let local_reads = alternate(options.rounds, &[1, MEMBERS], |_, &members| {
        Ok(measure(kvd, &kvd.addresses()[..members], Work::ReadLocally, 64, options.seconds))
    })?;
    let [one_member, all_members] = [0, 1].map(|side| median(local_reads[side].iter().map(Load::rate)));
    anstream::println!(
        "\nlocal reads of kvd: {one_member:.0} from one member, {all_members:.0} from three, {:.2} times as many (target 2.4)",
        all_members / one_member
    );

    compare_failovers(&mut lab, etcd, kvd, options)?;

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
    let keys = Vec::from_iter(0..KEYS);
    let clients = load::spread(group.system, members, clients, &keys);
    let (load, ()) = load::during(
        |ended| load::run(group.system, &clients, work, VALUE_BYTES, None, ended),
        || pass(Duration::from_secs(seconds)),
    );
    load
}

fn addresses_except(group: &Group, member: usize) -> Vec<Ipv4Addr> {
    group.except(&[member]).into_iter().map(|at| group.name(at)).collect()
}

/// Prints the write outages of etcd and kvd, and of another kvd cluster whose members hold read leases.
fn compare_failovers(lab: &mut Lab, etcd: &Group, kvd: &Group, options: &Options) -> anyhow::Result<()> {
    let setup = Setup { reads: ReadMode::Lease, ..Setup::of(&options.bin_dir) };
    let leased = Group { lab: lab.split_off(MEMBERS), system: System::Kvd, setup };
    start_and_fill(&leased, KEYS)?;

    anstream::println!("\n| write outage | median | p99 |\n|---|---|---|");
    for group in [etcd, kvd, &leased] {
        failovers(group, options.failovers, false);
    }
    for group in [kvd, &leased] {
        failovers(group, options.failovers, true);
    }
    Ok(())
}

/// Runs `observe`. In the mode `lease`, every member holds a lease when it starts, and keeps receiving reads.
fn with_holders<T>(group: &Group, observe: impl FnOnce() -> T) -> T {
    if !group.has_leases() {
        return observe();
    }
    group.acquire_leases().expect("the members acquire leases");

    let keys = Vec::from_iter(0..KEYS);
    let readers = load::spread(group.system, &group.addresses(), MEMBERS, &keys);
    let rate = Some(HOLDER_READS_PER_S);
    // The reads at the stopped leader fail.
    let (_, observed) =
        load::during(|ended| load::run(group.system, &readers, Work::Read, VALUE_BYTES, rate, ended), observe);
    observed
}

/// Measures how long writes are unavailable after the leader is killed or shut down gracefully.
fn failovers(group: &Group, count: usize, is_planned: bool) {
    let mut gaps: Histogram<u64> = Histogram::new(3).expect("three digits are allowed");
    for _ in 0..count {
        let leader = group.leader().expect("the cluster has a leader");
        let others = addresses_except(group, leader);
        let stop_leader = || {
            pass(Duration::from_millis(300));
            let start = Instant::now();
            if is_planned {
                group.stop(leader)
            } else {
                group.kill(leader)
            }
            pass(Duration::from_secs(5).saturating_sub(start.elapsed()));
        };
        let keys = ["answers".to_owned()];
        let write = || load::during(|ended| load::answers(group.system, &others, &keys, ended), stop_leader);
        let (answers, ()) = with_holders(group, write);
        let mut response_times = answers.concat();

        // The outage is the longest gap between responses to any client.
        response_times.sort_unstable();
        let gap = response_times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(Duration::MAX);
        gaps.record(gap.as_millis() as u64).expect("it fits");
        group.start(&[leader]).expect("the member starts");
        group.settle().expect("the members come back");
    }

    let name = match group.system {
        System::Kvd if group.has_leases() => "kvd with read leases",
        System::Kvd => "kvd",
        _ => "etcd",
    };
    let event = if is_planned { "leader stopped gracefully" } else { "leader killed" };
    let seconds = |quantile| gaps.value_at_quantile(quantile) as f64 / 1_000.0;
    anstream::println!("| {name}, {event}, {count} times | {:.2} s | {:.2} s |", seconds(0.5), seconds(0.99));
}

/// Measures writes with all members up, and then while a follower is down, restarts, and rejoins from a snapshot.
fn writes_during_follower_outage(group: &Group) -> Vec<(&'static str, Load)> {
    let leader = group.leader().expect("the cluster has a leader");
    let follower = (0..MEMBERS).find(|at| *at != leader).expect("there are others");
    let members = addresses_except(group, follower);
    let keys = Vec::from_iter(0..50 * KEYS);
    let clients = load::spread(System::Kvd, &members, 16, &keys);

    let phase = |work: &dyn Fn()| {
        let observe = || {
            let start = Instant::now();
            work();
            pass(Duration::from_secs(6).saturating_sub(start.elapsed()));
        };
        let (load, ()) =
            load::during(|ended| load::run(System::Kvd, &clients, Work::Write, VALUE_BYTES, None, ended), observe);
        load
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
