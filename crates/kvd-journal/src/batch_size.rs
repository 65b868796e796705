//! Computes an upper bound on a batch's size before it is encoded, so that disk space can be reserved. The sizes must
//! match the encoding in `batch`.

/// The size of a batch header: the revision, the length of the effects, and their count.
pub(crate) const BATCH_HEAD_BYTES: usize = 16;

/// The size limit of a batch, which keeps a group's length within 32 bits.
const BATCH_BYTES_MAX: usize = 1 << 31;

/// The overhead of a put with an expiry, excluding its key, content type and value.
const PUT_BYTES_MAX: usize = 20;

/// The overhead of a patch with an expiry, excluding its key and edits.
const PATCH_BYTES_MAX: usize = 28;

/// The overhead of a delete, excluding its key.
const DELETE_BYTES: usize = 8;

const CLEAR_BYTES: usize = 4;

/// The encoded size of a commit's timestamp.
pub(crate) const TIME_BYTES: usize = 12;

/// The size limit of the control data in a Raft entry that has commits. Longer control data needs its own entry.
pub const NOTE_BYTES_MAX: usize = 64;

/// The overhead of a commit in a Raft entry: the control data and the commit's revision.
const ENTRY_BYTES: usize = 8 + NOTE_BYTES_MAX + 12;

/// An upper bound on a batch's encoded size. It is computed before the commit runs, so that disk space can be reserved
/// first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchSize(usize);

/// The error for a commit that is too large for one journal record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the commit needs {actual} bytes in the journal, but the limit is {max}: split it into smaller commits")]
pub struct TooLarge {
    /// The limit in bytes.
    pub max: usize,
    /// The commit's size in bytes.
    pub actual: usize,
}

impl BatchSize {
    pub(crate) fn of(bytes: usize) -> BatchSize {
        BatchSize(bytes)
    }

    /// The size of a batch without effects.
    pub const EMPTY: BatchSize = BatchSize(BATCH_HEAD_BYTES);

    /// Adds a put with these lengths, assuming that it has an expiry.
    #[must_use]
    pub fn put(self, key_len: usize, value_len: usize, content_type_len: usize) -> BatchSize {
        BatchSize(self.0.saturating_add(PUT_BYTES_MAX + key_len + content_type_len).saturating_add(value_len))
    }

    /// Adds a patch with these lengths, assuming that it has an expiry.
    #[must_use]
    pub fn patch(self, key_len: usize, edits_len: usize) -> BatchSize {
        BatchSize(self.0.saturating_add(PATCH_BYTES_MAX + key_len).saturating_add(edits_len))
    }

    /// Adds a delete.
    #[must_use]
    pub fn delete(self, key_len: usize) -> BatchSize {
        BatchSize(self.0.saturating_add(DELETE_BYTES + key_len))
    }

    /// Adds a clear.
    #[must_use]
    pub fn clear(self) -> BatchSize {
        BatchSize(self.0.saturating_add(CLEAR_BYTES))
    }

    /// Adds the overhead of a Raft log entry.
    #[must_use]
    pub fn in_entry(self) -> BatchSize {
        BatchSize(self.0.saturating_add(ENTRY_BYTES))
    }

    /// Adds a timestamp.
    #[must_use]
    pub fn timed(self) -> BatchSize {
        BatchSize(self.0.saturating_add(TIME_BYTES))
    }

    /// Checks that [`Encoded::new`](crate::Encoded::new) accepts a batch of this size.
    pub fn check(self) -> Result<(), TooLarge> {
        if self.0 >= BATCH_BYTES_MAX { Err(TooLarge { max: BATCH_BYTES_MAX, actual: self.0 }) } else { Ok(()) }
    }

    pub fn bytes(self) -> usize {
        self.0
    }
}
