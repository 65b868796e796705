//! The commands that act on a client's connection, including its transaction.

use kvd_resp::encode::Protocol;
use kvd_resp::parse::Request;
use kvd_resp::{error, number};

use super::client_filter::{client_kill, client_list};
use super::{Built, CommandSpec, action, container, database, help, integer, is, keys_from};
use crate::action::{Action, ClientAttribute, Credentials, Hello, ReplyMode, Unblock};
use crate::spec::commands;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "acl" -2 [CONTAINER] NONE Server "6.0.0" "Depends on subcommand."
        "" "A container for commands that inspect the connection's identity." Plan(container);
    "acl|help" 2 [LOADING STALE] NONE Server "6.0.0" "O(1)"
        "" "Lists the subcommands of ACL and their arguments." Plan(help);
    "acl|whoami" 2 [NOSCRIPT LOADING STALE] NONE Server "6.0.0" "O(1)"
        "" "Returns the name of the token that this connection uses." Plan(|_, _| action(Action::AclWhoami));
    "auth" -2 [NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY] NONE Connection "1.0.0" "O(1)"
        "[username] password" "Logs in with a token's secret and, optionally, its name." Plan(auth);
    "client" -2 [CONTAINER] NONE Connection "2.4.0" "Depends on subcommand."
        "" "A container for commands that inspect and control connections." Plan(container);
    "client|getname" 2 [NOSCRIPT LOADING STALE ALLOW_BUSY CONNECTION_ONLY] NONE Connection "2.6.9" "O(1)"
        "" "Returns this connection's name, or null if it has none." Plan(|_, _| action(Action::ClientGetName));
    "client|help" 2 [LOADING STALE] NONE Connection "5.0.0" "O(1)"
        "" "Lists the subcommands of CLIENT and their arguments." Plan(help);
    "client|id" 2 [NOSCRIPT LOADING STALE ALLOW_BUSY CONNECTION_ONLY] NONE Connection "5.0.0" "O(1)"
        "" "Returns the number that identifies this connection." Plan(|_, _| action(Action::ClientId));
    "client|info" 2 [NOSCRIPT LOADING STALE] NONE Connection "6.2.0" "O(1)"
        "" "Describes this connection in the format of CLIENT LIST." Plan(|_, _| action(Action::ClientInfo));
    "client|kill" -3 [ADMIN NOSCRIPT LOADING STALE] NONE Connection "2.4.0" "O(N) where N is the number of client connections"
        "[old-address] [ID client-id...] [TYPE NORMAL|MASTER|PRIMARY|SLAVE|REPLICA|PUBSUB] [USER username] [ADDR address] \
         [LADDR address] [SKIPME YES|NO] [MAXAGE seconds] [IDLE seconds] [NAME name] [FLAGS flags] [LIB-NAME libname] \
         [LIB-VER libver] [DB index] [IP ip] [NOT-ID client-id...] [NOT-TYPE type] [NOT-USER username] [NOT-ADDR address] \
         [NOT-LADDR address] [NOT-NAME name] [NOT-FLAGS flags] [NOT-LIB-NAME libname] [NOT-LIB-VER libver] [NOT-DB index] \
         [NOT-IP ip]"
        "Disconnects the clients that match an address or the given filters." Plan(client_kill);
    "client|list" -2 [ADMIN NOSCRIPT LOADING STALE] NONE Connection "2.4.0" "O(N) where N is the number of client connections"
        "[ID client-id...] [TYPE NORMAL|MASTER|PRIMARY|SLAVE|REPLICA|PUBSUB] [USER username] [ADDR address] \
         [LADDR address] [SKIPME YES|NO] [MAXAGE seconds] [IDLE seconds] [NAME name] [FLAGS flags] [LIB-NAME libname] \
         [LIB-VER libver] [DB index] [IP ip] [NOT-ID client-id...] [NOT-TYPE type] [NOT-USER username] [NOT-ADDR address] \
         [NOT-LADDR address] [NOT-NAME name] [NOT-FLAGS flags] [NOT-LIB-NAME libname] [NOT-LIB-VER libver] [NOT-DB index] \
         [NOT-IP ip]"
        "Describes the connected clients that match the given filters, one per line." Plan(client_list);
    "client|no-evict" 3 [ADMIN NOSCRIPT LOADING STALE ALLOW_BUSY CONNECTION_ONLY] NONE Connection "7.0.0" "O(1)"
        "ON|OFF" "Has no effect. Any stalled or idle client that holds memory can be closed." Plan(client_no_evict);
    "client|no-touch" 3 [NOSCRIPT LOADING STALE ALLOW_BUSY NOT_QUEUED CONNECTION_ONLY] NONE Connection "7.2.0" "O(1)"
        "ON|OFF" "Hides this connection's commands, except TOUCH, from eviction." Plan(client_no_touch);
    "client|reply" 3 [NOSCRIPT LOADING STALE NO_MULTI ALLOW_BUSY CONNECTION_ONLY] NONE Connection "3.2.0" "O(1)"
        "ON|OFF|SKIP" "Turns replies on or off, or skips the next reply." Plan(client_reply);
    "client|setinfo" 4 [NOSCRIPT LOADING STALE ALLOW_BUSY CONNECTION_ONLY] NONE Connection "7.2.0" "O(1)"
        "LIB-NAME libname|LIB-VER libver" "Records the name or version of the client library." Plan(client_setinfo);
    "client|setname" 3 [NOSCRIPT LOADING STALE ALLOW_BUSY CONNECTION_ONLY] NONE Connection "2.6.9" "O(1)"
        "connection-name" "Gives this connection a name, which CLIENT LIST shows." Plan(client_setname);
    "client|unblock" -3 [ADMIN NOSCRIPT LOADING STALE] NONE Connection "5.0.0" "O(log N) where N is the number of connections"
        "client-id [TIMEOUT|ERROR]" "Ends the wait of a connection in a blocking command." Plan(client_unblock);
    "discard" 1 [NOSCRIPT LOADING STALE FAST ALLOW_BUSY NOW CONNECTION_ONLY] NONE Transactions "2.0.0"
        "O(N) where N is the number of queued commands"
        "" "Drops the commands queued since MULTI, and unwatches all keys." Plan(|_, _| action(Action::Discard));
    "echo" 2 [LOADING STALE FAST] NONE Connection "1.0.0" "O(1)"
        "message" "Replies with the message unchanged." Plan(echo);
    "exec" 1 [NOSCRIPT LOADING STALE SKIP_COMMANDLOG NOW] NONE Transactions "1.2.0" "Depends on commands in the transaction"
        "" "Runs the commands queued since MULTI atomically, unless a watched key has changed."
        Plan(|_, _| action(Action::Exec));
    "hello" -1 [NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY] NONE Connection "6.0.0" "O(1)"
        "[protover [AUTH username password] [SETNAME clientname]]"
        "Selects RESP2 or RESP3, optionally logs in, and describes the server."
        Plan(hello);
    "multi" 1 [NOSCRIPT LOADING STALE FAST NO_MULTI ALLOW_BUSY NOW CONNECTION_ONLY] NONE Transactions "1.2.0" "O(1)"
        "" "Queues the commands that follow as a transaction, until EXEC or DISCARD."
        Plan(|_, _| action(Action::Multi));
    "ping" -1 [FAST WHILE_SUBSCRIBED] NONE Connection "1.0.0" "O(1)"
        "[message]" "Replies with PONG, or with the message if one is given." Plan(ping);
    "quit" -1 [NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY NOW WHILE_SUBSCRIBED CONNECTION_ONLY] NONE Connection "1.0.0" "O(1)"
        "" "Replies with OK, and then disconnects the client." Plan(|_, _| action(Action::Quit));
    "readonly" 1 [LOADING STALE FAST NOT_QUEUED CONNECTION_ONLY] NONE Connection "3.0.0" "O(1)"
        "" "Allows stale reads from a cluster member on this connection." Plan(|_, _| action(Action::ReadOnly));
    "readwrite" 1 [LOADING STALE FAST NOT_QUEUED CONNECTION_ONLY] NONE Connection "3.0.0" "O(1)"
        "" "Restores up-to-date reads from a cluster member on this connection." Plan(|_, _| action(Action::ReadWrite));
    "reset" 1 [NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY NOW WHILE_SUBSCRIBED CONNECTION_ONLY] NONE Connection "6.2.0" "O(1)"
        "" "Restores this connection's defaults, and ends its transaction, subscriptions and login."
        Plan(|_, _| action(Action::Reset));
    "select" 2 [LOADING STALE FAST ALLOW_BUSY CONNECTION_ONLY] NONE Connection "1.0.0" "O(1)"
        "index" "Selects a database by its number, from 0 to 15." Plan(select);
    "unwatch" 1 [NOSCRIPT LOADING STALE FAST ALLOW_BUSY CONNECTION_ONLY] NONE Transactions "2.2.0" "O(1)"
        "" "Cancels every WATCH on this connection." Plan(|_, _| action(Action::Unwatch));
    "watch" -2 [NOSCRIPT LOADING STALE FAST NO_MULTI ALLOW_BUSY NOW CONNECTION_ONLY] ALL Transactions "2.2.0" "O(1) for every key"
        "key..." "Makes the next EXEC abort if any of the given keys changes first." Plan(watch);
};

