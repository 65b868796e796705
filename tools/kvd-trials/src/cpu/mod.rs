//! Measures the CPU time of a request on loopback, summed over three servers, beside an earlier kvd and Valkey with two
//! replicas. A lone GET is also measured in each read mode, and on a standalone server. All servers share one core, and the
//! clients use another.
//!
//! | Module | Purpose |
//! |---|---|
//! | `cases` | the loads and their targets |
//! | `servers` | starting kvd and Valkey |
//! | `report` | the results and their tables |

mod cases;
mod report;
mod servers;

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::ValueEnum;
use kvd_testkit::Flavor;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;
use serde_json::json;

use self::cases::Case;
use self::report::{Cost, Row};
use self::servers::{Servers, Shape};
use crate::figures::VALUE_BYTES;
use crate::group::expect_commits;
use crate::leases::LeaseReads;
use crate::load::{self, Target, Work};
use crate::rounds::alternate;
use crate::systems::{ReadMode, System};
use crate::time::pass;
use crate::usage::CpuUsage;
use crate::{results, summary};

/// The number of keys that are loaded before the benchmark.
const KEYS: u64 = 2_000;

/// The time in which the clients connect, before a measurement begins.
const WARM_UP: Duration = Duration::from_millis(150);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries under test
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// The directory of an earlier version's binaries, which alternate with those under test
    #[arg(long, required_if_eq("subjects", "baseline"))]
    baseline: Option<PathBuf>,
    /// Measure only these subjects. Valkey needs the path of its server in VALKEY_SERVER
    #[arg(long, value_enum, value_delimiter = ',')]
    subjects: Vec<Subject>,
    /// Measure only these cases
    #[arg(long, value_enum, value_delimiter = ',')]
    cases: Vec<Case>,
    /// The duration of each measurement
    #[arg(long, default_value_t = 1.0, value_parser = crate::positive)]
    seconds: f64,
    /// The number of repetitions; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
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
    /// kvd with `lease` reads
    Lease,
    /// kvd with `local` reads
    Local,
    /// One kvd server without a cluster
    Standalone,
    /// Valkey with asynchronous replicas, and without persistence
    Valkey,
    /// Valkey with `appendfsync always` on all servers, and WAIT 1 after each write
    ValkeyDurable,
}

impl Subject {
    fn title(self) -> &'static str {
        match self {
            Subject::Kvd => "kvd",
            Subject::Baseline => "Baseline",
            Subject::Lease => "`lease`",
            Subject::Local => "`local`",
            Subject::Standalone => "Standalone",
            Subject::Valkey => "Valkey, asynchronous",
            Subject::ValkeyDurable => "Valkey, `appendfsync always` and WAIT 1",
        }
    }

    fn is_valkey(self) -> bool {
        matches!(self, Subject::Valkey | Subject::ValkeyDurable)
    }

    fn supports(self, case: Case) -> bool {
        match self {
            Subject::Kvd | Subject::Baseline => true,
            Subject::Lease | Subject::Local | Subject::Standalone => case.compares_read_modes(),
            Subject::Valkey | Subject::ValkeyDurable => case.is_in_valkey(),
        }
    }
}

impl Options {
    fn cases(&self) -> Vec<Case> {
        let all = Case::value_variants().iter().copied();
        all.filter(|case| self.cases.is_empty() || self.cases.contains(case)).collect()
    }

    /// Returns the selected subjects that support any of these cases.
    fn subjects(&self, cases: &[Case]) -> Vec<Subject> {
        let mut subjects = Subject::value_variants().to_vec();
        subjects.retain(|subject| self.subjects.is_empty() || self.subjects.contains(subject));
        subjects.retain(|subject| *subject != Subject::Baseline || self.baseline.is_some());
        subjects.retain(|subject| cases.iter().any(|case| subject.supports(*case)));
        subjects
    }

    fn bin_dir(&self, subject: Subject) -> &PathBuf {
        self.baseline.as_ref().filter(|_| subject == Subject::Baseline).unwrap_or(&self.bin_dir)
    }
}

/// Runs the benchmark and prints Markdown tables. Only one subject is under load at a time.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let start = Instant::now();
    let mut cases = options.cases();
    let subjects = options.subjects(&cases);
    ensure!(
        !subjects.is_empty(),
        "Valkey has only the cases `lone-set` and `busy-set`, and `lease`, `local` and `standalone` have only `lone-get` and \
         `lone-follower-get`; select one of them, or kvd"
    );
    cases.retain(|case| subjects.iter().any(|subject| subject.supports(*case)));
    let versions = print_versions(&subjects, options)?;

    let allowed = sched_getaffinity(None)?;
    let mut cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let (Some(client_core), Some(server_core)) = (cores.next(), cores.next_back()) else {
        bail!("expected at least two cores, found one");
    };

    let mut rows = Vec::new();
    let servers_of = |case: &Case| (case.shape(), case.compares_read_modes());
    for cases in cases.chunk_by(|left, right| servers_of(left) == servers_of(right)) {
        // The servers inherit the core of this thread, and so do the clients' threads later.
        pin(server_core)?;
        let mut running = Vec::new();
        for subject in options.subjects(cases) {
            running.push((subject, start_servers(subject, cases[0].shape(), options)?));
        }
        pin(client_core)?;

        for &case in cases {
            let sides = Vec::from_iter(running.iter().filter(|(subject, _)| subject.supports(case)));
            let by_side = alternate(options.rounds.into(), &sides, |_, (subject, servers)| {
                measure(case, *subject, servers, options).with_context(|| format!("{case:?} on {subject:?}"))
            })?;
            rows.push(Row { case, rounds: sides.iter().map(|(subject, _)| *subject).zip(by_side).collect() });
        }
    }
    report::print(&rows);

    let seconds = start.elapsed().as_secs();
    anstream::eprintln!("cpu took {seconds} s");
    let Some(file) = &options.out else { return Ok(()) };
    let part = json!({ "commit": summary::commit(), "seconds": seconds, "versions": versions, "rows": rows });
    results::record(file, "cpu".to_owned(), part)
}

