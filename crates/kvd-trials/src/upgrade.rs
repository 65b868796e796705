//! Another version for one member after the other, while clients write and read: from an older one to this, and to one that is
//! made up, whose members write something new once all of them can read it.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{bail, ensure};
use kvd_testkit::Network;

use crate::clients::{Ground, scripts};
use crate::faults::Group;
use crate::lab::Lab;
use crate::summary;
use crate::systems::{Setup, Which};
use crate::trial::{Besides, during};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Where the binaries are of each version, the oldest first
    #[arg(long, value_delimiter = ',', required = true)]
    versions: Vec<PathBuf>,
    /// What the members log once all of the last version are there
    #[arg(long)]
    logs: Option<String>,
}

/// Changes them, and checks what clients were told.
pub(crate) fn run(network: Network, options: &Options) -> anyhow::Result<()> {
    let [first, later @ ..] = &options.versions[..] else { bail!("name a version to begin with") };
    let mut lab = Lab::new(network);
    (0..3).for_each(|_| lab.add());
    let setup = Setup::of(first);
    Which::Kvd.begin(&lab, &setup);
    let mut group = Group { lab, which: Which::Kvd, setup };
    let mut acknowledged = 0;
    for (seed, version) in later.iter().enumerate() {
        let is_last = seed + 1 == later.len();
        let has_scripts = scripts::are_known(group.lab.machines[0].address()).map_err(anyhow::Error::msg)?;
        group.setup.bin_dir.clone_from(version);
        let ground = Arc::new(Ground::new(Which::Kvd, None, group.addresses(), seed as u64));
        let (outcome, flaw) = during(&group, &ground, Besides { has_scripts, holds_all: false }, |outcome| {
            // Those that follow first: the one that leads hands over before it stops.
            let leader = group.leader();
            let order = (0..3).filter(|at| Some(*at) != leader).chain(leader);
            for at in order {
                if is_last
                    && let Some(text) = &options.logs
                    && group.logs(text)
                {
                    outcome.faults.push(format!("{text:?} is there before member {at} can read it"));
                }
                group.stop(at);
                group.start(&[at]);
            }
            Ok(())
        });
        ensure!(outcome.faults.is_empty(), "{}", outcome.faults.join(", "));
        if let Some(flaw) = flaw {
            group.tell_logs();
            bail!("{}: {flaw}", version.display());
        }
        acknowledged += outcome.acknowledged;
        let pause = outcome.longest_pause.as_secs_f32();
        let (counts, locks) = outcome.scripted;
        anstream::println!(
            "{}: {} writes, {counts} counts, {locks} locks, no answer for {pause:.1} s",
            version.display(),
            outcome.acknowledged
        );
    }
    if let Some(text) = &options.logs {
        ensure!(group.logs(text), "no member has logged {text:?}");
    }
    anstream::println!(
        "{} versions, {acknowledged} acknowledged writes, on {}",
        options.versions.len(),
        summary::commit()
    );
    Ok(())
}
