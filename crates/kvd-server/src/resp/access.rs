//! Describes what a Redis command accesses, and rejects commands that a partitioned store cannot run atomically.

use std::slice;

use kvd_redis::glob;
use kvd_redis::{Action, CommandSpec, Commands, Flags, Naming, Plan};
use kvd_resp::error::{RespError, shown};
use kvd_resp::events;
use kvd_store::{Access, AuditSubject, Partition};
use kvd_types::{Database, Databases};

pub(crate) const NO_SWAP: &str = "\
    ERR SWAPDB is not available in a partitioned store; nothing was done. Use MOVE to move a key to another database";

/// Returns what a parsed command accesses. A connection or server command checks its own permissions when it runs.
pub(crate) fn access_of<'p>(plan: &'p Plan<'_>, database: Database) -> Access<'p> {
    match plan {
        Plan::Get(key) => Access::Read(slice::from_ref(key)),
        Plan::Data(Commands::One(command), _) => Access::Commands(slice::from_ref(command)),
        Plan::Data(Commands::Several(commands), _) => Access::Commands(commands),
        Plan::Action(action) => access_of_action(action, database),
    }
}

pub(crate) fn access_of_action<'p>(action: &'p Action<'_>, database: Database) -> Access<'p> {
    match action {
        Action::Blocking(blocking) => Access::Commands(slice::from_ref(&blocking.command)),
        Action::Sort(sort) => Access::Lookups(&sort.command),
        Action::Lcs(keys, _) => Access::Read(keys),
        Action::Watch(keys) => Access::Watch(keys),
        Action::Eval(eval) => Access::Script { database, keys: eval.keys(), writes: !eval.is_read_only },
        Action::Keys(pattern) => Access::Scan(database, glob::literal_prefix(pattern)),
        Action::Scan(scan) => Access::Scan(database, glob::literal_prefix(scan.pattern.unwrap_or_default())),
        Action::RandomKey => Access::Scan(database, b""),
        Action::DbSize => Access::Count,
        Action::SwapDb(first, second) => Access::Swap(Databases::from(*first).with(*second)),
        Action::Function(command) if command.changes_libraries() => Access::Libraries(&AuditSubject::LIBRARIES),
        Action::ScriptFlush => Access::Control("script flush", &AuditSubject::SCRIPTS),
        Action::Publish { channel, .. } => publishing(channel),
        _ => Access::Connection,
    }
}

pub(crate) fn publishing(channel: &[u8]) -> Access<'_> {
    Access::Publish { channel, is_reserved: channel.starts_with(events::CHANNEL_PREFIX) }
}

pub(crate) fn subscribing(naming: Naming, name: &[u8]) -> Access<'_> {
    let is_reserved =
        naming != Naming::Shard && (name.starts_with(events::CHANNEL_PREFIX) || name == events::INVALIDATE_CHANNEL);
    Access::Subscribe { name, is_pattern: naming == Naming::Pattern, is_reserved }
}

/// Rejects a command that needs the whole keyspace inside MULTI or a script of a partitioned store.
pub(crate) fn check_inside(spec: &CommandSpec, access: &Access<'_>, inside: &str) -> Result<(), RespError> {
    match access {
        Access::Swap(_) => Err(NO_SWAP.into()),
        _ if access.spans_keyspace() => Err(format!(
            "ERR in a partitioned store, {inside} can only use the keys that it names; nothing was done. Send {} as a \
             separate command",
            spec.name.to_ascii_uppercase()
        )
        .into()),
        _ => Ok(()),
    }
}

/// Rejects a script's call if it needs another partition. `replica` runs the script, and is `None` for a
/// cross-partition script. `has_keys` says whether the script declared any keys.
pub(crate) fn check_call(
    replica: Option<Partition>,
    has_keys: bool,
    spec: &CommandSpec,
    access: &Access<'_>,
) -> Result<(), RespError> {
    check_inside(spec, access, "a script")?;
    if spec.flags.has(Flags::WHOLE_STORE) {
        let name = spec.name.to_ascii_uppercase();
        return Err(format!("ERR a script cannot call {name} in a partitioned store; nothing was done").into());
    }

    let mut foreign_key = None;
    access.each_key(&mut |_, key, _| {
        // A script without keys runs in any partition, so it would find a key only by chance.
        if foreign_key.is_none() && replica.is_some_and(|replica| !has_keys || replica.of.of(key) != replica.number) {
            foreign_key = Some(shown(key).into_owned());
        }
    });

    let Some(key) = foreign_key else { return Ok(()) };
    let reason = if has_keys { "which is in a different partition from its KEYS" } else { "but has no KEYS" };
    Err(format!("ERR the script uses the key '{key}', {reason}; nothing was done. Pass each key in KEYS").into())
}
