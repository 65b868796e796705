//! Maps commands to the permissions that they need, for checks at MULTI queue time and in optimistic transactions.

use std::slice;

use kvd_resp::commands::{Action, CommandSpec, Commands, Plan};
use kvd_resp::error::{NO_CHANNEL_PERMISSION, RespError};
use kvd_resp::glob::literal_prefix;
use kvd_types::{Command, Database, Databases, Delete, Key};

use crate::server::authorize::{Denied, Permission};

/// Calls `ask` for every permission that a command needs, and returns the first denial as a Redis error. Commands that
/// the connection executes do their own checks.
pub(super) fn check(
    record: &CommandSpec,
    plan: &Plan<'_>,
    database: Database,
    ask: impl Fn(&Permission<'_>) -> Result<(), Denied>,
) -> Result<(), RespError> {
    let ask = |request: Permission<'_>| ask(&request).map_err(|denied| refusal(&denied, &request, record.name));
    let read = |key: &Key<'_>| ask(Permission::Get(key.database(), &[key.as_bytes()]));
    let write = |key: &Key<'_>| ask(Permission::Run(&[Command::Delete(Delete::new(key.borrow()))]));
    let walk = |pattern: &[u8]| ask(Permission::Scan(database, literal_prefix(pattern)));
    match plan {
        Plan::Get(key) => read(key),
        Plan::Data(Commands::One(command), _) => ask(Permission::Run(slice::from_ref(command))),
        Plan::Data(Commands::Several(commands), _) => ask(Permission::Run(commands)),
        Plan::Action(action) => match action {
            Action::Bits(key, bits) if bits.written().is_some() => write(key),
            Action::Bits(key, _) => read(key),
            Action::Conditional(conditional) => write(&conditional.key),
            Action::BitOp(_, target, sources) => write(target).and_then(|()| sources.iter().try_for_each(read)),
            Action::Eval(eval) if !eval.keys().is_empty() => ask(Permission::Get(database, eval.keys())),
            Action::Keys(pattern) => walk(pattern),
            Action::Scan(scan) => walk(scan.pattern.unwrap_or_default()),
            Action::ScriptFlush => ask(Permission::Control("script flush")),
            Action::RandomKey => walk(b""),
            Action::SwapDb(one, other) => ask(Permission::Swap(Databases::from(*one).with(*other))),
            Action::Publish { channel, .. } => ask(Permission::Publish(channel)),
            _ => Ok(()),
        },
    }
}

/// Converts a permission denial for the named command into a Redis error.
pub(super) fn refusal(denied: &Denied, request: &Permission<'_>, command: &str) -> RespError {
    match request {
        // Do not use `command` here. A flush may have been batched with later commands, so the name may be wrong.
        Permission::Run([Command::ClearDatabases(Databases::ALL)]) => denied.to_resp_error("flushall", false),
        Permission::Run([Command::ClearDatabases(_)]) => denied.to_resp_error("flushdb", false),
        Permission::Run(_) | Permission::Get(..) => denied.to_resp_error("", true),
        Permission::Publish(_) | Permission::Subscribe(..) => NO_CHANNEL_PERMISSION.into(),
        _ => denied.to_resp_error(command, false),
    }
}
