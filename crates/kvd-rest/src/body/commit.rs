//! The commit events of `/v1/watch` and their serialization. `rest::watch` produces the same output but streams large
//! values in chunks.

use std::borrow::Cow;

use bytes::Bytes;
use kvd_types::{ContentType, Database, Effect, Etag, Key, Reason, Revision};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::Format;
use super::codec::{InvalidMessage, decode_untracked, encode};
use super::field::{Base64, EtagText, MediaType, Plain, RevisionDef, pair, unpair};
use crate::collections::Patch;
use crate::database::shown;

/// The changes that one commit made to the watched keys.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct WatchCommit {
    /// The revision of the commit.
    pub revision: Revision,
    /// The changes. The list is never empty and has at most one event per key.
    pub events: Vec<WatchEvent<'static>>,
}

/// A change to one key or to the entire database.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum WatchEvent<'a> {
    /// A string was set.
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
    /// A collection was created or changed.
    Patched(Patch),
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
    op: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    db: Option<u8>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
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

#[derive(Deserialize)]
struct CommitWire<'a> {
    revision: u64,
    #[serde(borrow)]
    events: Vec<&'a RawValue>,
}

const SET: &str = "set";
pub(super) const PATCH: &str = "patch";
const CLEAR: &str = "clear";
const REMOVALS: [(Reason, &str); 3] =
    [(Reason::Asked, "delete"), (Reason::Expired, "expire"), (Reason::Evicted, "evict")];

impl<'a> WatchEvent<'a> {
    /// Returns the changed key, or `None` if the event concerns the entire database.
    pub fn key(&self) -> Option<&Key<'a>> {
        match self {
            WatchEvent::Set { key, .. } | WatchEvent::Patched(Patch { key, .. }) | WatchEvent::Removed { key, .. } => {
                Some(key)
            }
            WatchEvent::Cleared => None,
        }
    }

    /// Returns the REST API's name for the change, such as `set` or `expire`.
    pub fn op(&self) -> &'static str {
        match self {
            WatchEvent::Set { .. } => SET,
            WatchEvent::Patched(_) => PATCH,
            WatchEvent::Removed { reason, .. } => {
                let removal = REMOVALS.iter().find(|(candidate, _)| candidate == reason);
                removal.expect("REMOVALS covers every reason").1
            }
            WatchEvent::Cleared => CLEAR,
        }
    }

    /// Converts an effect other than a patch to an event. `etag` identifies the commit.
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
            Effect::Patch { .. } => unreachable!("a watch streams the edits of a patch"),
            Effect::Delta { .. } => unreachable!("a watch replaces a delta with the whole value"),
            Effect::Clear(_) => WatchEvent::Cleared,
        }
    }
}

impl<'a> EventWire<'a> {
    /// Converts an event other than a patch, leaving out its value.
    pub(crate) fn without_value(event: &'a WatchEvent<'_>, database: Database) -> EventWire<'a> {
        let (key, key_b64) = event.key().map(|key| pair(key.as_bytes(), Format::Json, false)).unwrap_or_default();
        let wire =
            EventWire { op: Cow::Borrowed(event.op()), db: shown(database), key, key_b64, ..EventWire::default() };

        let WatchEvent::Set { etag, content_type, expires_at_ms, value, .. } = event else { return wire };
        EventWire {
            etag: Some(EtagText(*etag)),
            size: Some(value.len() as u64),
            content_type: Some(MediaType::new(content_type)),
            expires_at_ms: *expires_at_ms,
            ..wire
        }
    }

    fn new(event: &'a WatchEvent<'_>, database: Database, base64: bool) -> EventWire<'a> {
        let wire = EventWire::without_value(event, database);
        let WatchEvent::Set { value, .. } = event else { return wire };
        let (value, value_b64) = pair(value, Format::Json, base64);
        EventWire { value, value_b64, ..wire }
    }

    fn into_event(self) -> Result<WatchEvent<'static>, InvalidMessage> {
        if self.op == CLEAR {
            return Ok(WatchEvent::Cleared);
        }

        let key = unpair((self.key, self.key_b64)).ok_or_else(|| lacks("`key` or `key_b64`"))?;
        let key = Key::new(key.into_owned()).map_err(|why| InvalidMessage::invalid("#/events", why.to_string()))?;
        if let Some((reason, _)) = REMOVALS.iter().find(|(_, op)| *op == self.op) {
            return Ok(WatchEvent::Removed { key, reason: *reason });
        }

        if self.op != SET {
            return Err(InvalidMessage::invalid("#/events", format!("unknown `op`: `{}`", self.op)));
        }
        let value = unpair((self.value, self.value_b64)).ok_or_else(|| lacks("`value` or `value_b64`"))?;
        Ok(WatchEvent::Set {
            key,
            etag: self.etag.map(|EtagText(tag)| tag).ok_or_else(|| lacks("`etag`"))?,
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
    /// Creates a commit with these events.
    pub fn new(revision: Revision, events: Vec<WatchEvent<'static>>) -> WatchCommit {
        WatchCommit { revision, events }
    }

    /// Decodes the data of a `commit` event. Unknown fields are ignored.
    #[inline]
    pub fn from_json(text: &[u8]) -> Result<WatchCommit, InvalidMessage> {
        let decode_event = |event: &RawValue| {
            let text = event.get().as_bytes();
            let wire: EventWire<'_> = decode_untracked(Format::Json, text)?;
            if wire.op == PATCH { Patch::from_json(text).map(WatchEvent::Patched) } else { wire.into_event() }
        };

        let wire: CommitWire<'_> = decode_untracked(Format::Json, text)?;
        let events = wire.events.into_iter().map(decode_event).collect::<Result<_, _>>()?;
        Ok(WatchCommit { revision: Revision(wire.revision), events })
    }

    /// Encodes the commit as a watch on `database` does. If `base64` is set, all values are encoded in base64.
    pub fn to_json(&self, database: Database, base64: bool) -> Vec<u8> {
        let encode_event = |event: &WatchEvent<'_>| match event {
            WatchEvent::Patched(patch) => patch.to_json(database, base64),
            event => encode(Format::Json, &EventWire::new(event, database, base64)),
        };

        let head = format!(r#"{{"revision":{},"events":["#, self.revision);
        let events: Vec<_> = self.events.iter().map(encode_event).collect();
        [head.as_bytes(), &events.join(&b','), b"]}"].concat()
    }
}
