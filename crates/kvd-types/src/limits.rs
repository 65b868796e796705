//! Limits on client input. The relations between the defaults are checked at compile time.
//!
//! The limits apply to requests, not to stored data. Data written under higher limits can still be read, exported,
//! imported, moved and deleted.

use std::fmt;
use std::time::Duration;

use crate::{Command, KEY_BYTES_CEILING, Key, Rule, Transaction};

/// Maximum URL length in bytes, enforced by the HTTP parser. Longer keys must be sent in a header or a batch body.
pub const URL_BYTES_MAX: usize = 65_534;

/// Extra bytes that the HTTP parser allows in a request head for keys, either in the URL or in base64url headers. A
/// list request carries two keys: the prefix and the last key of the previous page.
pub const KEY_HEAD_BYTES_MAX: usize = 2 * ((KEY_BYTES_CEILING * 4).div_ceil(3) + 16);

/// The default number of items on a page.
pub const LIST_ITEMS_DEFAULT: usize = 1_000;

/// The maximum number of items on a page.
pub const LIST_ITEMS_MAX: usize = 10_000;

/// An upper estimate of the memory overhead per key in bytes, excluding the key, value and content type.
pub const RECORD_OVERHEAD_BYTES: u64 = 64;

/// The configurable limits. [`Default`] returns the documented defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum length of a key that a client writes, in bytes. Checked by [`Limits::check`].
    pub key_bytes_max: usize,
    /// Maximum length of a value that a client writes, in bytes. Checked by [`Limits::check`], and before a body is
    /// read.
    pub value_bytes_max: usize,
    /// Maximum number of items in a batch. Checked by [`Limits::check`], and while a batch is parsed.
    pub batch_items_max: usize,
    /// Maximum number of checks and commands in both branches of a transaction. A multi-key command counts once per
    /// key. Checked by [`Limits::check`].
    pub transaction_ops_max: usize,
    /// Maximum size in bytes of a batch body, and of all values in a multi-value response. Checked while a body is read
    /// and before a response is built.
    pub batch_bytes_max: usize,
    /// Maximum total size of the request bodies in memory, in bytes. Enforced by the server.
    pub inbound_bytes_max: usize,
    /// Maximum total size of a request's headers, in bytes. The HTTP parser allows another [`KEY_HEAD_BYTES_MAX`] for
    /// keys.
    pub header_bytes_max: usize,
    /// Maximum number of open connections. Enforced by the listener.
    pub connections_max: usize,
    /// Maximum number of open transactions. Enforced by the server and the engine.
    pub transactions_max: usize,
    /// Maximum total size of the keys and values held by open transactions, in bytes.
    pub transactions_bytes_max: usize,
    /// How long a transaction may stay open between two requests.
    pub transaction_idle_timeout: Duration,
    /// Maximum lifetime of a transaction. The store retains old versions while a transaction is open.
    pub transaction_age_max: Duration,
    /// How long a client may take to send a request's headers.
    pub header_timeout: Duration,
    /// How long a client may stall while sending a request body or reading a response.
    pub body_idle_timeout: Duration,
    /// How long a connection may stay open between requests.
    pub keep_alive_timeout: Duration,
}

impl Limits {
    /// The documented defaults.
    pub const DEFAULT: Limits = Limits {
        key_bytes_max: KEY_BYTES_CEILING,
        value_bytes_max: 64 << 20,
        batch_items_max: 10_000,
        transaction_ops_max: 10_000,
        batch_bytes_max: 128 << 20,
        inbound_bytes_max: 1 << 30,
        header_bytes_max: 64 << 10,
        connections_max: 16_384,
        transactions_max: 1_024,
        transactions_bytes_max: 1 << 30,
        transaction_idle_timeout: Duration::from_secs(30),
        transaction_age_max: Duration::from_secs(600),
        header_timeout: Duration::from_secs(10),
        body_idle_timeout: Duration::from_secs(30),
        keep_alive_timeout: Duration::from_secs(300),
    };

    /// Checks `command` against the limits on keys, values and items.
    ///
    /// # Errors
    /// [`LimitExceeded`] identifies the first exceeded limit and the offending item.
    #[inline]
    pub fn check(&self, command: &Command<'_>) -> Result<(), LimitExceeded> {
        match command {
            Command::Get { .. } => Ok(()),
            _ => self.check_other(command),
        }
    }

