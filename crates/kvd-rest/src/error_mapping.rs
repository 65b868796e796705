//! Maps store errors to error responses, with an error code and a pointer to the offending part of the request.

use kvd_types::{Command, Error, Etag, Key, LimitExceeded, Part, Revision};

use super::body::{CHECKS, ELSE, OPS};
use super::code::{
    BUSY, CLOSED, CONFLICT, DISK_FULL, DUPLICATE_KEY, EMPTY_BATCH, FUTURE_REVISION, HISTORY_OFF, INVALID_OPERATION,
    JOURNAL_FAILED, MEMORY_FULL, NOT_A_NUMBER, NOT_AN_INTEGER, NOT_FOUND, NOT_IN_TRANSACTION, OPERATION_CONDITION,
    OUTCOME_UNKNOWN, OVERFLOW, PRECONDITION_FAILED, SCAN_IN_TRANSACTION, SNAPSHOT_TOO_OLD, STALE_CURSOR,
    TOO_MANY_TRANSACTIONS, VERSION_DROPPED, WRONG_TYPE,
};
use super::problem::{ItemProblem, Problem};
use super::response::ResponseBuilder;

/// The error message for a condition that failed because of the transaction's own uncommitted write.
const OWN_WRITE: &str = "the key was set by this transaction";

/// The error message for a failed condition in a single-key request, where item counts would be meaningless.
const ONE_CONDITION_FAILED: &str = "the condition on the key was not met; nothing was changed";

/// The explanation that is added to a failed condition if `If-Match` has a weak ETag.
const WEAK_ETAG: &str = "If-Match has a weak ETag, which never matches: remove its W/ prefix. A proxy that compresses \
    responses adds this prefix";

impl ResponseBuilder {
    /// Returns the 412 error for a failed condition.
    pub(crate) fn condition_failed(&self, detail: &str) -> Problem {
        let detail = if self.has_weak_etag { format!("{detail}. {WEAK_ETAG}") } else { detail.to_owned() };
        Problem::new(PRECONDITION_FAILED, detail)
    }

    /// Converts the error of a failed command to an error response.
    pub fn command_error(&self, command: &Command<'_>, error: Error) -> Problem {
        if self.members.is_some()
            && let Command::Transaction(conditional) = command
        {
            // The transaction only carries the request's condition and TTL, so the response does not mention it.
            let error = if let Error::OperationFailed { error, .. } = error { *error } else { error };
            return self.command_error(&conditional.commands[0], error);
        }

        let detail = error.to_string();
        match error {
            Error::Missing { missing, .. } => {
                let errors = missing.into_iter().map(|index| self.item(command, index)).collect();
                Problem::new(NOT_FOUND, detail).with_errors(errors)
            }
            Error::PreconditionFailed { failures, .. } => {
                let failed = |have, index| found(have, self.checked(command, index));
                let errors = failures.iter().map(|failure| failed(failure.have, failure.index)).collect();
                let detail = if is_batch(command) { detail } else { ONE_CONDITION_FAILED.to_owned() };
                self.condition_failed(&detail).with_errors(errors)
            }
            Error::DuplicateKey { second, .. } => {
                Problem::new(DUPLICATE_KEY, detail).with_errors(vec![self.item(command, second)])
            }
            Error::EmptyBatch => {
                let array = ItemProblem { pointer: Some(format!("#/{}", self.array)), ..ItemProblem::default() };
                Problem::new(EMPTY_BATCH, detail).with_errors(vec![array])
            }
            Error::LimitExceeded(exceeded) => self.limit_exceeded(command, exceeded),
            Error::StaleCursor => Problem::new(STALE_CURSOR, detail),
            Error::SnapshotTooOld { .. } => Problem::new(SNAPSHOT_TOO_OLD, detail),
            Error::HistoryOff => Problem::new(HISTORY_OFF, detail),
            Error::VersionDropped { .. } => Problem::new(VERSION_DROPPED, detail),
            Error::NoVersion { .. } => Problem::new(NOT_FOUND, detail),
            Error::FutureRevision { .. } => Problem::new(FUTURE_REVISION, detail),
            Error::Conflict { keys } => {
                let changed = |key| ItemProblem { key: Some(key), ..ItemProblem::default() };
                Problem::new(CONFLICT, detail).with_errors(keys.into_iter().map(changed).collect())
            }
            Error::NotInTransaction { .. } => {
                let is_scan = matches!(command, Command::List(_) | Command::ListSorted(_));
                Problem::new(if is_scan { SCAN_IN_TRANSACTION } else { NOT_IN_TRANSACTION }, detail)
            }
            Error::NotAnInteger => Problem::new(NOT_AN_INTEGER, detail).with_errors(self.only(command)),
            Error::NotANumber => Problem::new(NOT_A_NUMBER, detail).with_errors(self.only(command)),
            Error::Overflow => Problem::new(OVERFLOW, detail).with_errors(self.only(command)),
            Error::OperationFailed { index, error } => self.operation_failed(command, index, *error),
            Error::TooManyTransactions { .. } => Problem::new(TOO_MANY_TRANSACTIONS, detail),
            Error::MemoryFull { .. } => Problem::new(MEMORY_FULL, detail),
            Error::NeverFits { .. } => Problem::never_fits(detail),
            Error::DiskFull { .. } => Problem::new(DISK_FULL, detail),
            Error::Shortage | Error::Deferred(_) => Problem::new(BUSY, detail),
            Error::WrongType => Problem::new(WRONG_TYPE, detail).with_errors(self.only(command)),
            Error::Invalid(_) => Problem::new(INVALID_OPERATION, detail),
            Error::ReadOnly(_) => Problem::new(super::code::READ_ONLY, detail),
            Error::JournalFailed => Problem::new(JOURNAL_FAILED, detail),
            Error::OutcomeUnknown => Problem::new(OUTCOME_UNKNOWN, detail),
            Error::NotLeader => Problem::no_leader(),
            Error::Closed | Error::Abandoned => Problem::new(CLOSED, detail),
        }
    }

