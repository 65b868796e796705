//! Compares kvd's read modes and etcd under read-mostly workloads, with clients on all three members.
//!
//! | Module | Purpose |
//! |---|---|
//! | `workloads` | the workloads, their targets, and the checks of their replies |
//! | `stall` | the longest write when a follower stops responding |
//! | `report` | the results and their tables |

mod report;
mod stall;
mod workloads;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, bail, ensure};
use clap::ValueEnum;
use kvd_testkit::Network;
use serde::Serialize;
use serde_json::json;

use self::report::{Cell, Round, Row, Table};
use self::workloads::{KEYS, Session, Workload};
use super::cluster::{self, Role};
use super::{ATTEMPTS, JUDGED_CLIENTS, JUDGED_RTT_MS, busy_clients};
use crate::group::Group;
use crate::lab::Lab;
use crate::leases::LeaseReads;
use crate::load::Work;
use crate::relay::Delay;
use crate::rounds::alternate;
use crate::systems::{ReadMode, Setup, System};
use crate::{results, summary};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries under test
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// Measure only these subjects
    #[arg(long, value_enum, value_delimiter = ',')]
    subjects: Vec<Subject>,
    /// Measure only these workloads
    #[arg(long, value_enum, value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// The round-trip times between members
    #[arg(long, value_delimiter = ',', default_value = "20,2", value_parser = crate::positive)]
    rtt_ms: Vec<f64>,
    /// The number of clients at each member. Each pauses for up to 80 ms between its requests
    #[arg(long, default_value_t = JUDGED_CLIENTS, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// The duration of each measurement [default: 1 at 20 ms, otherwise 0.5]
    #[arg(long, value_parser = crate::positive)]
    seconds: Option<f64>,
    /// The number of repetitions
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Write the raw data to this file, keeping the results of other benchmarks
    #[arg(long)]
    out: Option<PathBuf>,
}

/// A read mode of kvd, or etcd with linearizable reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Subject {
    Lease,
    Linearizable,
    Local,
    Etcd,
}

impl Subject {
    fn title(self) -> &'static str {
        match self {
            Subject::Lease => "`lease`",
            Subject::Linearizable => "`linearizable`",
            Subject::Local => "`local`",
            Subject::Etcd => "etcd",
        }
    }

    fn system(self) -> System {
        if self == Subject::Etcd { System::Etcd } else { System::Kvd }
    }

    fn reads(self) -> ReadMode {
        match self {
            Subject::Lease => ReadMode::Lease,
            Subject::Linearizable | Subject::Etcd => ReadMode::Linearizable,
            Subject::Local => ReadMode::Local,
        }
    }

    fn supports(self, workload: Workload) -> bool {
        self != Subject::Etcd || workload.is_in_etcd()
    }
}

/// Returns the selected values in their usual order, or all values if none is selected.
fn selected<T: ValueEnum + Copy + PartialEq>(chosen: &[T]) -> Vec<T> {
    T::value_variants().iter().copied().filter(|value| chosen.is_empty() || chosen.contains(value)).collect()
}

/// Runs the benchmark and prints a Markdown table for each delay. Only one cluster is under load at a time.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let start = Instant::now();
    let subjects = selected(&options.subjects);
    let mut workloads = selected(&options.workloads);
    workloads.retain(|workload| subjects.iter().any(|subject| subject.supports(*workload)));
    ensure!(!workloads.is_empty(), "etcd has only the workloads `get` and `zipf`; select one of them, or kvd");

    let mut lab = Lab::on_disk(network, None);
    let delay = Delay::default();
    let mut versions = BTreeMap::new();
    let mut clusters = Vec::new();
    for &subject in &subjects {
        let program = if subject == Subject::Etcd { "etcd".into() } else { options.bin_dir.join("kvd") };
        let version = results::version(&program)?;
        anstream::println!("- {}: {version}", subject.title());
        versions.insert(subject, version);

        let group = start_cluster(&mut lab, &delay, subject, &workloads, options);
        clusters.push((subject, group.with_context(|| format!("cannot start {}", subject.title()))?));
    }

    let mut tables = Vec::new();
    for &rtt_ms in &options.rtt_ms {
        delay.set_rtt(Duration::from_secs_f64(rtt_ms / 1_000.0));
        let measured_rtt_ms = delay.measure_rtt().context("cannot measure the round trip")?.as_secs_f64() * 1_000.0;
        let seconds = options.seconds.unwrap_or(if rtt_ms == JUDGED_RTT_MS { 1.0 } else { 0.5 });
        let window = Duration::from_secs_f64(seconds);

        let mut rows = Vec::new();
        for &workload in &workloads {
            let row = measure_row(workload, &clusters, window, measured_rtt_ms, options);
            rows.push(row.with_context(|| format!("{workload:?} at {rtt_ms} ms"))?);
        }
        let longest_writes_s = measure_stalls(&clusters, options)?;

        let table = Table { rtt_ms, measured_rtt_ms, rows, longest_writes_s };
        table.print(&subjects);
        tables.push(table);
    }

    let seconds = start.elapsed().as_secs();
    anstream::eprintln!("leases took {seconds} s");
    let Some(file) = &options.out else { return Ok(()) };
    let part = json!({ "commit": summary::commit(), "seconds": seconds, "versions": versions, "tables": tables });
    results::record(file, "leases".to_owned(), part)
}

