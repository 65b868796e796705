//! A workload that loads ever newer versions of one function library, and calls its function on any member.
//!
//! A load with an unknown outcome can take effect after a later load. A call may therefore return the last acknowledged version,
//! or the version of any load that has had no definite response. It must never return a version that was replaced or rejected.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use super::RoundContext;
use super::scripts::connect;
use crate::settle::SETTLE;
use crate::systems::Failure;
use crate::systems::resp::Reply;
use crate::time::{pass, until};

/// The pause before each load and each call.
const PAUSE: Duration = Duration::from_millis(20);

const CALLS_PER_LOAD: usize = 4;

/// The versions that a call may return.
#[derive(Default)]
pub(crate) struct Versions {
    acknowledged: Option<i64>,
    unknown: BTreeSet<i64>,
}

/// Returns the name of the round's library and of its function. A delayed load of an earlier round cannot replace it.
fn name(context: &RoundContext) -> String {
    format!("round_{}", context.prefix.trim_end_matches('/'))
}

/// Loads and calls until the run is over. Fails if a call returns a wrong version.
pub(crate) fn ask(context: &RoundContext) -> Result<Versions, String> {
    let mut random = SmallRng::seed_from_u64(0);
    let mut versions = Versions::default();
    let mut version = 0;

    while !context.is_over() {
        version += 1;
        pass(PAUSE);
        match load(context, context.any(&mut random), version) {
            Ok(()) => versions.acknowledged = Some(version),
            Err(failure) => {
                context.note_failure(&failure);
                versions.unknown.extend(matches!(failure, Failure::Unknown(_)).then_some(version));
            }
        }

        for _ in 0..CALLS_PER_LOAD {
            pass(PAUSE);
            let address = context.any(&mut random);
            let partition = *context.active.choose(&mut random).expect("a partition is active");
            match call(context, address, partition) {
                Ok(found) => versions.allow(address, found)?,
                Err(failure) => context.note_failure(&failure),
            }
        }
    }
    Ok(versions)
}

fn load(context: &RoundContext, address: Ipv4Addr, version: i64) -> Result<(), Failure> {
    let name = name(context);
    let source = format!("#!lua name={name}\nredis.register_function('{name}', function() return {version} end)");
    connect(address, 0).command(vec!["FUNCTION", "LOAD", "REPLACE", &source]).map(drop)
}

/// Returns the version that runs in `partition`, or `None` if the function does not exist.
fn call(context: &RoundContext, address: Ipv4Addr, partition: usize) -> Result<Option<i64>, Failure> {
    match connect(address, 0).command(vec!["FCALL", &name(context), "1", &context.key(partition, "f/key")]) {
        Ok(Reply::Number(version)) => Ok(Some(version)),
        Ok(other) => panic!("expected a number from the function, found {other:?}"),
        Err(Failure::Unknown(text)) if text.contains("Function not found") => Ok(None),
        Err(failure) => Err(failure),
    }
}

impl Versions {
    fn allow(&self, address: Ipv4Addr, found: Option<i64>) -> Result<(), String> {
        if found == self.acknowledged || found.is_some_and(|version| self.unknown.contains(&version)) {
            return Ok(());
        }
        Err(format!(
            "FCALL at {address} ran version {found:?}, but the last acknowledged load was {:?}",
            self.acknowledged
        ))
    }
}

/// Checks that every member runs the library after the recovery, and then deletes the library.
pub(crate) fn check(context: &RoundContext, versions: &Versions) -> Result<(), String> {
    // A round may end without an acknowledged load, but loads must work afterwards.
    if versions.acknowledged.is_none() {
        return until(SETTLE, || {
            load(context, context.addresses[0], 0).map_err(|failure| format!("cannot load a library: {failure:?}"))
        });
    }

    for address in context.addresses.iter().copied() {
        for partition in context.active.iter().copied() {
            let failed = |failure| format!("FCALL fails at {address} after the faults were repaired: {failure:?}");
            versions.allow(address, until(SETTLE, || call(context, address, partition).map_err(failed))?)?;
        }
    }

    until(SETTLE, || match connect(context.addresses[0], 0).command(vec!["FUNCTION", "DELETE", &name(context)]) {
        Err(Failure::Unknown(text)) if text.contains("Library not found") => Ok(()),
        deleted => deleted.map(drop).map_err(|failure| format!("cannot delete the library: {failure:?}")),
    })
}