    /// Returns the 403 error for a command that the client is not authorized to run. `part` is the part that was
    /// denied.
    pub fn forbid(&self, command: &Command<'_>, part: Part, detail: String) -> Problem {
        let errors = match part {
            _ if self.members.is_some() => Vec::new(),
            // A write that returns a value runs internally as a two-command transaction. Report no item position in
            // that case, because the client sent a single command.
            Part::Item(index) if !self.is_wrapped() => vec![self.item(command, index)],
            Part::Check(_) if self.is_increment => Vec::new(),
            Part::Check(index) => vec![self.checked(command, index)],
            Part::Whole | Part::Item(_) => Vec::new(),
        };
        Problem::forbidden(detail).with_errors(errors)
    }

    /// Converts an error that concerns no particular item, such as a failure to begin or commit a transaction.
    pub fn request_error(&self, error: Error) -> Problem {
        self.command_error(&Command::Clear, error)
    }

    /// Converts the failure of one operation in a transaction to an error response. If the transaction is only an
    /// internal wrapper for a single-key request, the response does not mention the transaction.
    fn operation_failed(&self, command: &Command<'_>, index: usize, error: Error) -> Problem {
        let Some(failed) = operation_at(command, index) else { return Problem::internal() };
        if self.is_wrapped() {
            return self.command_error(failed, error);
        }

        let detail = format!("operation {index}: {error}");
        let is_condition = matches!(error, Error::PreconditionFailed { .. });
        let problem = self.command_error(failed, error);

        let at_fault = self.item(command, index);
        let item = match problem.errors().first() {
            Some(inner) => ItemProblem { have: inner.have, detail: inner.detail.clone(), ..at_fault },
            None => at_fault,
        };

        let problem = if is_condition { Problem::new(OPERATION_CONDITION, "") } else { problem };
        problem.with_detail(detail).with_errors(vec![item])
    }

    /// Converts a limit error. The key is omitted, because it may be too long to quote.
    fn limit_exceeded(&self, command: &Command<'_>, mut exceeded: LimitExceeded) -> Problem {
        if self.is_wrapped() || self.members.is_some() {
            exceeded.item = None;
        }
        let pointer = |index| ItemProblem { pointer: Some(self.pointer(command, index)), ..ItemProblem::default() };
        Problem::from(exceeded).with_errors(exceeded.item.map(pointer).into_iter().collect())
    }

    /// Returns the error details that identify the key of a single-key command.
    fn only(&self, command: &Command<'_>) -> Vec<ItemProblem> {
        command.single_key().map(|_| self.item(command, 0)).into_iter().collect()
    }

    /// Identifies the item whose condition failed. In a transaction, `index` refers to a check.
    fn checked(&self, command: &Command<'_>, index: usize) -> ItemProblem {
        match command {
            Command::Transaction(transaction) => ItemProblem {
                pointer: Some(format!("#/{CHECKS}/{index}")),
                key: transaction.checks.get(index).map(|check| check.key.clone().into_owned()),
                ..ItemProblem::default()
            },
            _ => self.item(command, index),
        }
    }

    pub(super) fn item(&self, command: &Command<'_>, index: usize) -> ItemProblem {
        let pointer = is_batch(command).then(|| self.pointer(command, index));
        let key = key_at(command, index).map(|key| key.clone().into_owned());
        ItemProblem { pointer, key, ..ItemProblem::default() }
    }

    fn pointer(&self, command: &Command<'_>, index: usize) -> String {
        match command {
            Command::Transaction(transaction) => match index.checked_sub(transaction.commands.len()) {
                None => format!("#/{OPS}/{index}"),
                Some(index) => format!("#/{ELSE}/{index}"),
            },
            _ => format!("#/{}/{index}", self.array),
        }
    }
}

/// Adds the key's current version to the error for a failed condition.
fn found(have: Option<Etag>, item: ItemProblem) -> ItemProblem {
    match have {
        // Revision 0 marks an uncommitted write of this transaction.
        Some(Etag { revision: Revision(0), .. }) => ItemProblem { detail: Some(OWN_WRITE.to_owned()), ..item },
        _ => ItemProblem { have: Some(have), ..item },
    }
}

fn is_batch(command: &Command<'_>) -> bool {
    matches!(
        command,
        Command::MultiGet { .. } | Command::MultiSet { .. } | Command::MultiDelete { .. } | Command::Transaction(_)
    )
}

/// Returns the operation at `index` in a transaction. Indexes continue from `commands` into `otherwise`.
fn operation_at<'c>(command: &'c Command<'_>, index: usize) -> Option<&'c Command<'c>> {
    let Command::Transaction(transaction) = command else { return None };
    transaction.commands.iter().chain(transaction.otherwise.iter().flatten()).nth(index)
}

fn key_at<'c>(command: &'c Command<'_>, index: usize) -> Option<&'c Key<'c>> {
    match command {
        Command::MultiGet { keys, .. } => keys.get(index),
        Command::MultiSet { sets } => sets.get(index).map(|set| &set.key),
        Command::MultiDelete { deletes, .. } => deletes.get(index).map(|delete| &delete.key),
        Command::Transaction(_) => operation_at(command, index).and_then(Command::single_key),
        _ => command.single_key(),
    }
}
