//! Limits on client input. The relations between the defaults are checked at compile time.
//!
//! The limits apply to requests, not to stored data. Data written under higher limits can still be read, exported,
//! imported, moved and deleted.

use std::fmt;
use std::time::Duration;

use crate::KEY_BYTES_CEILING;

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
        if values <= 1 { Ok(()) } else { self.check_reply_bytes(bytes) }
    }

    /// Checks the size of a reply.
    ///
    /// # Errors
    /// Fails if `actual` exceeds `batch_bytes_max`.
    pub fn check_reply_bytes(&self, actual: usize) -> Result<(), LimitExceeded> {
        self.check_batch_bytes(actual).map_err(|exceeded| LimitExceeded { limit: Limit::ReplyBytes, ..exceeded })
    }

    /// Checks the size of a batch request.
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
        at_most(Limit::BatchItems, self.batch_items_max, actual, None)
    }

    pub(crate) fn check_value(&self, actual: usize, item: Option<usize>) -> Result<(), LimitExceeded> {
        at_most(Limit::ValueBytes, self.value_bytes_max, actual, item)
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

#[inline]
pub(crate) fn at_most(limit: Limit, max: usize, actual: usize, item: Option<usize>) -> Result<(), LimitExceeded> {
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
    /// The size of a reply, which has the same limit as a batch.
    ReplyBytes,
}

impl Limit {
    /// Returns the limit's name as shown to users.
    pub fn name(self) -> &'static str {
        match self {
            Limit::KeyBytes => "key_bytes_max",
            Limit::ValueBytes => "value_bytes_max",
            Limit::BatchItems => "batch_items_max",
            Limit::TransactionOps => "transaction_ops_max",
            Limit::BatchBytes | Limit::ReplyBytes => "batch_bytes_max",
            Limit::TransactionsBytes => "transactions_bytes_max",
            Limit::ListItems => "list_items_max",
        }
    }

    /// Returns what a user can do about a request that exceeds the limit.
    pub fn advice(self) -> &'static str {
        match self {
            Limit::KeyBytes => "use a shorter key",
            Limit::ValueBytes => "use a smaller value, or raise that limit",
            Limit::BatchItems => "send fewer items at once, or raise that limit",
            Limit::TransactionOps => "use a smaller transaction, or raise that limit",
            Limit::BatchBytes => "change or read less data at once, or raise that limit",
            Limit::ReplyBytes => "read the data in parts, or raise that limit",
            Limit::TransactionsBytes => "commit or abort an open transaction, or try again later",
            Limit::ListItems => "request a smaller page",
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
        let subject = if self.limit == Limit::ReplyBytes { "the reply" } else { "this request" };
        match self.actual {
            Some(actual) => write!(f, ", but {subject} has {actual}")?,
            None => write!(f, ", but {subject} has more")?,
        }
        if let Some(item) = self.item {
            write!(f, " in item {item}")?;
        }
        Ok(())
    }
}
