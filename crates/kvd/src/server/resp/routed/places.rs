//! The partition of a request, by the keys that it names. Owns the refusals of what needs several.

use kvd_types::{Partitions, slot};
use kvd_wire::resp::commands::{Action, Flags, Plan, Record};
use kvd_wire::resp::error::{Refusal, shown};
use kvd_wire::resp::parse::Request;

use crate::server::partitions::Partition;

/// Redis' words, which some clients look for.
const CROSSSLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";

const ONE_TAG: &str = "Give the keys one {tag}, as in {user1}:name and {user1}:mail";

pub(super) const NO_SWAP: &str =
    "ERR SWAPDB is not available in a store with partitions; nothing was done. MOVE takes one key to another database";

/// Where some keys are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// There is no key.
    Nowhere,
    /// `slot` is that of the first key.
    One {
        partition: u16,
        slot: u16,
    },
    Several,
}

impl Place {
    /// Of the keys that a request names, or that its script declares.
    pub(super) fn of(partitions: Partitions, record: &'static Record, request: &Request<'_>) -> Place {
        Place::Nowhere.with_request(partitions, record, request)
    }

    /// With those keys too.
    pub(super) fn with_request(self, partitions: Partitions, record: &'static Record, request: &Request<'_>) -> Place {
        let add = |place: Place, key: &[u8]| place.with(partitions, key);
        if !record.flags.has(Flags::MOVABLE_KEYS) {
            return record.keys.of(request).fold(self, add);
        }
        match record.plan(request) {
            Ok(Plan::Action(Action::Eval(eval))) => eval.keys().iter().copied().fold(self, add),
            // Any partition refuses it.
            _ => self,
        }
    }

    /// With one key more.
    pub(super) fn with(self, partitions: Partitions, key: &[u8]) -> Place {
        let slot = slot(key);
        match self {
            Place::Nowhere => Place::One { partition: partitions.of_slot(slot), slot },
            Place::One { partition, .. } if partition == partitions.of_slot(slot) => self,
            _ => Place::Several,
        }
    }
}

/// The refusal of a command whose keys are in several partitions, where clients of Redis Cluster expect one.
pub(super) fn crossing(record: &Record) -> Refusal {
    let name = if record.name == "exec" { "a transaction".to_owned() } else { record.name.to_ascii_uppercase() };
    format!(
        "{CROSSSLOT}: with cluster.redirect, {name} needs all its keys in one partition, and nothing was done. {ONE_TAG}, or \
         turn cluster.redirect off"
    )
    .into()
}

/// Refuses a command that needs all keys, inside of MULTI or a script.
pub(super) fn check_inside(record: &Record, inside: &str) -> Result<(), Refusal> {
    let name = || record.name.to_ascii_uppercase();
    match record.name {
        "swapdb" => Err(NO_SWAP.into()),
        "keys" | "scan" | "dbsize" | "randomkey" | "flushdb" | "flushall" => Err(format!(
            "ERR in a store with partitions, {inside} has only the keys that it names; nothing was done. Send {} by itself",
            name()
        )
        .into()),
        _ => Ok(()),
    }
}

/// Whether a script may make this call: on the replica `own`, or on a node, where its attempt knows the keys. `has_keys`: the
/// script has declared some.
///
/// # Errors
/// The call needs another partition.
pub(in crate::server::resp) fn check_call(
    own: Option<Partition>,
    has_keys: bool,
    record: &Record,
    request: &Request<'_>,
) -> Result<(), Refusal> {
    check_inside(record, "a script")?;
    if record.name == "info" {
        return Err("ERR a script can't call INFO in a store with partitions; nothing was done".into());
    }
    // A script without keys runs in any partition, so it would find a key only by chance.
    let is_elsewhere = |key: &&[u8]| own.is_some_and(|own| !has_keys || own.of.of(key) != own.number);
    let Some(key) = record.keys.of(request).find(is_elsewhere) else { return Ok(()) };
    let (key, why) =
        (shown(key), if has_keys { "which is in another partition than its KEYS" } else { "and has no KEYS" });
    Err(format!("ERR the script uses the key '{key}', {why}; nothing was done. Pass each key in KEYS").into())
}