/// Prints and returns the version of each subject.
fn print_versions(subjects: &[Subject], options: &Options) -> anyhow::Result<BTreeMap<Subject, String>> {
    let mut versions = BTreeMap::new();
    for &subject in subjects {
        let program = if subject.is_valkey() {
            ensure!(env::var_os("VALKEY_SERVER").is_some(), "set VALKEY_SERVER, or use `make bench-cluster ONLY=cpu`");
            Flavor::Valkey.server_program()
        } else {
            options.bin_dir(subject).join("kvd")
        };

        let version = results::version(&program)?;
        anstream::println!("- {}: {version}", subject.title());
        versions.insert(subject, version);
    }
    Ok(versions)
}

/// Restricts the calling thread to one core.
fn pin(core: usize) -> anyhow::Result<()> {
    let mut cores = CpuSet::new();
    cores.set(core);
    sched_setaffinity(None, &cores).with_context(|| format!("cannot move to core {core}"))
}

/// Starts a subject's servers, and loads the keys.
fn start_servers(subject: Subject, shape: Shape, options: &Options) -> anyhow::Result<Servers> {
    let bin_dir = options.bin_dir(subject);
    let servers = match subject {
        Subject::Kvd | Subject::Baseline => Servers::kvd(bin_dir, shape, ReadMode::Linearizable)?,
        Subject::Lease => Servers::kvd(bin_dir, shape, ReadMode::Lease)?,
        Subject::Local => Servers::kvd(bin_dir, shape, ReadMode::Local)?,
        Subject::Standalone => Servers::standalone(bin_dir, shape)?,
        Subject::Valkey | Subject::ValkeyDurable => Servers::valkey(subject == Subject::ValkeyDurable)?,
    };
    load::fill(System::Kvd, &servers.addresses()?[..1], KEYS, VALUE_BYTES);
    Ok(servers)
}

/// Measures one round. With partitions, the clients connect to all nodes, and each client uses all partitions.
fn measure(case: Case, subject: Subject, servers: &Servers, options: &Options) -> anyhow::Result<Cost> {
    let has_partitions = case.shape() == Shape::Partitioned;
    let addresses = servers.addresses()?;
    let is_at_follower = case.is_at_follower() && subject != Subject::Standalone;
    let members = if has_partitions { &addresses[..] } else { &addresses[usize::from(is_at_follower)..][..1] };
    let keys = Vec::from_iter(0..KEYS);
    let clients = members.iter().cycle().take(case.clients()).map(|member| Target { member: *member, keys: &keys });
    let clients = Vec::from_iter(clients);
    let work = match subject {
        Subject::ValkeyDurable => Work::WriteAndWait,
        _ if case.writes() => Work::Write,
        _ => Work::Read,
    };

    let covered_before = (subject == Subject::Lease).then(|| servers.covered_reads()).transpose()?;
    let observe = || {
        pass(WARM_UP);
        CpuUsage::of_processes(servers.processes(), Duration::from_secs_f64(options.seconds))
    };
    let benchmark = || load::during(|ended| load::run(System::Kvd, &clients, work, VALUE_BYTES, None, ended), observe);
    let (load, usage) = match servers.rest_client()?.filter(|_| case.writes()) {
        Some(client) => expect_commits(&client, has_partitions, benchmark)?,
        None => benchmark(),
    };
    if let Some((_, error)) = load.failures.first() {
        bail!("a request failed: {error}");
    }
    ensure!(servers.addresses()? == addresses, "the leader has changed; run the benchmark on a quiet machine");
    if let Some(before) = covered_before {
        let covered = servers.covered_reads()? - before;
        let other = (load.count() as u64).saturating_sub(covered);
        LeaseReads { covered, other }.expect_most_covered().map_err(anyhow::Error::msg)?;
    }

    let usage = usage?;
    let load = load.within(&usage.time);
    ensure!(load.count() > 0, "no request completed in {} s", options.seconds);
    Ok(Cost {
        cpu_us: usage.percent() / 100.0 * 1e6 / load.rate(),
        wake_ups: usage.wake_ups as f64 / load.count() as f64,
        per_second: load.rate().round(),
    })
}
