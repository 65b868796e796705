//! RESP error replies. Client libraries match on the error code and sometimes on the full text, so both are copied from
//! Redis 7. Errors that have no Redis equivalent use kvd's own text.

use std::borrow::Cow;

use kvd_types::{Error, Limit, LimitExceeded};

/// The text of an error reply: a code, a space and a message.
pub type RespError = Cow<'static, str>;

pub const SYNTAX: &str = "ERR syntax error";
pub const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub const NOT_A_FLOAT: &str = "ERR value is not a valid float";
pub const NOT_FINITE: &str = "ERR increment would produce NaN or Infinity";
pub const NO_SUCH_KEY: &str = "ERR no such key";
pub const OFFSET_OUT_OF_RANGE: &str = "ERR offset is out of range";
pub const DB_OUT_OF_RANGE: &str = "ERR DB index is out of range";
pub const SAME_OBJECTS: &str = "ERR source and destination objects are the same";
pub const OVERFLOW: &str = "ERR increment or decrement would overflow";
pub const DECREMENT_OVERFLOW: &str = "ERR decrement would overflow";
pub const INVALID_CURSOR: &str = "ERR invalid cursor";
pub const PROTOCOL_NOT_AN_INTEGER: &str = "ERR Protocol version is not an integer or out of range";
pub const NO_FREQUENCY: &str = "ERR kvd tracks the access frequency only if maxmemory-policy evicts keys, and does not report \
     it to scripts; `kvcli top` shows the hot keys with any policy";
/// Valkey's error under an LFU policy. Like that policy, kvd never records when a key was last used.
pub const NO_IDLE_TIME: &str = "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when \
     switching between policies at runtime LRU and LFU data will take some time to adjust.";
const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";

pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
pub const LOADING: &str = "LOADING kvd is loading the dataset in memory";
pub const NO_LEADER: &str = "CLUSTERDOWN the cluster currently has no leader, so nothing was done; try again";
/// Returned by CLUSTER and ASKING if the store has no partitions.
pub const CLUSTER_DISABLED: &str = "ERR This instance has cluster support disabled";
pub const EXEC_WITHOUT_MULTI: &str = "ERR EXEC without MULTI";
pub const DISCARD_WITHOUT_MULTI: &str = "ERR DISCARD without MULTI";
pub const NESTED_MULTI: &str = "ERR MULTI calls can not be nested";
pub const WATCH_IN_MULTI: &str = "ERR WATCH inside MULTI is not allowed";
/// Returned by EXEC if a command was rejected while being queued.
pub const EXEC_ABORT: &str = "EXECABORT Transaction discarded because of previous errors.";
pub const NO_PROTOCOL: &str = "NOPROTO unsupported protocol version";
/// Returned by AUTH with only a password if the server has no tokens.
pub const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. Are you sure \
    your configuration is correct?";
/// Returned by AUTH for invalid credentials.
pub const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";
pub const NO_AUTH: &str = "NOAUTH Authentication required.";
/// Returned by HELLO if the client is unauthenticated and sends no credentials.
pub const HELLO_WITHOUT_AUTH: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
    <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same \
    time";
pub const NO_KEY_PERMISSION: &str = "NOPERM No permissions to access a key";
pub const NO_CHANNEL_PERMISSION: &str = "NOPERM No permissions to access a channel";
/// Returned for a client name that would break the format of CLIENT LIST.
pub const BAD_CLIENT_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";

/// Returned by EVALSHA if the script is not cached.
pub const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";
/// Returned by SCRIPT KILL if there is no long-running script.
pub const NOT_BUSY: &str = "NOTBUSY No scripts in execution right now.";
/// Returned if a script calls a connection or server command.
pub const NOT_IN_SCRIPT: &str = "ERR This Redis command is not allowed from script";
/// Returned if a read-only script calls a write command.
pub const READ_ONLY_SCRIPT: &str = "ERR Write commands are not allowed from read-only scripts.";

/// Converts the error of a failed command lookup into the form that Redis reports to scripts.
pub fn in_script(refusal: RespError) -> RespError {
    match &*refusal {
        text if text.starts_with("ERR unknown ") => "ERR Unknown Redis command called from script".into(),
        text if text.starts_with("ERR wrong number ") => {
            "ERR Wrong number of args calling Redis command from script".into()
        }
        _ => refusal,
    }
}

/// Returns the error for a command that `user` is not authorized to run.
pub fn no_permission(user: &str, command: &str) -> RespError {
    format!("NOPERM User {user} has no permissions to run the '{command}' command").into()
}

/// Returns the error for a command that is not allowed in MULTI. Set `is_of_data` for a data command, which Redis would
/// allow, to add a hint.
pub fn not_in_multi(name: &str, is_of_data: bool) -> RespError {
    const REFUSED: &str = "ERR Command not allowed inside a transaction";
    if !is_of_data {
        return REFUSED.into();
    }
    let name = name.replace('|', " ").to_ascii_uppercase();
    format!("{REFUSED}: send {name} outside MULTI").into()
}

