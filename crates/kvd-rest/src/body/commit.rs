//! The commit events of `/v1/watch` and their serialization. `rest::watch` produces the same output but streams large
//! values in chunks.

use std::borrow::Cow;

use bytes::Bytes;
use kvd_types::{ContentType, Database, Effect, Etag, Key, Reason, Revision};
use serde::{Deserialize, Serialize};

use super::codec::{InvalidMessage, decode_untracked, encode};
use super::field::{Base64, EtagText, MediaType, Plain, RevisionDef, pair, unpair};
use super::{Format, Message};
use crate::collections::ValueType;
use crate::database::shown;

/// The changes that one commit made to the watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchCommit {
    /// The revision of the commit.
    pub revision: Revision,
    /// The changes. The list is never empty and has at most one event per key.
    pub events: Vec<WatchEvent<'static>>,
}

/// A change to one key or to the entire database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent<'a> {
    /// A key was set.
    Set {
        /// The key.
        key: Key<'a>,
        /// The new entity tag.
        etag: Etag,
        /// The content type. `None` means [`ContentType::DEFAULT`].
        content_type: Option<ContentType>,
        /// The expiry time in Unix milliseconds, or `None` if the key does not expire.
        expires_at_ms: Option<u64>,
        /// The new value.
        value: Bytes,
    },
    /// A collection was created or changed. A watch of all types reports a [`Patch`](crate::collections::Patch) with the edits
    /// instead.
    Patched {
        /// The key.
        key: Key<'a>,
        /// The new entity tag.
        etag: Etag,
        /// The type of the collection.
        value_type: ValueType,
    },
    /// A key was removed.
    Removed {
        /// The key.
        key: Key<'a>,
        /// The reason for the removal.
        reason: Reason,
    },
    /// All keys of the watched database were removed.
    Cleared,
}

/// The final event of a watch that fell too far behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchLagged {
    /// The last revision that the watch delivered.
    #[serde(with = "RevisionDef")]
    pub revision: Revision,
    /// The oldest revision that the server still retains. The commits between `revision` and this one are no longer
    /// available.
    #[serde(with = "RevisionDef")]
    pub oldest: Revision,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct EventWire<'a> {
    #[serde(borrow)]
    pub(super) op: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    db: Option<u8>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    value_type: Option<ValueType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<EtagText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<MediaType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// The value is the last field so that it can be streamed after the others.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value_b64: Option<Base64<'a>>,
}

#[derive(Serialize, Deserialize)]
struct CommitWire<'a> {
    revision: u64,
    #[serde(borrow)]
    events: Vec<EventWire<'a>>,
}

const SET: &str = "set";
pub(super) const PATCH: &str = "patch";
const CLEAR: &str = "clear";
const REMOVALS: [(Reason, &str); 3] =
    [(Reason::Asked, "delete"), (Reason::Expired, "expire"), (Reason::Evicted, "evict")];

impl<'a> WatchEvent<'a> {
    /// Converts an effect of the commit identified by `etag` to an event.
    pub(crate) fn new(effect: &'a Effect<'_>, etag: Etag) -> WatchEvent<'a> {
        match effect {
            Effect::Put { key, value, content_type, expires_at_ms } => WatchEvent::Set {
                key: key.borrow(),
                etag,
                content_type: content_type.clone(),
                expires_at_ms: *expires_at_ms,
                value: Bytes::clone(value),
            },
            Effect::Delete { key, reason } => WatchEvent::Removed { key: key.borrow(), reason: *reason },
            Effect::Patch { key, kind, .. } => {
                WatchEvent::Patched { key: key.borrow(), etag, value_type: ValueType::of(*kind) }
            }
            Effect::Delta { .. } => unreachable!("a watch replaces a delta with the whole value"),
            Effect::Clear(_) => WatchEvent::Cleared,
        }
    }
}

