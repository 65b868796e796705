//! The `mirror verify` command, which compares two stores and can repair the second one.

use anyhow::anyhow;
use kvd_client::Client;

use super::comparison::{Comparison, DifferenceKind, wait_for_mirror};
use super::records::Name;
use super::redis::{self, Address, Kvd, Pair, Primaries, Role, Store};
use super::target::read_state;
use super::{Backoff, Stopped, cutover, exports, key_progress};
use crate::exit::{Exit, Failure};
use crate::render::Output;
use crate::run::count_of_keys;

/// The number of temporary failures after which a comparison gives up.
const ATTEMPTS_MAX: usize = 4;

/// A store in `--from` or `--to`.
pub(super) enum Location {
    Kvd(Box<Client>),
    Redis(Address),
}

/// The connections to a store.
enum Opened {
    Kvd(Box<Kvd>),
    Redis(Box<Primaries>),
}

impl Location {
    async fn open(&self, role: Role) -> Result<Opened, Stopped> {
        Ok(match self {
            Location::Kvd(client) => Opened::Kvd(Box::new(Kvd::open(client, role).await?)),
            Location::Redis(address) => Opened::Redis(Box::new(Box::pin(Primaries::open(address)).await?)),
        })
    }
}

impl Opened {
    fn store(&self) -> Store<'_> {
        match self {
            Opened::Kvd(kvd) => Store::Kvd(kvd),
            Opened::Redis(primaries) => Store::Redis(primaries),
        }
    }
}

pub(super) async fn verify(
    source: &Location,
    target: &Location,
    repairs: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut comparison = compare(source, target, output).await?;

    // Only a further comparison shows that the repairs have lasted. It also lists the differences that did not fit in memory.
    let mut repaired = 0;
    while repairs && !comparison.listed.is_empty() {
        Box::pin(repair(source, target, &comparison)).await?;
        repaired += comparison.listed.len() as u64;

        let before = std::mem::replace(&mut comparison, compare(source, target, output).await?);
        if before.unlisted == 0 || comparison.differences() >= before.differences() {
            break;
        }
    }

    comparison.print(repairs.then_some(repaired), output)?;
    require_equal(&comparison, target, repairs).await
}

async fn compare(source: &Location, target: &Location, output: &mut Output) -> Result<Comparison, Failure> {
    let mut backoff = Backoff::new();
    for _ in 1..ATTEMPTS_MAX {
        match Box::pin(compare_once(source, target, output)).await {
            Err(Stopped::Temporarily(failure)) => backoff.wait(&failure, output).await?,
            compared => return Ok(compared?),
        }
    }
    Ok(Box::pin(compare_once(source, target, output)).await?)
}

async fn compare_once(source: &Location, target: &Location, output: &Output) -> Result<Comparison, Stopped> {
    let opened_source = source.open(Role::Source).await?;
    let progress = key_progress(output, "compared", opened_source.store().count_keys().await?);

    if let (Location::Kvd(source), Location::Kvd(target)) = (source, target) {
        return exports::compare_while_following(source, target, &progress).await;
    }
    let opened_target = target.open(Role::Target).await?;
    redis::compare(Pair { source: opened_source.store(), target: opened_target.store() }, &progress).await
}

async fn repair(source: &Location, target: &Location, comparison: &Comparison) -> Result<(), Failure> {
    require_repairable(source, target, comparison).await?;

    let names: Vec<Name> = comparison.listed.keys().cloned().collect();
    Ok(match (source, target) {
        (Location::Kvd(source), Location::Kvd(target)) => exports::repair(source, target, names).await,
        (Location::Redis(source), Location::Kvd(target)) => redis::repair_kvd(source, target, &names).await,
        (source, Location::Redis(target)) => {
            let source = source.open(Role::Source).await?;
            redis::repair_redis(source.store(), &Primaries::open(target).await?, &names).await
        }
    }?)
}

/// Fails if the target probably has the better data.
async fn require_repairable(source: &Location, target: &Location, comparison: &Comparison) -> Result<(), Failure> {
    let is_cut_over = match (source, target) {
        (Location::Kvd(source), Location::Kvd(target)) => cutover::is_complete(source, target).await?,
        (Location::Redis(source), Location::Kvd(target)) => redis::is_complete(source, target).await?,
        (_, Location::Redis(_)) => false,
    };
    let is_copy = match source {
        Location::Kvd(source) => read_state(source).await?.is_some(),
        Location::Redis(_) => false,
    };

    let reason = if is_cut_over {
        "the cut-over is complete, so a repair would undo the target's newer writes"
    } else if is_copy {
        "the store in --from is the target of a mirror, so a repair could overwrite the mirror's source"
    } else if comparison.keys == 0 {
        "the source is empty, so a repair would delete all keys of the target"
    } else {
        return Ok(());
    };
    Err(Stopped::conflict(reason, "check --from and --to; a repair changes the store in --to").into())
}

async fn require_equal(comparison: &Comparison, target: &Location, was_repaired: bool) -> Result<(), Failure> {
    if comparison.differences() > 0 {
        let error = anyhow!("the stores differ in {}", count_of_keys(comparison.differences() as usize));
        let lacks_keys = comparison.listed.values().any(|kind| *kind == DifferenceKind::Missing);
        let advice = match target {
            Location::Redis(_) if lacks_keys => {
                "if the target evicts keys, raise its maxmemory; then add --repair to copy the keys again"
            }
            _ if was_repaired => "stop the clients that write to the target, and repeat the command",
            _ => "to give the target the source's version of these keys, add --repair",
        };
        return Err(Failure::new(Exit::Conflict, error).hint(advice));
    }
    if comparison.changing == 0 {
        return Ok(());
    }

    let advice = match target {
        Location::Kvd(target) if wait_for_mirror(target, None).await? => return Ok(()),
        Location::Kvd(target) if read_state(target).await?.is_some() => "start `kvcli mirror run` again",
        _ => "stop the writers of both stores, and repeat the command",
    };
    let keys = count_of_keys(comparison.changing as usize);
    let error = anyhow!("the target lacks the changes to {keys}, and no mirror is running");
    Err(Failure::new(Exit::Conflict, error).hint(advice))
}
