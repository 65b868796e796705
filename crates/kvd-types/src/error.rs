//! Command errors and their stable codes. The protocol layers map them to responses and status codes.

use std::borrow::Cow;

use crate::{Etag, Key, LimitExceeded, Revision};

/// The reason a command failed. A failed command has no effect, except possibly with
/// [`OutcomeUnknown`](Error::OutcomeUnknown).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command required all keys to exist, and some are missing.
    #[error("{} of {total} keys are missing", missing.len())]
    Missing {
        /// Positions of the missing keys in the command.
        missing: Vec<usize>,
        /// The number of keys in the command.
        total: usize,
    },
    /// A condition did not hold.
    #[error("{}; nothing was changed", failed_conditions(failures.len(), *total))]
    PreconditionFailed {
        /// The items whose condition failed, with their current versions.
        failures: Vec<ItemFailure>,
        /// The number of items in the command.
        total: usize,
    },
    /// A batch sets the same key twice.
    #[error("items {first} and {second} name the same key; nothing was changed")]
    DuplicateKey {
        /// Position of the first item with the key.
        first: usize,
        /// Position of the second item with the key.
        second: usize,
    },
    /// A batch without items.
    #[error("a batch needs at least one item")]
    EmptyBatch,
    /// The request exceeds a configured limit.
    #[error(transparent)]
    LimitExceeded(#[from] LimitExceeded),
    /// The cursor comes from another store, or was issued before a restart or a rehash.
    #[error("the cursor belongs to another store or is out of date; restart the listing without a cursor")]
    StaleCursor,
    /// The revision that a transaction, listing or export was reading has been discarded because of its age or memory
    /// pressure.
    #[error("the data at revision {revision} is no longer kept; start again at the latest revision")]
    SnapshotTooOld {
        /// The revision that was read.
        revision: Revision,
    },
    /// The command needs key history, which is disabled.
    #[error(
        "key history is disabled; start the server with --history N, or set history.versions, to keep N older \
         versions of each key from then on"
    )]
    HistoryOff,
    /// The key's version at the requested revision has been discarded.
    #[error(
        "the key's version at revision {revision} is no longer kept; the key's history lists the available \
         versions"
    )]
    VersionDropped {
        /// The requested revision.
        revision: Revision,
    },
    /// A rollback to a revision at which the key had no value.
    #[error("the key had no value at revision {revision}; nothing was changed")]
    NoVersion {
        /// The requested revision.
        revision: Revision,
    },
    /// The requested revision is newer than the latest commit.
    #[error("revision {revision} does not exist yet; the latest revision is {newest}")]
    FutureRevision {
        /// The requested revision.
        revision: Revision,
        /// The latest revision.
        newest: Revision,
    },
    /// Another commit changed a key that the transaction read. The transaction had no effect.
    #[error("{} of the keys that this transaction read have changed; nothing was changed. Retry the transaction", keys.len())]
    Conflict {
        /// The keys that changed.
        keys: Vec<Key<'static>>,
    },
    /// The command is not allowed in this kind of transaction.
    #[error("{what}")]
    NotInTransaction {
        /// A message that describes the problem and how to avoid it.
        what: &'static str,
    },
    /// The value to increment is not a 64-bit decimal integer.
    #[error("the value is not a 64-bit decimal integer; nothing was changed")]
    NotAnInteger,
    /// The value to increment is not a decimal number.
    #[error("the value is not a decimal number; nothing was changed")]
    NotANumber,
    /// The result of an increment is out of range.
    #[error("the sum is out of range; nothing was changed")]
    Overflow,
    /// A command failed and aborted its transaction.
    #[error("operation {index}: {error}")]
    OperationFailed {
        /// Position of the failed command. Commands in `otherwise` are numbered after those in `commands`.
        index: usize,
        /// The command's error.
        error: Box<Error>,
    },
    /// The limit on open transactions has been reached.
    #[error(
        "the limit of {max} open transactions has been reached; commit or abort a transaction, or try again \
         later"
    )]
    TooManyTransactions {
        /// The limit.
        max: usize,
    },
    /// The write would exceed the memory limit. Deletes still work.
    #[error(
        "memory is full: {needed} bytes needed, {used} of {max} in use; nothing was changed. Delete keys, raise the \
         limit (memory.max), or enable eviction (memory.policy = \"evict\") if every key may be lost"
    )]
    MemoryFull {
        /// The memory that the write needs, in bytes.
        needed: u64,
        /// The memory in use, in bytes.
        used: u64,
        /// The limit, in bytes.
        max: u64,
    },
    /// The write would exceed the memory limit even if the store were empty.
    #[error(
        "this write needs {needed} bytes of memory, which is {} bytes more than memory.max allows even in an empty \
         store; nothing was changed. Request buffers also count towards the limit. Write less data at once, or \
         raise memory.max",
        .needed - .most
    )]
    NeverFits {
        /// The memory that the write needs, in bytes.
        needed: u64,
        /// The most memory that one write may use, in bytes.
        most: u64,
    },
    /// The disk is full. Deletes still work until the space reserved for them runs out.
    #[error(
        "the disk is full: this write needs {needed} bytes in addition to the space reserved for the next snapshot; \
         nothing was changed. Free disk space, or delete keys"
    )]
    DiskFull {
        /// The disk space that the write needs, in bytes.
        needed: u64,
    },
    /// The operating system has run out of file descriptors or memory for the next journal segment.
    #[error(
        "the system is out of file descriptors or memory for the journal; nothing was changed. Try again; /readyz \
         and kvcli stats show the cause"
    )]
    Shortage,
    /// A journal write failed. Reads still work, but writes are rejected until a restart.
    #[error("the journal has failed, and writes are rejected until the server is restarted; nothing was changed")]
    JournalFailed,
    /// The journal failed or the leader changed while the command was in flight. The command may or may not have taken
    /// effect.
    #[error(
        "the journal failed or the cluster leader changed while this request was in flight: it may or may not have \
         taken effect; check before you retry"
    )]
    OutcomeUnknown,
    /// The leader of a cluster is transferring its leadership, and makes no more commits. The command can run on the next leader.
    #[error("the cluster's leader is changing; nothing was changed; try again")]
    NotLeader,
    /// The key has a value of another type than the command needs.
    #[error("the key holds a value of another type than this operation needs; nothing was changed")]
    WrongType,
    /// An operation rejected its arguments. The message is that of Redis, and starts with a code such as `ERR`.
    #[error("{}", .0.strip_prefix("ERR ").unwrap_or(_0))]
    Invalid(Cow<'static, str>),
    /// The command cannot finish on this thread now. The server runs it again, so no client receives this error.
    #[error("the command must run on a separate thread; nothing was changed")]
    Deferred(Deferral),
    /// The store's access mode does not admit the write. The text says why, and what to do.
    #[error("{0}")]
    ReadOnly(Box<str>),
    /// The store is stopping.
    #[error("the store is closed")]
    Closed,
    /// A scan was canceled because its client disconnected, so no client receives this error.
    #[error("the listing was canceled because the client disconnected")]
    Abandoned,
}

