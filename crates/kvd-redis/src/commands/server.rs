//! The commands that act on the server or on a whole database.

use std::time::Duration;

use kvd_resp::parse::Request;
use kvd_resp::{error, number};

use super::{Built, CommandSpec, Plan, action, container, database, find, help, integer, is, lookup, missing};
use crate::action::{Action, CommandFilter, Scan, Wait};
use crate::flags::Flags;
use crate::spec::commands;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "bgsave" -1 [ADMIN NOSCRIPT NO_ASYNC_LOADING] NONE Server "1.0.0" "O(1)"
        "[SCHEDULE]" "Starts a snapshot in the background." Plan(bgsave);
    "command" -1 [LOADING STALE CONTAINER] NONE Server "2.8.13" "O(N) where N is the total number of commands"
        "" "Returns the arity, flags and key positions of every command." Plan(command);
    "command|count" 2 [LOADING STALE] NONE Server "2.8.13" "O(1)"
        "" "Returns how many commands kvd supports, excluding subcommands." Plan(|_, _| action(Action::CommandCount));
    "command|docs" -2 [LOADING STALE] NONE Server "7.0.0" "O(N) where N is the number of commands to look up"
        "[command-name...]" "Returns the summary and arguments of the given commands, or of all commands."
        Plan(command_docs);
    "command|getkeys" -3 [LOADING STALE] NONE Server "2.8.13" "O(N) where N is the number of arguments"
        "command [arg...]" "Returns the names of the keys in a command." Plan(command_getkeys);
    "command|help" 2 [LOADING STALE] NONE Server "5.0.0" "O(1)"
        "" "Lists the subcommands of COMMAND and their arguments." Plan(help);
    "command|info" -2 [LOADING STALE] NONE Server "2.8.13" "O(N) where N is the number of commands to look up"
        "[command-name...]" "Returns the arity, flags and key positions of the given commands, or of all commands."
        Plan(command_info);
    "command|list" -2 [LOADING STALE] NONE Server "7.0.0" "O(N) where N is the total number of commands"
        "[FILTERBY <MODULE module-name|ACLCAT category|PATTERN pattern>]" "Lists the names of commands."
        Plan(command_list);
    "config" -2 [CONTAINER] NONE Server "2.0.0" "Depends on subcommand."
        "" "A container for commands that read and change settings." Plan(container);
    "config|get" -3 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.0.0" "O(N) where N is the number of settings"
        "parameter..." "Returns the settings whose names match the given patterns." Plan(config_get);
    "config|help" 2 [LOADING STALE] NONE Server "5.0.0" "O(1)"
        "" "Lists the subcommands of CONFIG and their arguments." Plan(help);
    "config|set" -4 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.0.0" "O(N) where N is the number of settings"
        "parameter value [parameter value...]" "Changes settings while the server runs. Only some settings can change."
        Plan(config_set);
    "dbsize" 1 [READ FAST] NONE Server "1.0.0" "O(1)"
        "" "Counts the selected database's keys, including expired keys not yet removed."
        Plan(|_, _| action(Action::DbSize));
    "info" -1 [LOADING STALE WHOLE_STORE] NONE Server "1.0.0" "O(1)"
        "[section...]" "Reports the server's state and metrics, grouped in sections." Plan(info);
    "keys" 2 [READ] NONE Generic "1.0.0" "O(N) with N being the number of keys in the database"
        "pattern" "Lists the selected database's keys that match a glob pattern." Plan(keys);
    "lastsave" 1 [LOADING STALE FAST] NONE Server "1.0.0" "O(1)"
        "" "Returns the Unix timestamp of the last snapshot." Plan(|_, _| action(Action::LastSave));
    "module" -2 [CONTAINER] NONE Server "4.0.0" "Depends on subcommand."
        "" "A container for MODULE LIST and MODULE HELP. kvd has no modules." Plan(container);
    "module|help" 2 [LOADING STALE] NONE Server "5.0.0" "O(1)"
        "" "Lists the subcommands of MODULE and their arguments." Plan(help);
    "module|list" 2 [ADMIN NOSCRIPT NEEDS_NO_STORE] NONE Server "4.0.0" "O(1)"
        "" "Returns an empty list, because kvd has no modules." Plan(|_, _| action(Action::ModuleList));
    "monitor" 1 [ADMIN NOSCRIPT LOADING STALE NOT_QUEUED] NONE Server "1.0.0" "O(1)"
        "" "Shows the requests of all clients as they arrive." Plan(|_, _| action(Action::Monitor));
    "randomkey" 1 [READ] NONE Generic "1.0.0" "O(1)"
        "" "Picks one of the selected database's keys at random." Plan(|_, _| action(Action::RandomKey));
    "role" 1 [NOSCRIPT LOADING STALE FAST] NONE Server "2.8.12" "O(1)"
        "" "Returns the replication role, which is always master with no replicas." Plan(|_, _| action(Action::Role));
    "save" 1 [ADMIN NOSCRIPT NO_ASYNC_LOADING NO_MULTI] NONE Server "1.0.0" "O(N) where N is the total number of keys"
        "" "Takes a snapshot and waits for it to finish." Plan(|_, _| action(Action::Save));
    "scan" -2 [READ] NONE Generic "2.8.0" "O(1) for every call. O(N) for a complete iteration"
        "cursor [MATCH pattern] [COUNT count] [TYPE type]"
        "Returns a page of the selected database's keys, and the cursor for the next page."
        Plan(scan);
    "shutdown" -1 [ADMIN NOSCRIPT LOADING STALE NO_MULTI ALLOW_BUSY] NONE Server "1.0.0"
        "O(N) when saving, where N is the number of keys"
        "[NOSAVE|SAVE] [NOW] [FORCE] [ABORT]" "Shuts down the server gracefully." Plan(shutdown);
    "swapdb" 3 [WRITE FAST] NONE Server "4.0.0" "O(N) where N is the number of keys in both databases"
        "index1 index2" "Swaps the contents of two databases." Plan(swapdb);
    "time" 1 [LOADING STALE FAST] NONE Server "2.6.0" "O(1)"
        "" "Returns the current Unix time as seconds and microseconds." Plan(|_, _| action(Action::Time));
    "wait" 3 [BLOCKING AWAITS_FOLLOWERS] NONE Generic "3.0.0" "O(1)"
        "numreplicas timeout" "Waits until followers have stored the connection's earlier writes." Plan(wait);
};

