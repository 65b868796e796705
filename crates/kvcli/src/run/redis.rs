//! Runs a Redis command, and maps its errors to the exit codes of the other commands.

use anyhow::anyhow;
use kvd_client::{Error, RedisReply};

use super::{Connection, read};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output, View};

/// The exit codes for the beginnings of Redis errors. Any other error means that the command was invalid.
const EXITS: [(Exit, &[&str]); 6] = [
    (Exit::Missing, &["ERR no such key", "NOGROUP ", "NOSCRIPT "]),
    (Exit::NotReachable, &["CLUSTERDOWN ", "LOADING ", "MISCONF the journal", "TRYAGAIN "]),
    (Exit::Server, &["ERR internal error"]),
    (Exit::Conflict, &["BUSYGROUP ", "READONLY ", "WRONGTYPE "]),
    (Exit::NotAuthorised, &["NOAUTH ", "NOPERM "]),
    (Exit::Limit, &["ERR string exceeds", "ERR the command was executed, but", "MISCONF ", "OOM "]),
];

/// The hints for the beginnings of errors whose own advice is about HTTP.
const HINTS: [(&str, &str); 5] = [
    ("ERR SUBSCRIBE needs", "in kvcli, use `kvcli subscribe CHANNEL`"),
    ("ERR PSUBSCRIBE needs", "in kvcli, use `kvcli subscribe --pattern PATTERN`"),
    ("ERR CLIENT needs", "in kvcli, use `kvcli clients`"),
    ("ERR SELECT needs", "in kvcli, use `kvcli redis --db N COMMAND`"),
    ("ERR MULTI needs", "in kvcli, use `kvcli txn`, or run a script with `kvcli redis eval`"),
];

pub(super) fn run(client: &Connection, output: &mut Output, command: &[Vec<u8>]) -> Result<Exit, Failure> {
    let reply = client.redis(command).map_err(failure)?;

    match &reply {
        // A text such as that of INFO keeps its lines.
        RedisReply::Bytes(bytes) if output.view == View::Human => return read::print_value(output, bytes),
        _ => render::redis_reply(&mut output.out, output.view, &reply)?,
    }

    if output.view == View::Piped && matches!(reply, RedisReply::Array(_)) && needs_escapes(&reply) {
        output.note_escapes()?;
    }
    Ok(if reply == RedisReply::Null { Exit::Missing } else { Exit::Ok })
}

/// Returns whether escaping changes any string in a reply.
fn needs_escapes(reply: &RedisReply) -> bool {
    match reply {
        RedisReply::Bytes(bytes) => escape(bytes).len() != bytes.len(),
        RedisReply::Array(items) => items.iter().any(needs_escapes),
        _ => false,
    }
}

pub(super) fn failure(error: Error) -> Failure {
    if error.code() != Some("command-failed") {
        return error.into();
    }
    failure_of(&error.to_string())
}

/// Converts the text of a Redis error.
pub(super) fn failure_of(error: &str) -> Failure {
    // The error can quote stored data, which must not control the terminal.
    let message = escape(error.as_bytes());
    let exit = EXITS.iter().find(|(_, starts)| starts.iter().any(|start| message.starts_with(start)));
    let hint = HINTS.iter().find(|(start, _)| message.starts_with(start));

    let mut failure = Failure::new(exit.map_or(Exit::Usage, |(exit, _)| *exit), anyhow!(message));
    failure.hint = hint.map(|(_, hint)| (*hint).to_owned());
    failure
}