    /// Kept out of line so that `check` costs almost nothing for a get.
    #[inline(never)]
    fn check_other(&self, command: &Command<'_>) -> Result<(), LimitExceeded> {
        match command {
            Command::MultiGet { keys, .. } => self.check_items(keys.len()),
            Command::Set(set) => {
                self.check_key(&set.key, None)?;
                self.check_value(set.value.len(), None)
            }
            Command::MultiSet { sets } => {
                self.check_items(sets.len())?;
                sets.iter().enumerate().try_for_each(|(item, set)| {
                    self.check_key(&set.key, Some(item))?;
                    self.check_value(set.value.len(), Some(item))
                })
            }
            Command::MultiDelete { deletes, .. } => self.check_items(deletes.len()),
            Command::Modify(modify) => match &modify.rule {
                Rule::Expire { .. } => Ok(()),
                Rule::Increment { .. } | Rule::IncrementFloat { .. } | Rule::IncrementDecimal { .. } => {
                    self.check_key(&modify.key, None)
                }
                // The length of the resulting value is checked when the rule is applied.
                Rule::Append { bytes } | Rule::SetRange { bytes, .. } => {
                    self.check_key(&modify.key, None)?;
                    self.check_value(bytes.len(), None)
                }
            },
            Command::Transfer(transfer) => self.check_key(&transfer.to, None),
            Command::Transaction(transaction) => self.check_transaction(transaction),
            Command::Operation(operation) => {
                self.check_items(operation.keys.len())?;
                if operation.adds_data {
                    let mut written = operation.keys.iter().filter(|own| own.is_written);
                    written.try_for_each(|own| self.check_key(&own.key, None))?;
                    operation.arguments.iter().try_for_each(|argument| self.check_value(argument.len(), None))?;
                }
                Ok(())
            }
            Command::List(list) => at_most(Limit::ListItems, LIST_ITEMS_MAX, list.limit, None),
            Command::ListSorted(list) => at_most(Limit::ListItems, LIST_ITEMS_MAX, list.limit, None),
            Command::Get { .. }
            | Command::Peek { .. }
            | Command::GetAt { .. }
            | Command::History { .. }
            | Command::Delete(_)
            | Command::Rollback(_)
            | Command::Clear
            | Command::ClearDatabases(_) => Ok(()),
        }
    }

    fn check_transaction(&self, transaction: &Transaction<'_>) -> Result<(), LimitExceeded> {
        let Transaction { checks, commands, otherwise, .. } = transaction;
        let otherwise = otherwise.as_deref().unwrap_or_default();
        let ops = checks.len() + commands.iter().chain(otherwise).map(keys_named).sum::<usize>();
        at_most(Limit::TransactionOps, self.transaction_ops_max, ops, None)?;
        let at_item = |(item, command)| {
            self.check(command).map_err(|error| LimitExceeded { item: error.item.or(Some(item)), ..error })
        };
        commands.iter().chain(otherwise).enumerate().try_for_each(at_item)
    }

    /// Checks that a value may change its length from `before` to `actual` bytes.
    ///
    /// # Errors
    /// Fails if the value grows and exceeds `value_bytes_max`.
    pub fn check_value_bytes(&self, actual: usize, before: usize) -> Result<(), LimitExceeded> {
        if actual <= before { Ok(()) } else { self.check_value(actual, None) }
    }

    /// Checks the total size of the values in a response. A single value is always allowed, because the request cannot
    /// be split.
    ///
    /// # Errors
    /// Fails if several values together exceed `batch_bytes_max`.
    pub fn check_answer(&self, values: usize, bytes: usize) -> Result<(), LimitExceeded> {
        if values <= 1 { Ok(()) } else { self.check_batch_bytes(bytes) }
    }

    /// Checks the size of a batch request or response.
    ///
    /// # Errors
    /// Fails if `actual` exceeds `batch_bytes_max`.
    pub fn check_batch_bytes(&self, actual: usize) -> Result<(), LimitExceeded> {
        at_most(Limit::BatchBytes, self.batch_bytes_max, actual, None)
    }

    /// Checks the number of items in a batch or transaction.
    ///
    /// # Errors
    /// Fails if `actual` exceeds `batch_items_max`.
    pub fn check_batch_items(&self, actual: usize) -> Result<(), LimitExceeded> {
        self.check_items(actual)
    }

