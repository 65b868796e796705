//! A rolling upgrade under load, through two or more versions. After each version the cluster must have full redundancy.
//! A cluster that has no collections must refuse them until its last member is upgraded, and accept them afterwards.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kvd_testkit::Network;
use kvd_types::Partitions;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use crate::clients::{RoundContext, jobs, scripts, tags};
use crate::group::Group;
use crate::lab::Lab;
use crate::logs::Logs;
use crate::overlap::Batches;
use crate::round::{OptionalWorkloads, during};
use crate::settle::SETTLE;
use crate::systems::{Setup, System};
use crate::time::{pass, until};
use crate::{preload, summary, trial};

const MEMBERS: usize = 3;

const STORE_MB: u32 = 4;

/// Older versions expire keys up to a second early when leadership moves.
const OLD_EXPIRY_TOLERANCE: Duration = Duration::from_millis(1_500);

/// How long the cluster serves clients after each member's upgrade, before the next member is upgraded.
const MIXED: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directories of each version's binaries, oldest first
    #[arg(long, value_delimiter = ',', required = true)]
    versions: Vec<PathBuf>,
    /// Split the store into this many partitions
    #[arg(long, value_parser = crate::partitions)]
    partitions: Option<Partitions>,
    /// The round-trip time between members. Unless it is 0, batches must overlap after the upgrade
    #[arg(long, default_value_t = 0)]
    rtt_ms: u32,
    /// A text that must be logged once all members run the last version, and not before
    #[arg(long)]
    logs: Option<String>,
    /// Keep the logs of a failed upgrade under this directory
    #[arg(long, default_value = "target/cluster-logs")]
    log_dir: PathBuf,
}

/// Upgrades a new cluster from the first version to the last.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    ensure!(options.versions.len() > 1, "expected at least two directories in --versions, found one");

    let mut lab = Lab::new(network);
    lab.logs = Some(Logs::create(&options.log_dir, "upgrade").context("cannot create the log directory")?);
    for _ in 0..MEMBERS {
        lab.add();
    }
    let setup = Setup { partitions: options.partitions, store_mb: STORE_MB, ..Setup::of(&options.versions[0]) };
    let mut group = Group { lab, system: System::Kvd, setup };

    upgrade_all(&mut group, options).map_err(|flaw| trial::failure(&group, &flaw))?;
    let partitions = options.partitions.map_or("no".to_owned(), |partitions| partitions.count().to_string());
    anstream::println!(
        "passed: {} versions, {partitions} partitions, at {}",
        options.versions.len(),
        summary::commit()
    );
    group.lab.logs.iter().try_for_each(Logs::remove).context("cannot remove the log directory")
}

fn upgrade_all(group: &mut Group, options: &Options) -> Result<(), String> {
    let has_delay = options.rtt_ms > 0;
    if has_delay {
        group.lab.delay_links(options.rtt_ms);
    }
    System::Kvd.begin(&group.lab, &group.setup)?;
    group.settle()?;
    preload::write(group)?;

    for (step, version) in options.versions.iter().enumerate().skip(1) {
        let is_last = step + 1 == options.versions.len();
        let last_logs = if is_last { options.logs.as_deref() } else { None };
        upgrade(group, version, step as u64, last_logs, has_delay)
            .map_err(|flaw| format!("{}: {flaw}", version.display()))?;
    }
    Ok(())
}

/// Restarts one member at a time with `version`, the leader last.
fn upgrade(group: &mut Group, version: &Path, step: u64, logs: Option<&str>, has_delay: bool) -> Result<(), String> {
    let has_scripts = scripts::are_supported(group.name(0))?;
    let has_jobs = jobs::are_accepted(group.name(0), "")?;
    version.clone_into(&mut group.setup.bin_dir);
    let leader = group.leader().ok_or("the cluster has no leader")?;
    let group = &*group;

    let mut context = RoundContext::new(System::Kvd, group.setup.partitions, group.addresses(), step);
    context.expiry_tolerance = OLD_EXPIRY_TOLERANCE;
    // Versions up to 0.5.0 can fail the checks of `batching`, because their followers show parts of a split batch early.
    let workloads = OptionalWorkloads { has_scripts, has_jobs, has_batching: false, holds_all: true };
    let (outcome, checked) = during(group, &Arc::new(context), workloads, || {
        for at in group.except(&[leader]).into_iter().chain([leader]) {
            if let Some(text) = logs.filter(|text| group.logs(text)) {
                return Err(format!("{text:?} was logged before {} was upgraded", group.name(at)));
            }
            if !has_jobs {
                expect_collections(group, false)?;
            }

            group.stop(at);
            group.start(&[at])?;
            // Check only the membership here. The health report may contain alarms about members that still run the
            // old version, so it is checked after all members are upgraded.
            until(group.recovery_limit(), || (0..MEMBERS).try_for_each(|at| group.check_membership(at))).map_err(
                |why| format!("the cluster has not recovered from the upgrade of {}: {why}", group.name(at)),
            )?;
            pass(MIXED);
        }
        if has_delay { until(SETTLE, || expect_overlap(group)) } else { Ok(()) }
    });
    anstream::println!("{}: {outcome}", version.display());
    checked?;

    if let Some(text) = logs.filter(|text| !group.logs(text)) {
        return Err(format!("no member has logged {text:?}"));
    }
    if !has_jobs {
        until(group.recovery_limit(), || expect_collections(group, true))?;
    }
    group.prove_redundancy(leader, &mut SmallRng::seed_from_u64(step))
}

/// Checks that batches have overlapped since the members restarted, unless their version does not count such batches.
fn expect_overlap(group: &Group) -> Result<(), String> {
    let mut total = Batches::default();
    for member in group.addresses() {
        match Batches::of_member(member).map_err(|error| format!("{member} does not report its metrics: {error}"))? {
            Some(batches) => total += batches,
            None => return Ok(()),
        }
    }
    total.expect_overlap()
}

/// Checks that every member accepts collections in every partition, or that none does.
fn expect_collections(group: &Group, are_expected: bool) -> Result<(), String> {
    for address in group.addresses() {
        for tag in tags(group.setup.partitions) {
            match (jobs::are_accepted(address, &tag)?, are_expected) {
                (true, false) => return Err(format!("{address} accepts a list while a member runs the older version")),
                (false, true) => return Err(format!("{address} refuses a list after the upgrade")),
                _ => {}
            }
        }
    }
    Ok(())
}