/// The maximum length of a client name, library name or library version, in bytes.
const CLIENT_TEXT_BYTES_MAX: usize = 256;

fn ping<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        1 => action(Action::Ping(None)),
        2 => action(Action::Ping(Some(request.get(1)))),
        _ => Err(error::arity(spec.name)),
    }
}

fn echo<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Echo(request.get(1)))
}

fn auth<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let credentials = match request.len() {
        2 => Credentials { user: None, password: request.get(1) },
        3 => Credentials { user: Some(request.get(1)), password: request.get(2) },
        _ => return Err(error::SYNTAX.into()),
    };
    action(Action::Auth(credentials))
}

fn hello<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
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
        let remaining = request.len() - at - 1;
        if is(word, "auth") && remaining >= 2 {
            hello.credentials = Some(Credentials { user: Some(request.get(at + 1)), password: request.get(at + 2) });
            at += 3;
        } else if is(word, "setname") && remaining >= 1 {
            hello.name = Some(client_name(request.get(at + 1))?);
            at += 2;
        } else {
            return Err(format!("ERR Syntax error in HELLO option '{}'", error::shown(word)).into());
        }
    }

    action(Action::Hello(hello))
}

fn select<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Select(database(integer(request, 1)?)?))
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

fn client_setname<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ClientSetName(client_name(request.get(2))?))
}

fn client_setinfo<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let word = request.get(2);
    let value = request.get(3);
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

fn is_on(word: &[u8]) -> Result<bool, error::RespError> {
    if is(word, "on") || is(word, "off") { Ok(is(word, "on")) } else { Err(error::SYNTAX.into()) }
}

fn client_no_evict<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    is_on(request.get(2))?;
    action(Action::ClientNoEvict)
}

fn client_no_touch<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::ClientNoTouch(is_on(request.get(2))?))
}

fn client_reply<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let modes = [("on", ReplyMode::On), ("off", ReplyMode::Off), ("skip", ReplyMode::Skip)];
    let (_, mode) = modes.into_iter().find(|(name, _)| is(request.get(2), name)).ok_or(error::SYNTAX)?;
    action(Action::ClientReply(mode))
}

fn client_unblock<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let reply = match request.len() {
        3 => Unblock::Timeout,
        4 if is(request.get(3), "timeout") => Unblock::Timeout,
        4 if is(request.get(3), "error") => Unblock::Error,
        4 => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
        _ => return Err(error::SYNTAX.into()),
    };
    action(Action::ClientUnblock(integer(request, 2)?, reply))
}

fn watch<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Watch(keys_from(request, 1)?))
}
