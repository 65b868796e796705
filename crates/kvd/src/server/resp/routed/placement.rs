//! Finds a request's partition from its keys, and rejects requests that cannot span partitions.

use kvd_resp::commands::{Action, CommandSpec, Flags, Plan};
use kvd_resp::error::{RespError, shown};
use kvd_resp::parse::Request;
use kvd_types::{Partitions, slot};

use crate::server::partitions::Partition;

/// Redis's exact error text, which some clients match.
const CROSSSLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";

const ONE_TAG: &str = "Give the keys the same {tag}, as in {user1}:name and {user1}:mail";

pub(super) const NO_SWAP: &str = "\
    ERR SWAPDB is not available in a partitioned store; nothing was done. Use MOVE to move a key to another database";

/// The partitions that a set of keys belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// There are no keys.
    Nowhere,
    /// All keys are in one partition. `slot` is the hash slot of the first key.
    One {
        partition: u16,
        slot: u16,
    },
    Several,
}

impl Placement {
    /// Returns the placement of the keys that a request names or its script declares.
    pub(super) fn of(partitions: Partitions, record: &'static CommandSpec, request: &Request<'_>) -> Placement {
        Placement::Nowhere.with_request(partitions, record, request)
    }

    /// Returns the placement after adding a request's keys.
    pub(super) fn with_request(
        self,
        partitions: Partitions,
        record: &'static CommandSpec,
        request: &Request<'_>,
    ) -> Placement {
        let add = |place: Placement, key: &[u8]| place.with(partitions, key);
        if !record.flags.has(Flags::MOVABLE_KEYS) {
            return record.keys.of(request).fold(self, add);
        }
        match record.plan(request) {
            Ok(Plan::Action(Action::Eval(eval))) => eval.keys().iter().copied().fold(self, add),
            // The request is invalid, so any partition can return its error.
            _ => self,
        }
    }

    /// Returns the placement after adding a key.
    pub(super) fn with(self, partitions: Partitions, key: &[u8]) -> Placement {
        let slot = slot(key);
        match self {
            Placement::Nowhere => Placement::One { partition: partitions.of_slot(slot), slot },
            Placement::One { partition, .. } if partition == partitions.of_slot(slot) => self,
            _ => Placement::Several,
        }
    }
}

/// Returns the CROSSSLOT error that Redis Cluster clients expect for keys in several partitions.
pub(super) fn cross_slot_error(record: &CommandSpec) -> RespError {
    let name = if record.name == "exec" { "a transaction".to_owned() } else { record.name.to_ascii_uppercase() };
    format!(
        "{CROSSSLOT}: with cluster.redirect, {name} needs all its keys in one partition, and nothing was done. {ONE_TAG}, or \
         turn cluster.redirect off"
    )
    .into()
}

/// Rejects commands that need the whole keyspace inside MULTI or a script.
pub(super) fn check_inside(record: &CommandSpec, inside: &str) -> Result<(), RespError> {
    let name = || record.name.to_ascii_uppercase();
    match record.name {
        "swapdb" => Err(NO_SWAP.into()),
        "keys" | "scan" | "dbsize" | "randomkey" | "flushdb" | "flushall" => Err(format!(
            "ERR in a partitioned store, {inside} can only use the keys that it names; nothing was done. Send {} as \
             a separate command",
            name()
        )
        .into()),
        _ => Ok(()),
    }
}

/// Rejects a script's call if it needs another partition. `own` is the replica that runs the script, or `None` for a
/// cross-partition script. `has_keys` says whether the script declared any keys.
pub(in crate::server::resp) fn check_call(
    own: Option<Partition>,
    has_keys: bool,
    record: &CommandSpec,
    request: &Request<'_>,
) -> Result<(), RespError> {
    check_inside(record, "a script")?;
    if record.name == "info" {
        return Err("ERR a script cannot call INFO in a partitioned store; nothing was done".into());
    }
    // A script without keys runs in any partition, so it would find a key only by chance.
    let is_elsewhere = |key: &&[u8]| own.is_some_and(|own| !has_keys || own.of.of(key) != own.number);
    let Some(key) = record.keys.of(request).find(is_elsewhere) else { return Ok(()) };
    let (key, why) =
        (shown(key), if has_keys { "which is in a different partition from its KEYS" } else { "but has no KEYS" });
    Err(format!("ERR the script uses the key '{key}', {why}; nothing was done. Pass each key in KEYS").into())
}
