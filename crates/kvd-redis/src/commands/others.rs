//! Parses connection, server, transaction and key scan commands into an [`Action`].

use std::time::Duration;

use super::{
    Action, Built, ClientAttribute, CommandFilter, CommandSpec, Credentials, Flags, Hello, Kill, Plan, ReplyMode, Scan,
    Unblock, Wait, action, database, find, integer, is, keys_from, lookup,
};
use kvd_resp::encode::Protocol;
use kvd_resp::error;
use kvd_resp::number;
use kvd_resp::parse::Request;

/// The default COUNT of SCAN.
const SCAN_COUNT: usize = 10;

/// The maximum length of a client name, library name or library version, in bytes.
const CLIENT_TEXT_BYTES_MAX: usize = 256;

/// The maximum number of names in one COMMAND INFO or COMMAND DOCS request. It exceeds the number of commands.
const NAMES_MAX: usize = 512;

/// Defines the parsers for commands that take no arguments.
macro_rules! plain {
    ($($name:ident $action:ident;)*) => {
        $(pub(super) fn $name<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
            action(Action::$action)
        })*
    };
}

plain! {
    acl_whoami AclWhoami;
    client_getname ClientGetName;
    client_id ClientId;
    client_info ClientInfo;
    command_count CommandCount;
    dbsize DbSize;
    discard Discard;
    exec Exec;
    lastsave LastSave;
    module_list ModuleList;
    monitor Monitor;
    multi Multi;
    quit Quit;
    randomkey RandomKey;
    reset Reset;
    role Role;
    save Save;
    time Time;
    unwatch Unwatch;
}

/// Rejects a container command that was sent without a subcommand.
pub(super) fn container<'r>(record: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    Err(error::arity(record.name))
}

pub(super) fn help<'r>(record: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::Help(record.container().unwrap_or(record.name)))
}

pub(super) fn ping<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        1 => action(Action::Ping(None)),
        2 => action(Action::Ping(Some(request.get(1)))),
        _ => Err(error::arity(record.name)),
    }
}

pub(super) fn echo<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Echo(request.get(1)))
}

pub(super) fn auth<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let credentials = match request.len() {
        2 => Credentials { user: None, password: request.get(1) },
        3 => Credentials { user: Some(request.get(1)), password: request.get(2) },
        _ => return Err(error::SYNTAX.into()),
    };
    action(Action::Auth(credentials))
}

pub(super) fn hello<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut hello = Hello::default();
    if request.len() > 1 {
        let version = number::integer(request.get(1)).ok_or(error::PROTOCOL_NOT_AN_INTEGER)?;
        hello.protocol = Some(match version {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return Err(error::NO_PROTOCOL.into()),
        });
    }
    let mut at = 2;
    while at < request.len() {
        let word = request.get(at);
        let left = request.len() - at - 1;
        if is(word, "auth") && left >= 2 {
            hello.credentials = Some(Credentials { user: Some(request.get(at + 1)), password: request.get(at + 2) });
            at += 3;
        } else if is(word, "setname") && left >= 1 {
            hello.name = Some(client_name(request.get(at + 1))?);
            at += 2;
        } else {
            return Err(format!("ERR Syntax error in HELLO option '{}'", error::shown(word)).into());
        }
    }
    action(Action::Hello(hello))
}

pub(super) fn select<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Select(database(integer(request, 1)?)?))
}

pub(super) fn swapdb<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let one = number::integer(request.get(1)).ok_or("ERR invalid first DB index")?;
    let other = number::integer(request.get(2)).ok_or("ERR invalid second DB index")?;
    action(Action::SwapDb(database(one)?, database(other)?))
}

pub(super) fn read_only<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::ReadOnly)
}

pub(super) fn read_write<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::ReadWrite)
}

/// Validates a client name. CLIENT LIST separates fields with spaces, so the name must be printable and contain no
/// spaces.
fn client_name(name: &[u8]) -> Result<&[u8], error::RespError> {
    if !is_printable(name) {
        return Err(error::BAD_CLIENT_NAME.into());
    }
    check_client_text("Client names", name)?;
    Ok(name)
}

