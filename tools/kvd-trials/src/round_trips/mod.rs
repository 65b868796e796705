//! Measures how many round trips between members an operation takes, compared with etcd and an earlier kvd. The clients are
//! beside their member, so only the links between members have a delay.
//!
//! | Module | Purpose |
//! |---|---|
//! | `operations` | the operations, their targets, and the checks of their replies |
//! | `cluster` | starting a cluster behind relays, and choosing the clients' member and keys |
//! | `busy_clients` | one measurement |
//! | `report` | the results and their tables |
//! | `read_mostly` | a second benchmark on such clusters, which compares the read modes |

mod busy_clients;
mod cluster;
mod operations;
pub(crate) mod read_mostly;
mod report;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::ValueEnum;
use kvd_testkit::Network;
use serde::Serialize;
use serde_json::json;

use self::cluster::{Entry, Role, Subscriber};
use self::operations::{Operation, Session};
use self::report::{Cell, Row};
use crate::group::Group;
use crate::lab::Lab;
use crate::relay::Delay;
use crate::rounds::alternate;
use crate::systems::System;
use crate::{results, summary};

/// The delay and the number of clients to which the targets apply.
const JUDGED_RTT_MS: f64 = 20.0;
const JUDGED_CLIENTS: u16 = 16;

/// How often a case is measured before the benchmark gives up, if leaders keep changing.
const ATTEMPTS: usize = 3;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries under test
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// The directory of an earlier version's binaries, which alternate with those under test
    #[arg(long, required_if_eq("subjects", "baseline"))]
    baseline: Option<PathBuf>,
    /// Measure only these subjects
    #[arg(long, value_enum, value_delimiter = ',')]
    subjects: Vec<Subject>,
    /// Measure only these operations
    #[arg(long, value_enum, value_delimiter = ',')]
    operations: Vec<Operation>,
    /// The roles of the member that the clients connect to
    #[arg(long, value_enum, value_delimiter = ',', default_value = "leader,follower")]
    at: Vec<Role>,
    /// The round-trip times between members
    #[arg(long, value_delimiter = ',', default_value = "20,2", value_parser = crate::positive)]
    rtt_ms: Vec<f64>,
    /// The numbers of clients [default: 1,16,128, or 16 for an operation without a target]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..))]
    clients: Vec<u16>,
    /// The duration of each measurement [default: 1 with 16 clients at 20 ms, otherwise 0.25]
    #[arg(long, value_parser = crate::positive)]
    seconds: Option<f64>,
    /// The number of repetitions; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Write the raw data to this file, keeping the results of other benchmarks
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Subject {
    Kvd,
    Baseline,
    Etcd,
}

impl Subject {
    fn title(self) -> &'static str {
        match self {
            Subject::Kvd => "kvd",
            Subject::Baseline => "Baseline",
            Subject::Etcd => "etcd",
        }
    }

    fn supports(self, operation: Operation) -> bool {
        self != Subject::Etcd || operation.is_in_etcd()
    }
}

/// One row of a table.
#[derive(Clone, Copy, Debug, Serialize)]
struct Case {
    operation: Operation,
    rtt_ms: f64,
    clients: u16,
}

impl Case {
    fn is_judged(self) -> bool {
        self.rtt_ms == JUDGED_RTT_MS && self.clients == JUDGED_CLIENTS
    }

    fn targets(self) -> Option<[f64; 2]> {
        self.operation.targets().filter(|_| self.is_judged())
    }
}

impl Options {
    fn operations(&self) -> &[Operation] {
        if self.operations.is_empty() { Operation::value_variants() } else { &self.operations }
    }

    /// Returns the selected subjects that support any selected operation.
    fn subjects(&self) -> Vec<Subject> {
        let mut subjects = Subject::value_variants().to_vec();
        subjects.retain(|subject| self.subjects.is_empty() || self.subjects.contains(subject));
        subjects.retain(|subject| *subject != Subject::Baseline || self.baseline.is_some());
        subjects.retain(|subject| self.operations().iter().any(|operation| subject.supports(*operation)));
        subjects
    }

    fn clients(&self, operation: Operation) -> &[u16] {
        match &self.clients[..] {
            [] if operation.targets().is_some() => &[1, JUDGED_CLIENTS, 128],
            [] => &[JUDGED_CLIENTS],
            chosen => chosen,
        }
    }

    fn window(&self, case: Case) -> Duration {
        Duration::from_secs_f64(self.seconds.unwrap_or(if case.is_judged() { 1.0 } else { 0.25 }))
    }

    fn bin_dir(&self, subject: Subject) -> &Path {
        self.baseline.as_ref().filter(|_| subject == Subject::Baseline).unwrap_or(&self.bin_dir)
    }
}