/// Starts a subject's cluster, and loads the keys of the workloads.
fn start_cluster(
    lab: &mut Lab,
    delay: &Delay,
    subject: Subject,
    workloads: &[Workload],
    options: &Options,
) -> anyhow::Result<Group> {
    let setup = Setup { reads: subject.reads(), ..Setup::of(&options.bin_dir) };
    let group = cluster::start_with(lab, delay, subject.system(), setup, KEYS)?;

    for workload in workloads.iter().filter(|workload| subject.supports(**workload)) {
        workload.load(&group)?;
    }
    group.settle().map_err(Error::msg)?;
    Ok(group)
}

/// Measures a workload in each cluster that supports it.
fn measure_row(
    workload: Workload,
    clusters: &[(Subject, Group)],
    window: Duration,
    rtt_ms: f64,
    options: &Options,
) -> anyhow::Result<Row> {
    let sides = Vec::from_iter(clusters.iter().filter(|(subject, _)| subject.supports(workload)));
    let by_side = alternate(options.rounds.into(), &sides, |_, (subject, group)| {
        until_valid("the leader changed", || measure_round(workload, group, window, options.clients))
            .with_context(|| subject.title())
    })?;

    let mut cells = BTreeMap::new();
    for ((subject, _), rounds) in sides.into_iter().zip(by_side) {
        let has_covered_reads = rounds.iter().any(|round| round.lease_reads.covered > 0);
        ensure!(has_covered_reads || *subject != Subject::Lease, "expected reads under a lease, found none");
        cells.insert(*subject, Cell::of(&rounds, rtt_ms)?);
    }
    Ok(Row { workload, cells })
}

/// Measures a workload once. Returns `None` if the leader has changed, because the roles are then wrong.
fn measure_round(workload: Workload, group: &Group, window: Duration, clients: u16) -> anyhow::Result<Option<Round>> {
    let leader = group.leader().context("the cluster has no leader")?;
    let members = (0..group.size()).cycle().take(group.size() * usize::from(clients));
    let clients = Vec::from_iter(members.map(|member| {
        let role = if member == leader { Role::Leader } else { Role::Follower };
        let mut session = Session::new(workload, group, member);
        move || session.perform().map(|request| (role, request))
    }));

    // The pauses are the same at every delay. Shorter pauses would saturate a small machine, because most reads do not wait.
    let pace = Duration::from_secs_f64(JUDGED_RTT_MS / 1_000.0);
    let benchmark = || group.committing(group.system, Work::MostlyRead, || busy_clients::sample(clients, pace, window));
    let (sampled, by_member) = if group.has_leases() {
        group.acquire_leases().map_err(Error::msg)?;
        group.counting_lease_reads(benchmark).map_err(Error::msg)?
    } else {
        (benchmark(), Vec::new())
    };
    let (samples, _) = sampled??;
    if group.leader() != Some(leader) {
        return Ok(None);
    }

    let mut lease_reads = LeaseReads::default();
    for (at, reads) in by_member.into_iter().enumerate() {
        // A round in which a member loses its lease still counts, so that the results show the loss.
        ensure!(reads.all() > 0, "expected reads at the level `lease` at {}, found none", group.name(at));
        lease_reads += reads;
    }
    Ok(Some(Round { samples, lease_reads }))
}

/// Returns each subject's longest write in each round, in seconds.
fn measure_stalls(clusters: &[(Subject, Group)], options: &Options) -> anyhow::Result<BTreeMap<Subject, Vec<f64>>> {
    let by_side = alternate(options.rounds.into(), clusters, |round, (subject, group)| {
        let longest =
            until_valid("the leader changed or the follower lost its lease", || stall::longest_write(group, round));
        Ok(longest.with_context(|| format!("pausing a follower of {}", subject.title()))?.as_secs_f64())
    })?;
    Ok(clusters.iter().map(|(subject, _)| *subject).zip(by_side).collect())
}

/// Repeats a measurement while it returns `None`, for which `reason` is the explanation.
fn until_valid<T>(reason: &str, mut measure: impl FnMut() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    for _ in 0..ATTEMPTS {
        match measure()? {
            Some(result) => return Ok(result),
            None => anstream::eprintln!("a measurement is discarded, because {reason}"),
        }
    }
    bail!("{reason} in each of {ATTEMPTS} attempts; run the benchmark on a quiet machine")
}