/// The reason why a command must run again. A deferred command has changed nothing.
///
/// A command starts on a *request thread*, which serves many clients. The server retries it as follows:
///
/// | Cause | A command is retried by | A job, such as a script, is retried by |
/// |---|---|---|
/// | `Work` | `Local::execute`, on a blocking thread | `Jobs::finish`, on a blocking thread |
/// | `Wait` | `Local::retry`, in the wait queue | `Jobs::finish`, in the wait queue |
/// | `Memory`, on a request thread | `Local::execute`, on a blocking thread | `Jobs::finish`, on a blocking thread |
/// | `Memory`, on a blocking thread | `Account::bounded`, once memory is free | `Account::bounded`, once memory is free |
/// | `UndeclaredKey` | `Engine::execute`, optimistically on a blocking thread | Not applicable, because a job can read any key |
///
/// A request in the wait queue retries on its request thread, until it gets a blocking thread on which it may wait.
///
/// A pipeline stops at a deferred command. `Chunk::resume` (Redis protocol) or `dispatch` (REST) then passes that command to
/// `Local::execute`. SCAN, RANDOMKEY and cross-partition commands move to a blocking thread by themselves, whatever the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// A narrower payload would shrink the tag of `Error` to one byte, which changes how every result is copied.
#[repr(usize)]
pub enum Deferral {
    /// The command needs more work than a request thread may do at once.
    Work,
    /// The command would block on a bucket lock, on the store's memory limit, on the disk or on a last attempt.
    Wait,
    /// The command needs more temporary memory than it has been granted. See [`scratch`](crate::scratch).
    Memory,
    /// The operation reads a key that it does not name, which only an optimistic transaction can do.
    UndeclaredKey,
}

