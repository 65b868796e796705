//! Performs one fault test run: creates a cluster, and injects one fault per round until the time is up or a check
//! fails.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use kvd_testkit::Network;
use kvd_types::Partitions;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::clients::RoundContext;
use crate::faults::{Fault, Injection, LARGE_STORE_MB};
use crate::group::Group;
use crate::lab::Lab;
use crate::logs::Logs;
use crate::metrics::Counters;
use crate::preload;
use crate::round::{Outcome, during};
use crate::summary::{self, Run};
use crate::systems::{ReadMode, Setup, System};
use crate::time::pass;

/// The largest partition count for which the test uses five nodes by default and sends requests that lock all
/// partitions.
const FEW_PARTITIONS: u16 = 8;

/// The longest round trip at which the test sends requests that lock all partitions.
const NEAR_RTT_MS: u32 = 10;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries under test
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// Start no further round after this many seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Determines the order of the faults and their targets
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of members [default: 5 with up to 8 partitions, otherwise 3]
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..100))]
    members: Option<u8>,
    /// Split the store into this many partitions
    #[arg(long, value_parser = crate::partitions)]
    partitions: Option<Partitions>,
    /// The members' read mode. With `lease` and no partitions, the run fails unless leases cover most reads
    #[arg(long, value_enum, default_value_t)]
    reads: ReadMode,
    /// Preload this many MB. From 256 on, the first two faults are FarBehind and Wipe, however long they take
    #[arg(long, default_value_t = 32)]
    store_mb: u32,
    /// Limit each machine's link to this many Mbit/s once the store is loaded
    #[arg(long)]
    link_mbit: Option<u32>,
    /// The round-trip time between members, from the start. Unless it is 0, the run fails if batches do not overlap
    #[arg(long, default_value_t = 0)]
    rtt_ms: u32,
    /// Inject only these faults, in this order
    #[arg(long, value_enum, value_delimiter = ',', ignore_case = true, value_name = "NAME")]
    fault: Vec<Fault>,
    /// Inject these faults first, and then the others. Their time does not count towards --seconds
    #[arg(long, value_enum, value_delimiter = ',', ignore_case = true, value_name = "NAME")]
    #[arg(conflicts_with_all = ["fault", "plant"])]
    begin_with: Vec<Fault>,
    /// The system under test
    #[arg(long, value_enum, default_value_t = System::Kvd)]
    system: System,
    /// Inject a bug that the run must find; needs a kvd that was built with the feature `failpoints`
    #[arg(long, value_parser = ["shown-before-majority", "nothing-taken-back", "read-unconfirmed", "own-clock"])]
    plant: Option<String>,
    /// Append the run to this JSON file
    #[arg(long)]
    summary: Option<PathBuf>,
    /// Keep the logs of a failed run under this directory
    #[arg(long, default_value = "target/cluster-logs")]
    log_dir: PathBuf,
}

impl Options {
    fn has_few_partitions(&self) -> bool {
        self.partitions.is_some_and(|partitions| partitions.count() <= FEW_PARTITIONS)
    }

    /// Names the run in the output, where the lines of concurrent runs are interleaved.
    fn name(&self, members: u8) -> String {
        let optional = [
            self.partitions.map(|partitions| format!("-{}partitions", partitions.count())),
            self.reads.name().map(|name| format!("-{name}")),
            (self.store_mb >= LARGE_STORE_MB).then(|| format!("-{}MB", self.store_mb)),
            (self.rtt_ms > 0).then(|| format!("-{}ms", self.rtt_ms)),
        ];
        format!("seed{}-{members}members{}", self.seed, String::from_iter(optional.into_iter().flatten()))
    }
}