    #[inline]
    fn check_key(&self, key: &Key<'_>, item: Option<usize>) -> Result<(), LimitExceeded> {
        at_most(Limit::KeyBytes, self.key_bytes_max, key.len(), item)
    }

    fn check_value(&self, actual: usize, item: Option<usize>) -> Result<(), LimitExceeded> {
        at_most(Limit::ValueBytes, self.value_bytes_max, actual, item)
    }

    fn check_items(&self, actual: usize) -> Result<(), LimitExceeded> {
        at_most(Limit::BatchItems, self.batch_items_max, actual, None)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits::DEFAULT
    }
}

const _: () = {
    let limits = Limits::DEFAULT;
    assert!(limits.key_bytes_max <= KEY_BYTES_CEILING);
    assert!(limits.value_bytes_max <= limits.batch_bytes_max, "one value must fit a batch");
    assert!(limits.batch_bytes_max <= limits.inbound_bytes_max, "one batch must fit the budget");
    assert!(limits.batch_bytes_max <= limits.transactions_bytes_max, "one transaction must fit the budget");
    assert!(LIST_ITEMS_DEFAULT <= LIST_ITEMS_MAX);
    assert!(URL_BYTES_MAX <= KEY_HEAD_BYTES_MAX, "a URL must fit in a request head");
};

/// Returns how many operations a command counts as in a transaction.
fn keys_named(command: &Command<'_>) -> usize {
    match command {
        Command::MultiGet { keys, .. } => keys.len(),
        Command::MultiSet { sets } => sets.len(),
        Command::MultiDelete { deletes, .. } => deletes.len(),
        _ => 1,
    }
    .max(1)
}

#[inline]
fn at_most(limit: Limit, max: usize, actual: usize, item: Option<usize>) -> Result<(), LimitExceeded> {
    if actual <= max {
        Ok(())
    } else {
        Err(LimitExceeded { limit, max: max as u64, actual: Some(actual as u64), item })
    }
}

/// Identifies a limit by its name in the configuration and in `/v1/info`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The limit on the length of a key (`key_bytes_max`).
    KeyBytes,
    /// The limit on the length of a value (`value_bytes_max`).
    ValueBytes,
    /// The limit on the number of items in a batch (`batch_items_max`).
    BatchItems,
    /// The limit on the number of operations in a transaction (`transaction_ops_max`).
    TransactionOps,
    /// The limit on the size of a batch request or response (`batch_bytes_max`).
    BatchBytes,
    /// The limit on the total size of the data held by open transactions (`transactions_bytes_max`).
    TransactionsBytes,
    /// The limit on the number of items on a page (`list_items_max`). It is not configurable.
    ListItems,
}

impl Limit {
    /// Returns the limit's name as shown to users.
    pub fn name(self) -> &'static str {
        match self {
            Limit::KeyBytes => "key_bytes_max",
            Limit::ValueBytes => "value_bytes_max",
            Limit::BatchItems => "batch_items_max",
            Limit::TransactionOps => "transaction_ops_max",
            Limit::BatchBytes => "batch_bytes_max",
            Limit::TransactionsBytes => "transactions_bytes_max",
            Limit::ListItems => "list_items_max",
        }
    }
}

/// The error returned when a request exceeds a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitExceeded {
    /// The limit that was exceeded.
    pub limit: Limit,
    /// The maximum allowed.
    pub max: u64,
    /// The actual size or count, or `None` if the request was rejected before it was known.
    pub actual: Option<u64>,
    /// Position of the oversized item in the batch. In a transaction, commands in `otherwise` are numbered after those
    /// in `commands`.
    pub item: Option<usize>,
}

impl std::error::Error for LimitExceeded {}

