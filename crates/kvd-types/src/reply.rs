//! The results of successful commands. Failures are reported as [`Error`]s.

use std::fmt::Debug;

use crate::{Answer, Entry, Epoch, Error, ItemFailure, Key, Kind, Now, Reason, Revision};

/// The result of a successful [`Command`](crate::Command).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The reply to `Get`, `GetAt` or `Peek`.
    Got {
        /// The key's entry, or `None` if the key is missing.
        entry: Option<Entry>,
        /// The key's revision on a hit, or a revision at which the key was missing.
        revision: Revision,
    },
    /// The reply to `MultiGet`.
    MultiGot {
        /// The revision at which all keys were read.
        revision: Revision,
        /// The entries, in the order of the command's keys.
        entries: Vec<Option<Entry>>,
    },
    /// The reply to `Set`.
    Set {
        /// The revision of the commit.
        revision: Revision,
        /// Whether the key had no value before.
        created: bool,
    },
    /// The reply to `MultiSet`.
    MultiSet {
        /// The revision of the commit, shared by all written keys.
        revision: Revision,
        /// The number of keys created.
        created: usize,
        /// The number of keys overwritten.
        replaced: usize,
    },
    /// The reply to `Delete`.
    Deleted {
        /// The revision of the commit or, if nothing was deleted, a revision at which the key was missing.
        revision: Revision,
        /// Whether the key had a value.
        found: bool,
    },
    /// The reply to `MultiDelete`.
    MultiDeleted {
        /// The revision of the commit or, if nothing was deleted, a revision at which all keys were missing.
        revision: Revision,
        /// The number of keys deleted.
        deleted: usize,
        /// The number of keys that were missing. A repeated key counts as missing the second time.
        missing: usize,
    },
    /// The reply to `Modify`.
    Modified {
        /// The revision of the commit or, if nothing changed, the revision that was read.
        revision: Revision,
        /// The key's entry after the command, or `None` if the key is missing.
        entry: Option<Entry>,
        /// Whether the key changed.
        changed: bool,
    },
    /// The reply to `Transfer`.
    Transferred {
        /// The revision of the commit or, if nothing changed, the revision that was read.
        revision: Revision,
        /// The result of the copy or rename.
        outcome: Transferred,
    },
    /// The reply to `Transaction`.
    Transaction {
        /// The revision of the commit or, if nothing changed, the revision that was read.
        revision: Revision,
        /// The checks that failed. If there are any, `replies` belongs to the `otherwise` branch.
        failed_checks: Vec<ItemFailure>,
        /// One result per command, in order. Errors appear only with `OnFailure::Continue`. With a [`ReplyEncoder`], the
        /// list is empty or has no values.
        replies: Vec<Result<Reply, Error>>,
    },
    /// The reply to `List`.
    Page(Page),
    /// The reply to `ListSorted`.
    SortedPage(SortedPage),
    /// The reply to `Clear` or `ClearDatabases`.
    Cleared {
        /// The revision of the commit.
        revision: Revision,
        /// The number of keys removed, including keys that had already expired.
        deleted: u64,
    },
    /// The reply to `History`.
    History {
        /// The revision at which the history was read.
        revision: Revision,
        /// The retained versions, newest first.
        versions: Vec<HistoryItem>,
    },
    /// The reply to `Operation`.
    Answered {
        /// The revision of the commit or, if nothing changed, the revision that was read.
        revision: Revision,
        /// The operation's result.
        answer: Answer,
        /// Whether any key changed.
        changed: bool,
    },
    /// The reply to `Rollback`.
    RolledBack {
        /// The revision of the commit.
        revision: Revision,
    },
}

/// Encodes the results of a transaction's commands while it runs.
///
/// A result can contain a whole value of which the client gets only a part or a property. With an encoder, the engine does not
/// keep that value, and its limits apply to the encoded size. The results do not have the revision of the commit yet.
pub trait ReplyEncoder: Debug + Send + Sync {
    /// Discards all results. The engine calls this before each attempt.
    fn restart(&self);

    /// Returns whether the next command only counts keys. The result of a multi-get is then an [`Answer`] with that number.
    fn only_counts(&self) -> bool;

    /// Encodes the result of the next command, which has run at `now`. Returns the size of all results so far.
    fn push(&self, result: Result<Reply, Error>, now: Now) -> EncodedSize;

    /// Returns whether the transaction's reply must still list the results, without their values.
    fn needs_outcomes(&self) -> bool;
}

impl PartialEq for dyn ReplyEncoder {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

/// The size of the output of a [`ReplyEncoder`].
#[derive(Clone, Copy, Debug, Default)]
pub struct EncodedSize {
    /// The length of the output.
    pub bytes: usize,
    /// The part of the output that is not shared with the store.
    pub copied_bytes: usize,
}

/// A retained version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryItem {
    /// The revision that created this version.
    pub revision: Revision,
    /// Why the key was removed, or `None` if this version has a value.
    pub gone: Option<Reason>,
    /// The type of the collection, or `None` for a string or a removal.
    pub kind: Option<Kind>,
    /// The value's length in bytes, or 0 for a removal.
    pub size: u64,
    /// The Unix time of the commit in milliseconds, or `None` if history was disabled at that time.
    pub time_ms: Option<u64>,
}

/// The result of a copy or rename.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transferred {
    /// The destination now has the source's value.
    Done,
    /// The source key does not exist.
    NoSource,
    /// The destination exists, and `replace` was not set.
    TargetExists,
}

/// One page of an unordered listing, read at a single revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The revision at which the page was read.
    pub revision: Revision,
    /// The items, in hash order. May be empty even when more pages follow.
    pub items: Vec<PageItem>,
    /// The cursor for the next page, or `None` on the last page.
    pub cursor: Option<Cursor>,
}

/// One page of a listing in byte order, read at a single revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SortedPage {
    /// The revision at which the page was read.
    pub revision: Revision,
    /// The items, in byte order of their keys.
    pub items: Vec<PageItem>,
    /// The common prefixes of grouped keys, including the delimiter, in byte order.
    pub prefixes: Vec<Key<'static>>,
    /// The key after which the next page starts, or `None` on the last page.
    pub after: Option<Key<'static>>,
    /// The ID of the list of remaining keys that the store cached for the next page, if any.
    pub rest: Option<u64>,
}

/// A key and its entry in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageItem {
    /// The key.
    pub key: Key<'static>,
    /// The key's value and metadata.
    pub entry: Entry,
}

/// The position at which a scan resumes, in the store's hash order. Opaque to clients.
///
/// Index growth does not affect this order, so a key that exists throughout a scan is returned exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// Identifies the store and the server run that issued the cursor. A cursor from another store or an earlier run is
    /// rejected.
    pub epoch: Epoch,
    /// The lowest hash that has not been scanned yet.
    pub next_hash: u64,
    /// Whether `next_hash` is a keyed hash. A store switches to keyed hashing when it detects hash flooding, and scans
    /// must then restart.
    pub is_keyed: bool,
}
