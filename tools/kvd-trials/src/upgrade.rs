//! A rolling upgrade under load, from one version to the next. Afterwards the cluster must have full redundancy.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kvd_testkit::Network;
use kvd_types::Partitions;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use crate::clients::RoundContext;
use crate::group::Group;
use crate::lab::Lab;
use crate::logs::Logs;
use crate::overlap::Batches;
use crate::round::during;
use crate::settle::SETTLE;
use crate::systems::{ReadMode, Setup, System};
use crate::time::{pass, until};
use crate::{preload, summary, trial};

const MEMBERS: usize = 3;

const SEED: u64 = 1;

const STORE_MB: u32 = 4;

/// How long the cluster serves clients after each member's upgrade, before the next member is upgraded.
const MIXED: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the binaries that the cluster starts with
    #[arg(long)]
    from: PathBuf,
    /// The directory of the binaries that the cluster is upgraded to
    #[arg(long)]
    to: PathBuf,
    /// Split the store into this many partitions
    #[arg(long, value_parser = crate::partitions)]
    partitions: Option<Partitions>,
    /// The members' read mode. With `lease` and no partitions, leases must cover most reads after the upgrade
    #[arg(long, value_enum, default_value_t)]
    reads: ReadMode,
    /// The round-trip time between members. Unless it is 0, batches must overlap after the upgrade
    #[arg(long, default_value_t = 0)]
    rtt_ms: u32,
    /// A text that must be logged once all members are upgraded, and not before
    #[arg(long)]
    logs: Option<String>,
    /// Keep the logs of a failed upgrade under this directory
    #[arg(long, default_value = "target/cluster-logs")]
    log_dir: PathBuf,
}

/// Creates a cluster and upgrades it.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let mut lab = Lab::new(network);
    lab.logs = Some(Logs::create(&options.log_dir, "upgrade").context("cannot create the log directory")?);
    for _ in 0..MEMBERS {
        lab.add();
    }
    let setup =
        Setup { partitions: options.partitions, reads: options.reads, store_mb: STORE_MB, ..Setup::of(&options.from) };
    let mut group = Group { lab, system: System::Kvd, setup };

    start_and_upgrade(&mut group, options).map_err(|flaw| trial::failure(&group, &flaw))?;
    let partitions = options.partitions.map_or("no".to_owned(), |partitions| partitions.count().to_string());
    let reads = options.reads.name().map_or(String::new(), |name| format!(", {name} reads"));
    anstream::println!("passed: {partitions} partitions{reads}, at {}", summary::commit());
    group.lab.logs.iter().try_for_each(Logs::remove).context("cannot remove the log directory")
}

fn start_and_upgrade(group: &mut Group, options: &Options) -> Result<(), String> {
    if options.rtt_ms > 0 {
        group.lab.delay_links(options.rtt_ms);
    }
    System::Kvd.begin(&group.lab, &group.setup)?;
    group.settle()?;
    preload::write(group)?;

    upgrade(group, options)
}

/// Restarts one member at a time with the new version, the leader last.
fn upgrade(group: &mut Group, options: &Options) -> Result<(), String> {
    let logs = options.logs.as_deref();
    options.to.clone_into(&mut group.setup.bin_dir);
    let leader = group.leader().ok_or("the cluster has no leader")?;
    let group = &*group;

    let context = RoundContext::new(System::Kvd, group.setup.partitions, group.addresses(), SEED);
    let holds_all = true;
    let (outcome, checked) = during(group, &Arc::new(context), holds_all, || {
        for at in group.except(&[leader]).into_iter().chain([leader]) {
            if let Some(text) = logs.filter(|text| group.logs(text)) {
                return Err(format!("{text:?} was logged before {} was upgraded", group.name(at)));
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

        if group.has_leases() {
            group.expect_covered_load()?;
        }
        if options.rtt_ms > 0 { until(SETTLE, || expect_overlap(group)) } else { Ok(()) }
    });
    anstream::println!("{}: {outcome}", options.to.display());
    checked?;

    if let Some(text) = logs.filter(|text| !group.logs(text)) {
        return Err(format!("no member has logged {text:?}"));
    }
    if group.has_leases() {
        group.probe_leases()?;
    }
    group.prove_redundancy(leader, &mut SmallRng::seed_from_u64(SEED))
}

/// Checks that batches have overlapped since the members restarted.
fn expect_overlap(group: &Group) -> Result<(), String> {
    let mut total = Batches::default();
    for member in group.addresses() {
        total +=
            Batches::of_member(member).map_err(|error| format!("{member} does not report its metrics: {error}"))?;
    }
    total.expect_overlap()
}