/// Performs one fault test run. Fails if a check fails, or if an injected bug goes undetected.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let is_kvd = options.system == System::Kvd;
    ensure!(options.partitions.is_none() || is_kvd, "only kvd has partitions");
    ensure!(options.reads == ReadMode::Linearizable || is_kvd, "only kvd has read modes");
    if options.plant.is_some() {
        let kvd = options.bin_dir.join("kvd");
        let binary = fs::read(&kvd).with_context(|| format!("cannot read {}", kvd.display()))?;
        let can_inject = String::from_utf8_lossy(&binary).contains("KVD_PLANTED");
        ensure!(can_inject, "{} cannot inject bugs; use `make cluster-faults PLANT=NAME`", kvd.display());
    }

    let members = options.members.unwrap_or(if options.has_few_partitions() { 5 } else { 3 });
    let name = options.name(members);
    let mut lab = Lab::new(network);
    lab.logs = Some(Logs::create(&options.log_dir, &name).context("cannot create the log directory")?);
    for _ in 0..members {
        lab.add();
    }

    let setup = Setup {
        plant: options.plant.clone(),
        partitions: options.partitions,
        reads: options.reads,
        store_mb: if is_kvd { options.store_mb } else { 0 },
        ..Setup::of(&options.bin_dir)
    };
    let group = Group { lab, system: options.system, setup };
    let mut random = SmallRng::seed_from_u64(options.seed);
    let schedule =
        Fault::schedule(&group, &options.fault, &options.begin_with, &mut random).map_err(anyhow::Error::msg)?;

    let mut run = Run {
        system: format!("{:?}", options.system).to_lowercase(),
        planted: options.plant.clone(),
        members,
        partitions: options.partitions.map(|partitions| partitions.count()),
        reads: options.reads.name().map(str::to_owned),
        store_mb: group.setup.store_mb.into(),
        commit: summary::commit(),
        seed: options.seed,
        ..Run::default()
    };

    let created = Instant::now();
    run.flaw = prepare(&group, options, &mut run).err().map(|why| format!("before the first fault: {why}"));
    let rtt = if options.rtt_ms > 0 { format!(", measured round trip {} ms", run.rtt_ms) } else { String::new() };
    let rate = options.link_mbit.map_or(String::new(), |_| format!(", measured rate {} Mbit/s", run.link_mbit));
    anstream::println!("{name}: setup took {:.1?}{rtt}{rate}", created.elapsed());

    let start = Instant::now();
    let large_store_rounds = if group.setup.store_mb >= LARGE_STORE_MB { 2 } else { 0 };
    let opening_rounds = options.begin_with.len() as u64;
    let rounds_min = (opening_rounds + large_store_rounds).max(1);
    let mut timed_from = start;
    let mut counters = Counters::default();
    for fault in schedule.into_iter().cycle() {
        if run.flaw.is_some() || run.rounds >= rounds_min && timed_from.elapsed().as_secs() >= options.seconds {
            break;
        }

        let round_start = Instant::now();
        let (outcome, checked) = round(&group, options, fault, &mut random);
        let verdict = if checked.is_ok() { "ok" } else { "FAILED" };
        anstream::println!("{name}: {fault:?} {verdict} in {:.0?}: {outcome}", round_start.elapsed());

        run.rounds += 1;
        run.acknowledged += outcome.acknowledged;
        run.unknown += outcome.unknown;
        run.transfers += outcome.across.transfers;
        run.checked_sums += outcome.across.sums;
        counters += outcome.counters;
        *run.faults.entry(format!("{fault:?}")).or_default() += 1;
        run.flaw = checked.err().map(|why| format!("{fault:?}: {why}"));
        if run.rounds == opening_rounds {
            timed_from = Instant::now();
        }
    }
    run.seconds = start.elapsed().as_secs();

    run.batches = counters.batches.all;
    run.overlapping_percent = counters.batches.percent();
    run.lease_reads = counters.lease_reads.all();
    run.covered_percent = counters.lease_reads.percent();
    let untested = expect_tested(&group, options, counters).err();

    let Run { rounds, acknowledged, flaw, .. } = run.clone();
    if let Some(file) = &options.summary {
        summary::add(file, Run { flaw: run.flaw.or_else(|| untested.clone()), ..run })?;
    }

    match (flaw, &options.plant) {
        (Some(flaw), None) => return Err(failure(&group, &format!("{name}: {flaw}"))),
        (Some(flaw), Some(bug)) if rounds == 0 => bail!("{name}: {bug} was not tested: {flaw}"),
        (Some(flaw), Some(bug)) => anstream::println!("{name}: found {bug}: {flaw}"),
        (None, Some(bug)) => bail!("{name}: {bug} was not found in {rounds} rounds"),
        (None, None) if untested.is_some() => {}
        (None, None) => anstream::println!("{name}: passed {rounds} rounds with {acknowledged} acknowledged writes"),
    }
    group.lab.logs.iter().try_for_each(Logs::remove).context("cannot remove the log directory")?;
    untested.map_or(Ok(()), |why| Err(anyhow!("{name}: every round passed, but {why}")))
}