/// The default COUNT of SCAN.
const SCAN_COUNT: usize = 10;

/// The maximum number of names in one COMMAND INFO or COMMAND DOCS request. It exceeds the number of commands.
const NAMES_MAX: usize = 512;

fn swapdb<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let first = number::integer(request.get(1)).ok_or("ERR invalid first DB index")?;
    let second = number::integer(request.get(2)).ok_or("ERR invalid second DB index")?;
    action(Action::SwapDb(database(first)?, database(second)?))
}

fn wait<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let replicas = usize::try_from(integer(request, 1)?).unwrap_or(0);
    let timeout_ms = number::integer(request.get(2)).ok_or("ERR timeout is not an integer or out of range")?;
    if timeout_ms > super::expiry::TTL_MS_MAX {
        return Err("ERR timeout is out of range".into());
    }
    let timeout_ms = u64::try_from(timeout_ms).map_err(|_| "ERR timeout is negative")?;

    action(Action::Wait(Wait { replicas, timeout: (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms)) }))
}

fn command_list<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let filter = match request.len() {
        2 => CommandFilter::All,
        5 if is(request.get(2), "filterby") => match request.get(3) {
            kind if is(kind, "module") => CommandFilter::Module,
            kind if is(kind, "aclcat") => CommandFilter::Category(request.get(4)),
            kind if is(kind, "pattern") => CommandFilter::Pattern(request.get(4)),
            _ => return Err(error::SYNTAX.into()),
        },
        _ => return Err(error::SYNTAX.into()),
    };
    action(Action::CommandList(filter))
}

