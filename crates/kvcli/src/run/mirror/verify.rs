//! The `mirror verify` command, which compares two stores and can repair the second one.

use anyhow::anyhow;
use kvd_client::{Client, Libraries};

use super::comparison::{Comparison, DifferenceKind, wait_for_mirror};
use super::records::Name;
use super::redis::{self, Address, Kvd, Pair, Primaries, Role, Store};
use super::target::{Claim, read_state};
use super::{Backoff, Stopped, exports, key_progress, libraries, now_ms};
use crate::exit::{Exit, Failure};
use crate::render::Output;
use crate::run::count_of_keys;

/// The number of temporary failures after which a comparison gives up.
const ATTEMPTS_MAX: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repair {
    Never,
    /// Repair the target, unless that could destroy the only copy of a value.
    Safely,
    AcceptingLoss,
}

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

    async fn has_mirror(&self, role: Role) -> Result<bool, Stopped> {
        self.open(role).await?.store().has_mirror().await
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
    repair_mode: Repair,
    output: &mut Output,
) -> Result<(), Failure> {
    let repairs = repair_mode != Repair::Never;
    let mut comparison = compare(source, target, output).await?;

    // Only a further comparison shows that the repairs have lasted. It also lists the differences that did not fit in memory.
    let mut repaired = 0;
    while repairs && (!comparison.listed.is_empty() || comparison.libraries.is_some()) {
        Box::pin(repair(source, target, &comparison, repair_mode == Repair::AcceptingLoss)).await?;
        repaired += comparison.listed.len() as u64;
        if comparison.libraries.is_some() {
            output.note("copied the source's function libraries")?;
        }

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

async fn compare_once(source: &Location, target: &Location, output: &mut Output) -> Result<Comparison, Stopped> {
    let opened_source = source.open(Role::Source).await?;
    opened_source.store().require_all_databases().await?;
    let progress = key_progress(output, "compared", opened_source.store().count_keys().await?);

    let opened_target = target.open(Role::Target).await?;
    let stores = Pair { source: opened_source.store(), target: opened_target.store() };
    let mut comparison = match (source, target) {
        (Location::Kvd(source), Location::Kvd(target)) => {
            exports::compare_while_following(source, target, &progress).await?
        }
        _ => redis::compare(stores, &progress).await?,
    };
    drop(progress);

    for store in [stores.source, stores.target] {
        if let Some(warning) = store.unlisted_libraries_warning().await? {
            output.warn(warning)?;
        }
    }
    comparison.libraries = compare_libraries(stores, target).await?;
    Ok(comparison)
}

/// Returns a difference between the function libraries, unless a running mirror has only yet to copy a change.
async fn compare_libraries(
    stores: Pair<'_>,
    target: &Location,
) -> Result<Option<(DifferenceKind, Libraries)>, Stopped> {
    let difference = stores.library_difference().await?;
    let next_poll_ms = now_ms() + libraries::POLL_PERIOD.as_millis() as u64;

    if let (Some((_, expected)), Location::Kvd(target)) = (&difference, target)
        && wait_for_mirror(target, Some(next_poll_ms)).await?
    {
        return Ok(stores.library_difference().await?.filter(|(_, current)| current == expected));
    }
    Ok(difference)
}

async fn repair(
    source: &Location,
    target: &Location,
    comparison: &Comparison,
    accepts_loss: bool,
) -> Result<(), Failure> {
    if source.has_mirror(Role::Source).await? {
        let message = "the store in --from is the target of a mirror, so a repair could overwrite the mirror's source";
        return Err(Stopped::conflict(message, "check --from and --to; a repair changes the store in --to").into());
    }
    if !accepts_loss && may_lose_data(comparison, target).await? {
        let keys = count_of_keys(comparison.overwritten());
        let libraries = if comparison.overwrites_libraries() { " and function libraries" } else { "" };
        let message = format!(
            "a repair would overwrite or delete {keys}{libraries} of the target, which may be newer than the source"
        );
        return Err(
            Stopped::conflict(&message, "check --from and --to; if the source is right, add --accept-loss").into()
        );
    }

    let names: Vec<Name> = comparison.listed.keys().cloned().collect();
    match (source, target) {
        (Location::Kvd(source), Location::Kvd(target)) => exports::repair(source, target, names, accepts_loss).await,
        (Location::Redis(source), Location::Kvd(target)) => {
            redis::repair_kvd(source, target, &names, accepts_loss).await
        }
        (source, Location::Redis(target)) => {
            let source = source.open(Role::Source).await?;
            redis::repair_redis(source.store(), &Primaries::open(target).await?, &names).await
        }
    }?;

    let Some((kind, wanted)) = &comparison.libraries else { return Ok(()) };
    Ok(match target {
        Location::Kvd(target) => libraries::copy(wanted, &Claim::borrow(target).await?.client).await,
        Location::Redis(target) => redis::repair_libraries(&Primaries::open(target).await?, *kind, wanted).await,
    }?)
}

/// Returns whether a repair replaces values that the target's own clients may have written. Only a mirror writes to its target.
async fn may_lose_data(comparison: &Comparison, target: &Location) -> Result<bool, Stopped> {
    let overwrites = comparison.overwritten() > 0 || comparison.overwrites_libraries();
    Ok(overwrites && !target.has_mirror(Role::Target).await?)
}

async fn require_equal(comparison: &Comparison, target: &Location, was_repaired: bool) -> Result<(), Failure> {
    if comparison.differences() > 0 {
        let error = anyhow!("the stores differ in {}", count_of_keys(comparison.differences() as usize));
        let advice = match target {
            Location::Redis(_) if comparison.overwritten() == 0 => {
                "if the target evicts keys, raise its maxmemory; then add --repair to copy the keys again"
            }
            _ if was_repaired => "stop the clients that write to the target, and repeat the command",
            _ if may_lose_data(comparison, target).await? => {
                "if the target has no newer writes, add --repair --accept-loss to overwrite or delete these keys"
            }
            _ => "to give the target the source's version of these keys, add --repair",
        };
        return Err(Failure::new(Exit::Conflict, error).hint(advice));
    }
    if comparison.libraries.is_some() {
        let flags = if may_lose_data(comparison, target).await? { "--repair --accept-loss" } else { "--repair" };
        return Err(Failure::new(Exit::Conflict, anyhow!("the stores have different function libraries"))
            .hint(format!("to replace the target's libraries with the source's, add {flags}")));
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
