//! The representation of a committed change, shared by the write path, the journal, recovery and replication.

use bytes::Bytes;

use crate::{ContentType, Database, Key};

/// A change to one key or to a whole database.
///
/// Effects are deterministic: an increment is recorded as its result, and a TTL as an absolute time. They are also
/// idempotent: applying an effect again at its commit's revision changes nothing.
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

impl Effect<'_> {
    /// Copies the key if it is borrowed.
    pub fn into_owned(self) -> Effect<'static> {
        match self {
            Effect::Put { key, value, content_type, expires_at_ms } => {
                Effect::Put { key: key.into_owned(), value, content_type, expires_at_ms }
            }
            Effect::Delete { key, reason } => Effect::Delete { key: key.into_owned(), reason },
            Effect::Clear(database) => Effect::Clear(database),
        }
    }
}
