//! The size of the response to a command, and whether the command can run again if there is no memory for that response.

use kvd_types::{Command, Reply};

/// Returns whether a command changes nothing.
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

/// Bytes of values that have to be written into a batch's answer. A single value is sent as it lies in the store.
pub(in crate::server) fn batch_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::MultiGot { entries, .. } => entries.iter().flatten().map(|entry| entry.value.len()).sum(),
        Reply::Page(page) => page.items.iter().map(|item| item.key.len() + item.entry.value.len()).sum(),
        Reply::SortedPage(page) => page.items.iter().map(|item| item.key.len() + item.entry.value.len()).sum(),
        Reply::Transaction { replies, .. } => replies.iter().flatten().map(value_bytes).sum(),
        _ => 0,
    }
}

/// Bytes of a value that a part of a transaction's answer shows.
fn value_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::Got { entry: Some(entry), .. } => entry.value.len(),
        _ => 0,
    }
}