/// Fails unless a run has tested what its options are for: overlapping batches with a delay, and reads under a lease.
fn expect_tested(group: &Group, options: &Options, counters: Counters) -> Result<(), String> {
    // A run with an injected bug must not mistake such a failure for that bug.
    if options.system != System::Kvd || options.plant.is_some() {
        return Ok(());
    }

    if options.rtt_ms > 0 {
        counters.batches.expect_overlap()?;
    }
    if group.has_leases() {
        counters.lease_reads.expect_most_covered()?;
    }
    Ok(())
}

/// Prints each member's status and the end of the logs, and returns the error for a failed check.
pub(crate) fn failure(group: &Group, flaw: &str) -> anyhow::Error {
    if let Some(logs) = &group.lab.logs {
        logs.note(flaw);
        if group.system == System::Kvd {
            for at in 0..group.size() {
                group.lab.note(at, &format!("{:?}", group.health(at)));
                group.lab.note(at, &format!("{:?}", group.client_with_timeout(at, Duration::from_secs(2)).cluster()));
            }
        }

        // Wait for the copied log files to catch up with the members' own logs.
        pass(Duration::from_millis(500));
        anstream::eprintln!("{}", logs.excerpt().unwrap_or_else(|error| format!("cannot read the logs: {error}")));
    }
    anyhow!("{flaw}")
}

/// Applies the network delay and bandwidth limit, creates the cluster and loads the initial data.
fn prepare(group: &Group, options: &Options, run: &mut Run) -> Result<(), String> {
    let unmeasured = |error| format!("cannot measure the link: {error}");
    if options.rtt_ms > 0 {
        group.lab.delay_links(options.rtt_ms);
        run.rtt_ms = group.lab.measure_rtt(0, 1).map_err(unmeasured)?.as_millis() as u64;
    }
    group.system.begin(&group.lab, &group.setup)?;

    if group.system == System::Kvd {
        group.settle()?;
        preload::write(group)?;
        group.settle()?;
    }
    if group.has_leases() {
        group.probe_leases()?;
    }

    if let Some(mbit) = options.link_mbit {
        group.lab.limit_links(mbit);
        run.link_mbit = group.lab.measure_rate().map_err(unmeasured)?.into();
    }
    Ok(())
}

/// Injects one fault under load, checks the results, and tests the redundancy that the cluster then reports.
fn round(group: &Group, options: &Options, fault: Fault, random: &mut SmallRng) -> (Outcome, Result<(), String>) {
    if let Some(logs) = &group.lab.logs {
        logs.note(&format!("round of {fault:?}"));
    }

    let is_kvd = group.system == System::Kvd;
    let mut target = random.random_range(0..group.size());
    let mut addresses = group.addresses();
    if fault == Fault::Moves {
        // A removed node exits, so direct the clients to the other nodes first, as an operator would.
        addresses.remove(target);
    }

    let context = RoundContext::new(group.system, group.setup.partitions, addresses, random.random::<u32>().into());
    // Send requests that lock every partition only if they finish quickly. Otherwise they would block all other clients
    // for most of the round.
    let is_quick = options.has_few_partitions() && options.rtt_ms <= NEAR_RTT_MS && options.store_mb < LARGE_STORE_MB;
    // While a partition is slow or unreachable, such requests would also keep the other partitions locked.
    let holds_all = is_quick && !matches!(fault, Fault::NoQuorum | Fault::SlowFollower);
    let context = Arc::new(context);

    let (outcome, checked) = during(group, &context, holds_all, || {
        let mut injection = Injection { group, context: &context, random, target };
        let injected = injection.run(fault);
        target = injection.target;
        injected
    });

    let first_failure = context.failures.lock().unwrap_or_else(PoisonError::into_inner).1.take();
    let checked = checked.and_then(|()| match first_failure {
        Some(why) if fault == Fault::Moves => Err(format!("a request failed while replicas moved: {why}")),
        _ if is_kvd => group.prove_redundancy(target, random),
        _ => Ok(()),
    });
    (outcome, checked)
}
