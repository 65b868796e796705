//! Recognizes a transaction that only gets a key and then writes it, as GETEX, GETSET and GETDEL do. `single` evaluates such a
//! transaction like any other write of one key.

use kvd_types::{Command, Key, OnFailure, Transaction};

/// Returns the key of such a transaction, or `None` for any other command.
pub(crate) fn key_of<'c, 'k>(command: &'c Command<'k>) -> Option<&'c Key<'k>> {
    let Command::Transaction(Transaction {
        checks,
        commands,
        otherwise: None,
        on_failure: OnFailure::Continue,
        encoder: None,
    }) = command
    else {
        return None;
    };
    let [Command::Get { key }, write @ (Command::Set(_) | Command::Delete(_) | Command::Modify(_))] = &commands[..]
    else {
        return None;
    };
    (checks.is_empty() && write.single_key() == Some(key)).then_some(key)
}