/// Runs the benchmark and prints a Markdown table for each delay. Only one cluster is under load at a time.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let start = Instant::now();
    let subjects = options.subjects();
    ensure!(!subjects.is_empty(), "etcd has only the operations `write` and `read`; select one of them, or kvd");

    let mut versions = BTreeMap::new();
    for &subject in &subjects {
        let program = if subject == Subject::Etcd { "etcd".into() } else { options.bin_dir(subject).join("kvd") };
        versions.insert(subject, results::version(&program)?);
    }
    report::print_versions(&versions);

    let delay = Delay::default();
    let clusters = start_clusters(&mut Lab::on_disk(network, None), &delay, &subjects, options)?;

    let mut rows = Vec::new();
    for &rtt_ms in &options.rtt_ms {
        delay.set_rtt(Duration::from_secs_f64(rtt_ms / 1_000.0));
        let measured_rtt_ms = delay.measure_rtt().context("cannot measure the round trip")?.as_secs_f64() * 1_000.0;
        report::print_head(rtt_ms, measured_rtt_ms, &options.at, &subjects);

        for &operation in options.operations() {
            let is_suitable = |(subject, group): &&(Subject, Group)| {
                subject.supports(operation) && group.setup.partitions.is_some() == operation.needs_partitions()
            };
            let suitable = Vec::from_iter(clusters.iter().filter(is_suitable));
            for &clients in options.clients(operation).iter().filter(|_| !suitable.is_empty()) {
                let case = Case { operation, rtt_ms, clients };
                let row = measure(case, measured_rtt_ms, &suitable, options).with_context(|| format!("{case:?}"))?;
                anstream::println!("{}", row.format(&subjects));
                rows.push(row);
            }
        }
    }

    let seconds = start.elapsed().as_secs();
    anstream::eprintln!("round-trips took {seconds} s");
    let Some(file) = &options.out else { return Ok(()) };
    let part = json!({ "commit": summary::commit(), "seconds": seconds, "versions": versions, "rows": rows });
    results::record(file, "round-trips".to_owned(), part)
}

/// Starts the clusters that the selected operations need: with partitions, without them, or both.
fn start_clusters(
    lab: &mut Lab,
    delay: &Delay,
    subjects: &[Subject],
    options: &Options,
) -> anyhow::Result<Vec<(Subject, Group)>> {
    let mut clusters = Vec::new();
    for &subject in subjects {
        let system = if subject == Subject::Etcd { System::Etcd } else { System::Kvd };
        for has_partitions in [false, true] {
            let needs_cluster =
                |operation: &Operation| subject.supports(*operation) && operation.needs_partitions() == has_partitions;
            if options.operations().iter().any(needs_cluster) {
                let group = cluster::start(lab, delay, system, options.bin_dir(subject), has_partitions);
                clusters.push((subject, group.with_context(|| format!("cannot start {}", subject.title()))?));
            }
        }
    }
    Ok(clusters)
}

/// Measures a case in each cluster and role. Starts again if a leader changes meanwhile, because the roles are then wrong.
fn measure(case: Case, rtt_ms: f64, clusters: &[&(Subject, Group)], options: &Options) -> anyhow::Result<Row> {
    let mut sides = Vec::new();
    for (subject, group) in clusters {
        sides.extend(options.at.iter().map(|role| (*subject, group, *role)));
    }
    let find_entries = || -> anyhow::Result<Vec<Entry>> {
        sides.iter().map(|(_, group, role)| cluster::entry(group, *role)).collect()
    };

    let publishing = clusters.iter().filter(|_| case.operation == Operation::PartitionedPublish);
    let _subscribers = publishing.map(|(_, group)| Subscriber::connect(group)).collect::<anyhow::Result<Vec<_>>>()?;

    for _ in 0..ATTEMPTS {
        let entries = find_entries()?;
        let entered = Vec::from_iter(sides.iter().zip(&entries));
        let by_side = alternate(options.rounds.into(), &entered, |_, ((subject, group, role), entry)| {
            let keys = entry.keys.iter().cycle().take(case.clients.into());
            let sessions = keys.map(|key| Session::new(case.operation, group, entry.member, *key)).collect();
            let rtt = Duration::from_secs_f64(case.rtt_ms / 1_000.0);
            busy_clients::measure(sessions, rtt, options.window(case)).with_context(|| format!("{subject:?}, {role:?}"))
        });

        if find_entries()? == entries {
            let cells = sides.iter().zip(by_side?);
            let cells = cells.map(|((subject, _, role), rounds)| Cell::of(*subject, *role, &rounds, rtt_ms));
            return Ok(Row { case, measured_rtt_ms: rtt_ms, cells: cells.collect() });
        }
        anstream::eprintln!("a leader has changed, so {case:?} starts again");
    }
    bail!("a leader changed in each of {ATTEMPTS} attempts; run the benchmark on a quiet machine")
}