impl fmt::Display for LimitExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is {}", self.limit.name(), self.max)?;
        if let Some(actual) = self.actual {
            write!(f, ", but this request has {actual}")?;
        }
        if let Some(item) = self.item {
            write!(f, " in item {item}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        Check, Condition, Delete, ExpiryCondition, List, ListValues, Modify, OnFailure, Revision, Rollback, Set,
        Transfer, Ttl,
    };

    fn set(key: &'static [u8], value: &'static [u8]) -> Set<'static> {
        Set::new(Key::new(key).unwrap(), Bytes::from_static(value))
    }

    #[test]
    fn error_identifies_the_oversized_item() {
        let limits = Limits { key_bytes_max: 2, value_bytes_max: 3, batch_items_max: 2, ..Limits::DEFAULT };
        let check = |sets| limits.check(&Command::MultiSet { sets });
        assert_eq!(check(vec![set(b"ab", b"123"), set(b"", b"")]), Ok(()));
        let error = check(vec![set(b"ab", b"123"), set(b"abc", b"")]).unwrap_err();
        assert_eq!(error.to_string(), "key_bytes_max is 2, but this request has 3 in item 1");
        let error = check(vec![set(b"ab", b"1234")]).unwrap_err();
        assert_eq!((error.limit, error.item), (Limit::ValueBytes, Some(0)));
        let error = check(vec![set(b"a", b""), set(b"b", b""), set(b"c", b"")]).unwrap_err();
        assert_eq!((error.limit, error.item, error.actual), (Limit::BatchItems, None, Some(3)));
    }

    #[test]
    fn stored_data_may_exceed_request_limits() {
        let limits = Limits { key_bytes_max: 2, value_bytes_max: 3, batch_bytes_max: 4, ..Limits::DEFAULT };
        let (long, short) = (|| Key::new(&b"abc"[..]).unwrap(), || Key::new(&b"a"[..]).unwrap());
        let modify = |rule| Command::Modify(Modify { key: long(), rule, condition: Condition::Always });
        let transfer = |from, to| Command::Transfer(Transfer { from, to, replace: true, keep: false });
        let transaction = |command| {
            let checks = vec![Check { key: long(), condition: Condition::Exists }];
            let commands = vec![command];
            Command::Transaction(Transaction { checks, commands, otherwise: None, on_failure: OnFailure::Abort })
        };
        let to = Revision(1);
        for command in [
            Command::Get { key: long() },
            Command::Peek { key: long() },
            Command::MultiGet { keys: vec![long()], require_all: false },
            Command::GetAt { key: long(), revision: to },
            Command::History { key: long() },
            Command::Rollback(Rollback { key: long(), to, condition: Condition::Always }),
            Command::Delete(Delete::new(long())),
            Command::MultiDelete { deletes: vec![Delete::new(long())], require_all: false },
            Command::List(List { prefix: long(), limit: 1, cursor: None, values: ListValues::Full }),
            modify(Rule::Expire { ttl: Ttl::None, only: ExpiryCondition::Always }),
            transfer(long(), short()),
        ] {
            assert_eq!(limits.check(&command), Ok(()), "{command:?}");
        }
        assert_eq!(limits.check(&transaction(Command::Delete(Delete::new(long())))), Ok(()));
        for command in [
            Command::Set(set(b"abc", b"")),
            modify(Rule::Increment { by: 1 }),
            modify(Rule::Append { bytes: Bytes::new() }),
            transfer(short(), long()),
            transaction(Command::Set(set(b"abc", b""))),
        ] {
            assert_eq!(limits.check(&command).unwrap_err().limit, Limit::KeyBytes, "{command:?}");
        }
        assert_eq!(limits.check_value_bytes(9, 9), Ok(()));
        assert_eq!(limits.check_value_bytes(10, 9).unwrap_err().limit, Limit::ValueBytes);
        assert_eq!(limits.check_answer(1, 9), Ok(()));
        assert_eq!(limits.check_answer(2, 9).unwrap_err().limit, Limit::BatchBytes);
    }

    #[test]
    fn a_transaction_counts_the_keys_of_both_branches() {
        let limits = Limits { transaction_ops_max: 4, value_bytes_max: 3, ..Limits::DEFAULT };
        let check = |commands, otherwise| {
            let checks = vec![Check { key: Key::empty(), condition: Condition::Absent }];
            let (otherwise, on_failure) = (Some(otherwise), OnFailure::Abort);
            limits.check(&Command::Transaction(Transaction { checks, commands, otherwise, on_failure }))
        };
        let many = || Command::MultiSet { sets: vec![set(b"a", b""), set(b"b", b"")] };
        let one = |value| Command::Set(set(b"c", value));
        assert_eq!(check(vec![many()], vec![one(b"")]), Ok(()));
        let error = check(vec![many()], vec![one(b""), one(b"")]).unwrap_err();
        assert_eq!((error.limit, error.actual, error.item), (Limit::TransactionOps, Some(5), None));
        let error = check(vec![one(b""), one(b"1234")], vec![]).unwrap_err();
        assert_eq!((error.limit, error.item), (Limit::ValueBytes, Some(1)));
    }
}