/// Limits the length of a client attribute, which is stored for the life of the connection and shown in every CLIENT
/// LIST.
fn check_client_text(what: &str, text: &[u8]) -> Result<(), error::RespError> {
    if text.len() <= CLIENT_TEXT_BYTES_MAX {
        return Ok(());
    }
    Err(format!("ERR {what} cannot be longer than {CLIENT_TEXT_BYTES_MAX} bytes, got {}", text.len()).into())
}

fn is_printable(text: &[u8]) -> bool {
    text.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

pub(super) fn client_setname<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ClientSetName(client_name(request.get(2))?))
}

pub(super) fn client_setinfo<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let (word, value) = (request.get(2), request.get(3));
    let attribute = if is(word, "lib-name") {
        ClientAttribute::LibName
    } else if is(word, "lib-ver") {
        ClientAttribute::LibVersion
    } else {
        return Err(format!("ERR Unrecognized option '{}'", error::shown(word)).into());
    };
    let name = String::from_utf8_lossy(word).to_ascii_lowercase();
    if !is_printable(value) {
        return Err(format!("ERR {name} cannot contain spaces, newlines or special characters.").into());
    }
    check_client_text(&name, value)?;
    action(Action::ClientSetInfo(attribute, value))
}

/// Parses a client type and returns whether it means subscribers. Returns `None` for the replication types, which no
/// kvd connection has.
fn is_subscriber(name: &[u8]) -> Result<Option<bool>, error::RespError> {
    const TYPES: [&str; 5] = ["master", "slave", "replica", "pubsub", "normal"];
    if !TYPES.into_iter().any(|known| is(name, known)) {
        return Err(format!("ERR Unknown client type '{}'", error::shown(name)).into());
    }
    Ok((is(name, "normal") || is(name, "pubsub")).then(|| is(name, "pubsub")))
}

pub(super) fn client_kill<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if request.len() == 3 {
        let address = Some(request.get(2));
        return action(Action::ClientKill(Kill { address, with_self: true, is_named: true, ..Kill::default() }));
    }
    let mut kill = Kill::default();
    for at in (2..request.len()).step_by(2) {
        if at + 1 == request.len() {
            return Err(error::SYNTAX.into());
        }
        let (word, value) = (request.get(at), request.get(at + 1));
        if is(word, "id") {
            let id = number::integer(value).filter(|id| *id > 0);
            kill.id = Some(id.ok_or("ERR client-id should be greater than 0")?);
        } else if is(word, "type") {
            kill.is_subscriber = is_subscriber(value)?;
            kill.is_of_other_type = kill.is_subscriber.is_none();
        } else if is(word, "addr") {
            kill.address = Some(value);
        } else if is(word, "laddr") {
            kill.local = Some(value);
        } else if is(word, "user") {
            kill.user = Some(value);
        } else if is(word, "skipme") && (is(value, "yes") || is(value, "no")) {
            kill.with_self = is(value, "no");
        } else {
            return Err(error::SYNTAX.into());
        }
    }
    action(Action::ClientKill(kill))
}

pub(super) fn client_list<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        2 => action(Action::ClientList(None)),
        4 if is(request.get(2), "type") => match is_subscriber(request.get(3))? {
            Some(is_subscriber) => action(Action::ClientListOfType { is_subscriber }),
            None => action(Action::ClientList(Some(Vec::new()))),
        },
        len if len > 3 && is(request.get(2), "id") => {
            let ids = (3..len).map(|at| {
                let id = number::integer(request.get(at));
                id.ok_or_else(|| error::RespError::from("ERR Invalid client ID"))
            });
            action(Action::ClientList(Some(ids.collect::<Result<_, _>>()?)))
        }
        _ => Err(error::SYNTAX.into()),
    }
}

pub(super) fn client_no_evict<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if is(request.get(2), "on") || is(request.get(2), "off") {
        return action(Action::ClientNoEvict);
    }
    Err(error::SYNTAX.into())
}

pub(super) fn client_reply<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let modes = [("on", ReplyMode::On), ("off", ReplyMode::Off), ("skip", ReplyMode::Skip)];
    let (_, mode) = modes.into_iter().find(|(name, _)| is(request.get(2), name)).ok_or(error::SYNTAX)?;
    action(Action::ClientReply(mode))
}

