//! Estimates the size of a command's response, and identifies read-only commands, which can be retried if there is no
//! memory for the response.

use kvd_engine::{Engine, Worker};
use kvd_types::{Command, Key, Reply};

/// Returns whether a command is read-only.
pub(in crate::server) fn is_read(command: &Command<'_>) -> bool {
    match command {
        Command::Get { .. }
        | Command::Peek { .. }
        | Command::GetAt { .. }
        | Command::History { .. }
        | Command::MultiGet { .. }
        | Command::List(_)
        | Command::ListSorted(_) => true,
        Command::Transaction(transaction) => {
            transaction.commands.iter().chain(transaction.otherwise.iter().flatten()).all(is_read)
        }
        _ => false,
    }
}

/// Returns the size of a key's value. The lookup does not count as an access to the key.
pub(in crate::server) fn stored_bytes(engine: &Engine, worker: &mut Worker, key: &Key<'_>) -> usize {
    engine.execute(worker, &Command::Peek { key: key.borrow() }).as_ref().map_or(0, value_bytes)
}

/// Estimates the size of the values that a write transaction will return, from the values that are currently stored.
pub(super) fn returned_bytes(engine: &Engine, worker: &mut Worker, command: &Command<'_>) -> usize {
    let Command::Transaction(transaction) = command else { return 0 };
    let mut branch_bytes = |commands: &[Command<'_>]| -> usize {
        let keys =
            commands.iter().filter(|command| matches!(command, Command::Get { .. })).filter_map(Command::single_key);
        keys.map(|key| stored_bytes(engine, worker, key)).sum()
    };
    branch_bytes(transaction.branch(true)).max(branch_bytes(transaction.branch(false)))
}

/// Returns the number of bytes to encode into a batch response. A single value counts as zero because it is sent
/// without copying.
pub(in crate::server) fn batch_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::MultiGot { entries, .. } => entries.iter().flatten().map(|entry| entry.value.len()).sum(),
        Reply::Page(page) => page.items.iter().map(|item| item.key.len() + item.entry.value.len()).sum(),
        Reply::SortedPage(page) => page.items.iter().map(|item| item.key.len() + item.entry.value.len()).sum(),
        Reply::Transaction { replies, .. } => replies.iter().flatten().map(value_bytes).sum(),
        _ => 0,
    }
}

/// Returns the size of the value in one reply of a transaction.
fn value_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::Got { entry: Some(entry), .. } => entry.value.len(),
        _ => 0,
    }
}
