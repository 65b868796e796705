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

pub(super) fn run(client: &Connection, output: &mut Output, command: &[Vec<u8>]) -> Result<Exit, Failure> {
    let reply = client.require_no_tx("a Redis command")?.redis(command).map_err(failure)?;

    match &reply {
        // A text such as that of INFO keeps its lines.
        RedisReply::Bytes(bytes) if output.view == View::Human => return read::print_value(output, bytes),
        _ => render::redis_reply(&mut output.out, output.view, &reply)?,
    }
    Ok(if reply == RedisReply::Null { Exit::Missing } else { Exit::Ok })
}

fn failure(error: Error) -> Failure {
    match error.code() {
        Some("command-failed") => {
            // The error can quote stored data, which must not control the terminal.
            let message = escape(error.to_string().as_bytes());
            let found = EXITS.iter().find(|(_, starts)| starts.iter().any(|start| message.starts_with(start)));
            Failure::new(found.map_or(Exit::Usage, |(exit, _)| *exit), anyhow!(message))
        }
        // The usual exit code of a 404 would look like a null reply.
        Some("no-such-route") => Failure::new(Exit::Server, anyhow!("the server cannot run Redis commands over HTTP"))
            .hint("upgrade the server, or use redis-cli"),
        _ => error.into(),
    }
}