impl From<kvd_collections::Damaged> for Error {
    fn from(damage: kvd_collections::Damaged) -> Error {
        Error::Invalid(format!("ERR the key's collection is damaged: {damage}; delete the key or restore it").into())
    }
}

/// An item whose condition did not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ItemFailure {
    /// Position of the item in the command.
    pub index: usize,
    /// The key's current version, or `None` if the key is missing.
    pub have: Option<Etag>,
}

/// Describes how many of a command's `total` items failed their condition.
fn failed_conditions(failed: usize, total: usize) -> String {
    match total {
        1 => "the condition was not met".to_owned(),
        _ => format!("{failed} of {total} items failed their condition"),
    }
}

impl Error {
    /// Returns a stable, machine-readable error code.
    pub fn code(&self) -> &'static str {
        match self {
            Error::Missing { .. } => "not-found",
            Error::PreconditionFailed { .. } => "precondition-failed",
            Error::DuplicateKey { .. } => "duplicate-key",
            Error::EmptyBatch => "empty-batch",
            Error::LimitExceeded(_) => "limit-exceeded",
            Error::StaleCursor => "stale-cursor",
            Error::SnapshotTooOld { .. } => "snapshot-too-old",
            Error::HistoryOff => "history-off",
            Error::VersionDropped { .. } => "version-dropped",
            Error::NoVersion { .. } => "not-found",
            Error::FutureRevision { .. } => "future-revision",
            Error::Conflict { .. } => "conflict",
            Error::NotInTransaction { .. } => "not-in-transaction",
            Error::NotAnInteger => "not-an-integer",
            Error::NotANumber => "not-a-number",
            Error::Overflow => "overflow",
            Error::OperationFailed { error, .. } => error.code(),
            Error::TooManyTransactions { .. } => "too-many-transactions",
            Error::MemoryFull { .. } | Error::NeverFits { .. } => "memory-full",
            Error::DiskFull { .. } => "disk-full",
            Error::Shortage | Error::Deferred(_) => "busy",
            Error::WrongType => "wrong-type",
            Error::ReadOnly(_) => "read-only",
            Error::Invalid(_) => "invalid-operation",
            Error::JournalFailed => "journal-failed",
            Error::OutcomeUnknown => "outcome-unknown",
            Error::NotLeader => "no-leader",
            Error::Closed | Error::Abandoned => "closed",
        }
    }

    /// Returns whether the same command can succeed if it is retried later.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Error::OperationFailed { error, .. } if error.is_retryable()
        ) || matches!(
            self,
            Error::Closed
                | Error::Abandoned
                | Error::Conflict { .. }
                | Error::TooManyTransactions { .. }
                | Error::MemoryFull { .. }
                | Error::DiskFull { .. }
                | Error::Shortage
                | Error::JournalFailed
                | Error::NotLeader
        )
    }

    /// Returns whether the command has yet to run, later or elsewhere. The later commands of a pipeline must wait for it.
    #[inline]
    pub fn is_postponed(&self) -> bool {
        matches!(self, Error::Deferred(_) | Error::NotLeader)
    }
}