/// Returns the error for an EXEC that was itself rejected, which discards the transaction.
pub fn exec_abort(reason: &str) -> RespError {
    format!("EXECABORT Transaction discarded because of: {}", reason.trim_start_matches("ERR ")).into()
}

pub fn arity(name: &str) -> RespError {
    format!("ERR wrong number of arguments for '{name}' command").into()
}

pub fn expire_time(name: &str) -> RespError {
    format!("ERR invalid expire time in '{name}' command").into()
}

/// The maximum number of request bytes that an error message quotes.
const SHOWN_BYTES: usize = 128;

/// Returns the start of `bytes` as text for use in an error message.
pub fn shown(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(SHOWN_BYTES)])
}

/// Returns the error for an unknown command. As in Redis, it quotes the start of the arguments.
pub fn unknown_command<'a>(name: &[u8], arguments: impl Iterator<Item = &'a [u8]>) -> RespError {
    let mut beginning = String::new();
    for argument in arguments {
        let Some(remaining) = SHOWN_BYTES.checked_sub(beginning.len()).filter(|remaining| *remaining > 0) else {
            break;
        };
        beginning.push_str(&format!("'{}' ", shown(&argument[..argument.len().min(remaining)])));
    }
    format!("ERR unknown command '{}', with args beginning with: {beginning}", shown(name)).into()
}

pub fn unknown_subcommand(container: &str, name: &[u8]) -> RespError {
    format!("ERR unknown subcommand '{}'. Try {} HELP.", shown(name), container.to_ascii_uppercase()).into()
}

/// Returns the error for an argument of `bytes` bytes that can never fit in memory after the preceding arguments.
/// `bytes_max` is the largest size that could fit.
pub fn never_fits(bytes: usize, bytes_max: usize) -> RespError {
    format!(
        "OOM the request is too large: it needs another {bytes} bytes, but the memory limits allow at most \
         {bytes_max} more bytes; nothing was changed. Send a smaller request, or raise memory.max and \
         limits.inbound_bytes_max"
    )
    .into()
}

/// The start of each encoded reply for which [`is_unknown_outcome`] can be true.
pub const UNKNOWN_OUTCOME_PREFIX: &[u8] = b"-MISCONF ";

/// Returns whether an error reply says that a write may have taken effect. The reply can come from another node,
/// so only its text identifies it.
pub fn is_unknown_outcome(message: &[u8]) -> bool {
    message.starts_with(b"MISCONF ") && String::from_utf8_lossy(message).contains("may or may not have")
}

/// Converts a store error into an error reply.
pub fn refusal(error: &Error) -> RespError {
    match error {
        Error::ReadOnly(reason) => format!("READONLY {reason}").into(),
        Error::WrongType => WRONG_TYPE.into(),
        Error::Invalid(message) => message.clone(),
        Error::NotAnInteger => NOT_AN_INTEGER.into(),
        Error::NotANumber => NOT_A_FLOAT.into(),
        Error::Overflow => OVERFLOW.into(),
        Error::LimitExceeded(LimitExceeded { limit: Limit::ValueBytes, .. }) => TOO_LONG.into(),
        // The size of a command is always known, except for the decoded size of a payload.
        Error::LimitExceeded(LimitExceeded { limit: Limit::BatchBytes, max, actual: None, .. }) => format!(
            "ERR the payload expands to more than {max} bytes, which exceeds limits.batch_bytes_max; raise that limit, or \
             write the value in parts"
        )
        .into(),
        Error::LimitExceeded(exceeded) => format!("ERR {exceeded}; {}", exceeded.limit.advice()).into(),
        Error::NotLeader => NO_LEADER.into(),
        Error::MemoryFull { .. } => OUT_OF_MEMORY.into(),
        Error::NeverFits { .. } => format!("OOM {error}").into(),
        Error::DiskFull { .. } | Error::Shortage | Error::JournalFailed | Error::OutcomeUnknown => {
            format!("MISCONF {error}").into()
        }
        Error::OperationFailed { error, .. } => refusal(error),
        _ => format!("ERR {error}").into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_command_error_quotes_first_arguments() {
        let text = unknown_command(b"foo", [&b"a"[..], b"b c"].into_iter());
        assert_eq!(text, "ERR unknown command 'foo', with args beginning with: 'a' 'b c' ");

        let long = unknown_command(&[b'x'; 1000], [&[b'y'; 1000][..], b"z"].into_iter());
        assert!(long.len() < 400, "{long}");
    }

    #[test]
    fn store_errors_use_redis_error_codes() {
        let full = Error::MemoryFull { needed: 1, used: 2, max: 3 };
        for (error, begin) in [
            (full.clone(), "OOM command not allowed"),
            (Error::OperationFailed { index: 1, error: Box::new(full) }, "OOM "),
            (Error::DiskFull { needed: 1 }, "MISCONF the disk is full"),
            (Error::NotAnInteger, "ERR value is not an integer or out of range"),
            (Error::Closed, "ERR the store is closed"),
        ] {
            assert!(refusal(&error).starts_with(begin), "{}", refusal(&error));
        }
    }
}
