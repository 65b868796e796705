//! Read-your-writes for pipelines. If a client's earlier write is not visible yet, its read runs as a one-command
//! transaction on the newest commit. The response then waits like a write's response, so it never exposes data that a
//! power failure could lose.

use kvd_failpoints::failpoint;
use kvd_types::{Command, Error, OnFailure, Reply, Transaction};

use crate::commit::position::Position;
use crate::store::Engine;

/// Returns whether `command` is a read that must see the client's not yet visible writes up to `unanswered`.
#[inline]
pub(crate) fn needed(engine: &Engine, unanswered: Position, command: &Command<'_>) -> bool {
    let is_read = match command {
        Command::Get { .. } | Command::Peek { .. } | Command::MultiGet { .. } => true,
        Command::Operation(operation) => !operation.writes(),
        _ => false,
    };
    is_read && !engine.is_visible(unanswered) && !failpoint!(OwnWritesNotSeen)
}

/// Wraps a read in a transaction, runs it with `execute`, and unwraps the reply.
pub(crate) fn read(
    command: &Command<'_>,
    execute: impl FnOnce(&Command<'_>) -> Result<Reply, Error>,
) -> Result<Reply, Error> {
    let transaction = Transaction {
        checks: Vec::new(),
        commands: vec![command.clone()],
        otherwise: None,
        on_failure: OnFailure::Continue,
        encoder: None,
    };
    match execute(&Command::Transaction(transaction))? {
        Reply::Transaction { mut replies, .. } => replies.pop().expect("a transaction returns one reply per command"),
        _ => unreachable!("a transaction returns a transaction reply"),
    }
}
