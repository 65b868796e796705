//! The representation of a committed change, shared by the write path, the journal, recovery and replication.

use bytes::Bytes;

use crate::{ContentType, Database, Key, Kind, Revision};

/// A change to one key or to a whole database.
///
/// Effects are deterministic: an increment is recorded as its result, and a TTL as an absolute time. They are also
/// safe to repeat: an effect is skipped if its key already has the commit's revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect<'a> {
    /// Sets the value of a key.
    Put {
        /// The key.
        key: Key<'a>,
        /// The complete new value.
        value: Bytes,
        /// The content type stored with the value.
        content_type: Option<ContentType>,
        /// The expiry as a Unix time in milliseconds, or `None` if the value never expires.
        expires_at_ms: Option<u64>,
    },
    /// Creates or edits a collection.
    Patch {
        /// The key.
        key: Key<'a>,
        /// The type of the collection.
        kind: Kind,
        /// The revision of the version that the edits change. If it is `None`, the edits build a new collection, which
        /// replaces any value.
        base: Option<Revision>,
        /// The [encoded edits](crate::collections::decode). They are empty if only the expiry changes.
        edits: Bytes,
        /// The expiry as a Unix time in milliseconds, or `None` if the key never expires.
        expires_at_ms: Option<u64>,
    },
    /// Changes a part of a plain string, or only its expiry. The string keeps its content type.
    Delta {
        /// The key.
        key: Key<'a>,
        /// The revision of the version that the edits change.
        base: Revision,
        /// The [encoded edits](crate::delta). They are empty if only the expiry changes.
        edits: Bytes,
        /// The expiry as a Unix time in milliseconds, or `None` if the key never expires.
        expires_at_ms: Option<u64>,
    },
    /// Removes a key.
    Delete {
        /// The key.
        key: Key<'a>,
        /// Why the key was removed.
        reason: Reason,
    },
    /// Removes all keys of a database. A commit never mixes `Clear` with other kinds of effect.
    Clear(Database),
}

/// Why a key was removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reason {
    /// A client deleted the key.
    #[default]
    Asked,
    /// The key expired.
    Expired,
    /// The key was evicted to free memory.
    Evicted,
}

impl<'a> Effect<'a> {
    /// Returns the key that the effect changes, or `None` for a clear.
    pub fn key(&self) -> Option<&Key<'a>> {
        match self {
            Effect::Put { key, .. }
            | Effect::Patch { key, .. }
            | Effect::Delta { key, .. }
            | Effect::Delete { key, .. } => Some(key),
            Effect::Clear(_) => None,
        }
    }

    /// Returns the revision of the version that the effect changes, or `None` if the effect does not depend on one.
    pub fn base(&self) -> Option<Revision> {
        match self {
            Effect::Patch { base, .. } => *base,
            Effect::Delta { base, .. } => Some(*base),
            Effect::Put { .. } | Effect::Delete { .. } | Effect::Clear(_) => None,
        }
    }

    /// Returns whether the effect writes a string without containing its whole value.
    pub fn is_partial_string(&self) -> bool {
        matches!(self, Effect::Delta { .. } | Effect::Patch { kind: Kind::PagedString, .. })
    }

    /// Copies the key if it is borrowed.
    pub fn into_owned(self) -> Effect<'static> {
        match self {
            Effect::Put { key, value, content_type, expires_at_ms } => {
                Effect::Put { key: key.into_owned(), value, content_type, expires_at_ms }
            }
            Effect::Patch { key, kind, base, edits, expires_at_ms } => {
                Effect::Patch { key: key.into_owned(), kind, base, edits, expires_at_ms }
            }
            Effect::Delta { key, base, edits, expires_at_ms } => {
                Effect::Delta { key: key.into_owned(), base, edits, expires_at_ms }
            }
            Effect::Delete { key, reason } => Effect::Delete { key: key.into_owned(), reason },
            Effect::Clear(database) => Effect::Clear(database),
        }
    }
}
