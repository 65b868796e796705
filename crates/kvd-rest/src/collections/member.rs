//! The types of values, the members of collections, and the responses and events that contain members.

use std::fmt;

use bytes::Bytes;
use kvd_types::collections::stream::Id;
use kvd_types::{Etag, Key, Kind, Revision};
use serde::{Deserialize, Serialize};

/// The type of a key's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ValueType {
    /// A byte string.
    #[default]
    String,
    /// A map from fields to values.
    Hash,
    /// An unordered set of values.
    Set,
    /// A sequence of values.
    List,
    /// A set of values that are ordered by their scores.
    #[serde(rename = "zset")]
    SortedSet,
    /// A log of entries that are ordered by their IDs.
    Stream,
    /// A type that only a newer version of kvd knows.
    #[serde(other)]
    Unknown,
}

impl ValueType {
    /// Returns the name that the REST API and the TYPE command use.
    pub fn name(self) -> &'static str {
        match self.kind() {
            Some(kind) => kind.name(),
            None if self == ValueType::String => "string",
            None => "unknown",
        }
    }

    pub(crate) fn of(kind: Kind) -> ValueType {
        match kind {
            Kind::Hash => ValueType::Hash,
            Kind::Set => ValueType::Set,
            Kind::List => ValueType::List,
            Kind::SortedSet => ValueType::SortedSet,
            Kind::Stream => ValueType::Stream,
            Kind::PagedString => ValueType::String,
        }
    }

    /// Returns the kind of collection, or `None` if the type is not a collection.
    pub(crate) fn kind(self) -> Option<Kind> {
        if self == ValueType::String {
            return None;
        }
        Kind::ALL.into_iter().find(|kind| ValueType::of(*kind) == self)
    }
}

impl fmt::Display for ValueType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A member of a collection.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Member {
    /// A member of a set, or an element of a list.
    Value(Bytes),
    /// A field of a hash.
    Field {
        /// The name of the field.
        field: Bytes,
        /// The value of the field.
        value: Bytes,
        /// The field's expiry time in Unix milliseconds, or `None` if the field does not expire.
        expires_at_ms: Option<u64>,
    },
    /// A member of a sorted set.
    Scored {
        /// The member.
        value: Bytes,
        /// The score, which may be infinite but not NaN.
        score: f64,
    },
    /// An entry of a stream.
    Entry {
        /// The ID of the entry. If a new entry has none, the server assigns the next ID.
        id: Option<Id>,
        /// The fields and their values. There is at least one field, and a field may occur several times.
        fields: Vec<(Bytes, Bytes)>,
    },
}

impl Member {
    /// Returns whether a collection of this kind can contain the member.
    pub(crate) fn fits(&self, kind: Kind) -> bool {
        matches!(
            (self, kind),
            (Member::Value(_), Kind::Set | Kind::List)
                | (Member::Field { .. }, Kind::Hash)
                | (Member::Scored { .. }, Kind::SortedSet)
                | (Member::Entry { .. }, Kind::Stream)
        )
    }

    /// Returns the total length of the member's names and values.
    pub fn bytes(&self) -> usize {
        match self {
            Member::Value(value) | Member::Scored { value, .. } => value.len(),
            Member::Field { field, value, .. } => field.len() + value.len(),
            // An empty pair also takes space in a response.
            Member::Entry { fields, .. } => fields.iter().map(|(field, value)| field.len() + value.len() + 2).sum(),
        }
    }
}

/// An end of a list or a sorted set. The front of a sorted set has the lowest score.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The end with rank 0.
    Front,
    /// The end with the highest rank.
    Back,
}

impl End {
    /// Returns the value of the query parameter `end`.
    pub fn name(self) -> &'static str {
        match self {
            End::Front => "front",
            End::Back => "back",
        }
    }
}

/// One page of a collection's members.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct MemberPage {
    /// The type of the collection.
    pub value_type: ValueType,
    /// The number of members in the entire collection.
    pub length: u64,
    /// The total length of all names and values in the entire collection, in bytes.
    pub size: u64,
    /// The entity tag of the version that was read, or `None` for an uncommitted write of the current transaction.
    pub etag: Option<Etag>,
    /// The key's remaining TTL in milliseconds, or `None` if the key does not expire.
    pub ttl_ms: Option<u64>,
    /// The members. A page can be empty even if more pages follow.
    pub members: Vec<Member>,
    /// The cursor for the next page, or `None` on the last page.
    pub cursor: Option<u64>,
}

/// The result of adding, removing or popping members.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct MembersChanged {
    /// The number of members that were added, removed or popped. A member whose value or score was replaced does not count.
    pub count: u64,
    /// The number of members in the collection after the change.
    pub length: u64,
    /// The new entity tag. It is `None` if nothing changed, if the key no longer exists, or inside a transaction.
    pub etag: Option<Etag>,
    /// The popped members.
    pub members: Vec<Member>,
    /// The IDs of the entries that were added to a stream.
    pub ids: Vec<Id>,
}

/// The change that one commit made to a collection.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Patch {
    /// The key.
    pub key: Key<'static>,
    /// The type of the collection.
    pub value_type: ValueType,
    /// The new entity tag.
    pub etag: Etag,
    /// The revision of the version that the edits change. If it is `None`, the edits build a new collection, which replaces
    /// any earlier value.
    pub base: Option<Revision>,
    /// The key's expiry time in Unix milliseconds, or `None` if the key does not expire.
    pub expires_at_ms: Option<u64>,
    /// The edits, in order. There are none if only the expiry changed.
    pub edits: Vec<MemberEdit>,
}

/// One edit of a [`Patch`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum MemberEdit {
    /// A member was added or replaced. A hash's field keeps its expiry time.
    Put(Member),
    /// The member with this name was removed.
    Remove(Bytes),
    /// The expiry time of a hash's field was set or removed.
    Expire {
        /// The name of the field.
        field: Bytes,
        /// The new expiry time in Unix milliseconds, or `None` if the field no longer expires.
        expires_at_ms: Option<u64>,
    },
    /// An element was inserted into a list.
    Insert {
        /// The position of the new element, counted from 0.
        rank: u64,
        /// The element.
        value: Bytes,
    },
    /// Consecutive members were removed from a list, a sorted set or a stream.
    Cut {
        /// The position of the first removed member, counted from 0.
        rank: u64,
        /// The number of removed members.
        count: u64,
    },
    /// The name of the Redis keyspace event for the preceding edits, such as `lpush`.
    Event(String),
}