pub(super) fn client_unblock<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let reply = match request.len() {
        3 => Unblock::Timeout,
        4 if is(request.get(3), "timeout") => Unblock::Timeout,
        4 if is(request.get(3), "error") => Unblock::Error,
        4 => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
        _ => return Err(error::SYNTAX.into()),
    };
    action(Action::ClientUnblock(integer(request, 2)?, reply))
}

pub(super) fn wait<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let replicas = usize::try_from(integer(request, 1)?).unwrap_or(0);
    let timeout_ms = number::integer(request.get(2)).ok_or("ERR timeout is not an integer or out of range")?;
    if timeout_ms > super::expiry::TTL_MS_MAX {
        return Err("ERR timeout is out of range".into());
    }
    let timeout_ms = u64::try_from(timeout_ms).map_err(|_| "ERR timeout is negative")?;
    action(Action::Wait(Wait { replicas, timeout: (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms)) }))
}

pub(super) fn command_list<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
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
fn names<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Result<Option<Vec<&'r [u8]>>, error::RespError> {
    let count = request.len() - 2;
    if count > NAMES_MAX {
        return Err(format!("ERR '{}' takes at most {NAMES_MAX} names, got {count}", record.name).into());
    }
    Ok((count > 0).then(|| request.from(2).collect()))
}

pub(super) fn command<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::CommandInfo(None))
}

pub(super) fn command_info<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::CommandInfo(names(record, request)?))
}

pub(super) fn command_getkeys<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let inner = request.inner(2);
    let record = find(&inner).map_err(|_| match lookup(inner.get(0), None) {
        Some(_) => "ERR Invalid number of arguments specified for command",
        None => "ERR Invalid command specified",
    })?;
    let is_fixed =
        !(record.flags.has(Flags::MOVABLE_KEYS) || record.flags.has(Flags::COMPUTED_KEYS) || record.keys.is_counted());
    let mut keys = Vec::new();
    match (!is_fixed).then(|| record.plan(&inner)) {
        None if record.keys.first == 0 => return Err("ERR The command has no key arguments".into()),
        Some(Ok(Plan::Action(Action::Eval(eval)))) => keys.extend(eval.keys()),
        None | Some(Ok(_)) => record.each_key(&inner, |key| keys.push(key)),
        Some(Err(_)) => return Err("ERR Invalid arguments specified for command".into()),
    }
    action(Action::CommandKeys(keys))
}

pub(super) fn command_docs<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::CommandDocs(names(record, request)?))
}

pub(super) fn info<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Info(request.from(1).collect()))
}

pub(super) fn config_get<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ConfigGet(request.from(2).collect()))
}

pub(super) fn config_set<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    if !request.len().is_multiple_of(2) {
        return Err(error::arity(record.name));
    }
    action(Action::ConfigSet((2..request.len()).step_by(2).map(|at| (request.get(at), request.get(at + 1))).collect()))
}

pub(super) fn bgsave<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        1 => action(Action::BgSave),
        2 if is(request.get(1), "schedule") => action(Action::BgSave),
        _ => Err(error::SYNTAX.into()),
    }
}

/// Parses SHUTDOWN. Its options are validated but ignored: the server always shuts down gracefully and flushes pending
/// writes to disk.
pub(super) fn shutdown<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    const WORDS: [&str; 4] = ["save", "nosave", "now", "force"];
    let says = |known| request.from(1).any(|word| is(word, known));
    if request.len() == 2 && says("abort") {
        // A server that still accepts commands is not shutting down, so there is nothing to abort.
        return Err("ERR No shutdown in progress.".into());
    }
    let is_known = request.from(1).all(|word| WORDS.into_iter().any(|known| is(word, known)));
    if !is_known || says("save") && says("nosave") {
        return Err(error::SYNTAX.into());
    }
    action(Action::Shutdown)
}

pub(super) fn keys<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Keys(request.get(1)))
}

pub(super) fn scan<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let cursor = std::str::from_utf8(request.get(1)).ok().and_then(|text| text.parse().ok());
    let cursor = cursor.ok_or(error::INVALID_CURSOR)?;
    let mut scan = Scan { cursor, pattern: None, count: SCAN_COUNT, type_name: None };
    for at in (2..request.len()).step_by(2) {
        if at + 1 == request.len() {
            return Err(error::SYNTAX.into());
        }
        let (word, value) = (request.get(at), request.get(at + 1));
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

pub(super) fn watch<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Watch(keys_from(request, 1)?))
}