/// Returns the command names that follow the subcommand, or `None` if there are none, which selects all commands.
fn names<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Result<Option<Vec<&'r [u8]>>, error::RespError> {
    let count = request.len() - 2;
    if count > NAMES_MAX {
        return Err(format!("ERR '{}' takes at most {NAMES_MAX} names, got {count}", spec.name).into());
    }
    Ok((count > 0).then(|| request.from(2).collect()))
}

fn command<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::CommandInfo(None))
}

fn command_info<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::CommandInfo(names(spec, request)?))
}

fn command_getkeys<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let inner = request.inner(2);
    let spec = find(&inner).map_err(|_| match lookup(inner.get(0), None) {
        Some(_) => "ERR Invalid number of arguments specified for command",
        None => "ERR Invalid command specified",
    })?;
    if !spec.has_keys() {
        return Err("ERR The command has no key arguments".into());
    }

    let mut keys = Vec::new();
    match spec.flags.has(Flags::MOVABLE_KEYS).then(|| spec.plan(&inner)) {
        Some(Ok(Plan::Action(Action::Eval(eval)))) => keys.extend(eval.keys()),
        None | Some(Ok(_)) => spec.each_key(&inner, |key| keys.push(key)),
        Some(Err(_)) => return Err("ERR Invalid arguments specified for command".into()),
    }
    action(Action::CommandKeys(keys))
}

fn command_docs<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::CommandDocs(names(spec, request)?))
}

fn info<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Info(request.from(1).collect()))
}

fn config_get<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ConfigGet(request.from(2).collect()))
}

fn config_set<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if !request.len().is_multiple_of(2) {
        return Err(error::arity(spec.name));
    }

    let settings = (2..request.len()).step_by(2).map(|at| (request.get(at), request.get(at + 1)));
    action(Action::ConfigSet(settings.collect()))
}

fn bgsave<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        1 => action(Action::BgSave),
        2 if is(request.get(1), "schedule") => action(Action::BgSave),
        2 if is(request.get(1), "cancel") => Err(missing::option(spec, request.get(1))),
        _ => Err(error::SYNTAX.into()),
    }
}

/// Parses SHUTDOWN. Its options are validated but ignored: the server always shuts down gracefully and flushes pending
/// writes to disk.
fn shutdown<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    const WORDS: [&str; 4] = ["save", "nosave", "now", "force"];
    let has_option = |option| request.from(1).any(|word| is(word, option));
    if request.len() == 2 && has_option("abort") {
        // A server that still accepts commands is not shutting down, so there is nothing to abort.
        return Err("ERR No shutdown in progress.".into());
    }

    if let Some(option) = request.from(1).find(|word| is(word, "safe") || is(word, "failover")) {
        return Err(missing::option(spec, option));
    }

    let is_known = request.from(1).all(|word| WORDS.into_iter().any(|option| is(word, option)));
    if !is_known || has_option("save") && has_option("nosave") {
        return Err(error::SYNTAX.into());
    }
    action(Action::Shutdown)
}

fn keys<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Keys(request.get(1)))
}

fn scan<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let cursor = std::str::from_utf8(request.get(1)).ok().and_then(|text| text.parse().ok());
    let cursor = cursor.ok_or(error::INVALID_CURSOR)?;

    let mut scan = Scan { cursor, pattern: None, count: SCAN_COUNT, type_name: None };
    for at in (2..request.len()).step_by(2) {
        if at + 1 == request.len() {
            return Err(error::SYNTAX.into());
        }

        let word = request.get(at);
        let value = request.get(at + 1);
        if is(word, "match") {
            scan.pattern = Some(value);
        } else if is(word, "count") {
            let count = integer(request, at + 1)?;
            scan.count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or(error::SYNTAX)?;
        } else if is(word, "type") {
            scan.type_name = Some(value);
        } else {
            return Err(error::SYNTAX.into());
        }
    }

    action(Action::Scan(scan))
}