impl<'a> EventWire<'a> {
    /// Converts an event, leaving out its value.
    pub(crate) fn without_value(event: &'a WatchEvent<'_>, database: Database, format: Format) -> EventWire<'a> {
        let db = shown(database);
        let named = |op: &'static str, key: &'a Key<'_>| {
            let (key, key_b64) = pair(key.as_bytes(), format, false);
            EventWire { op: Cow::Borrowed(op), db, key, key_b64, ..EventWire::default() }
        };

        match event {
            WatchEvent::Set { key, etag, content_type, expires_at_ms, value } => EventWire {
                etag: Some(EtagText(*etag)),
                size: Some(value.len() as u64),
                content_type: Some(MediaType::new(content_type)),
                expires_at_ms: *expires_at_ms,
                ..named(SET, key)
            },
            WatchEvent::Patched { key, etag, value_type } => {
                EventWire { value_type: Some(*value_type), etag: Some(EtagText(*etag)), ..named(PATCH, key) }
            }
            WatchEvent::Removed { key, reason } => {
                let (_, op) = REMOVALS.iter().find(|(candidate, _)| candidate == reason).expect(
                    "REMOVALS covers every \
                     reason",
                );
                named(op, key)
            }
            WatchEvent::Cleared => EventWire { op: Cow::Borrowed(CLEAR), db, ..EventWire::default() },
        }
    }

    fn new(event: &'a WatchEvent<'_>, database: Database, format: Format, base64: bool) -> EventWire<'a> {
        let wire = EventWire::without_value(event, database, format);
        let WatchEvent::Set { value, .. } = event else { return wire };
        let (value, value_b64) = pair(value, format, base64);
        EventWire { value, value_b64, ..wire }
    }

    pub(super) fn into_event(self) -> Result<WatchEvent<'static>, InvalidMessage> {
        if self.op == CLEAR {
            return Ok(WatchEvent::Cleared);
        }

        let key = unpair((self.key, self.key_b64)).ok_or_else(|| lacks("`key` or `key_b64`"))?;
        let key = Key::new(key.into_owned()).map_err(|why| InvalidMessage::invalid("#/events", why.to_string()))?;
        if let Some((reason, _)) = REMOVALS.iter().find(|(_, op)| *op == self.op) {
            return Ok(WatchEvent::Removed { key, reason: *reason });
        }

        let etag = self.etag.map(|EtagText(tag)| tag).ok_or_else(|| lacks("`etag`"));
        if self.op == PATCH {
            let value_type = self.value_type.ok_or_else(|| lacks("`type`"))?;
            return Ok(WatchEvent::Patched { key, etag: etag?, value_type });
        }

        if self.op != SET {
            return Err(InvalidMessage::invalid("#/events", format!("unknown `op`: `{}`", self.op)));
        }
        let value = unpair((self.value, self.value_b64)).ok_or_else(|| lacks("`value` or `value_b64`"))?;
        Ok(WatchEvent::Set {
            key,
            etag: etag?,
            content_type: self.content_type.and_then(MediaType::stored),
            expires_at_ms: self.expires_at_ms,
            value: Bytes::from(value.into_owned()),
        })
    }
}

fn lacks(what: &str) -> InvalidMessage {
    InvalidMessage::invalid("#/events", format!("an event is missing {what}"))
}

impl WatchCommit {
    /// Encodes the commit for a watch on `database`.
    pub fn encode_in(&self, database: Database, format: Format, base64: bool) -> Vec<u8> {
        let events = self.events.iter().map(|event| EventWire::new(event, database, format, base64)).collect();
        encode(format, &CommitWire { revision: self.revision.0, events })
    }
}

impl Message for WatchCommit {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        self.encode_in(Database::ZERO, format, base64)
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let wire: CommitWire<'_> = decode_untracked(format, body)?;
        let events = wire.events.into_iter().map(EventWire::into_event).collect::<Result<_, _>>()?;
        Ok(WatchCommit { revision: Revision(wire.revision), events })
    }
}
