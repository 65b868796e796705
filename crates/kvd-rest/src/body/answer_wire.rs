//! Serialization of responses. All items share one wire type with optional fields, as do all responses that contain
//! items. The fields are documented in `answer`.

mod binary;
mod item_ref;
mod list;
mod text;

use std::borrow::Cow;

use bytes::Bytes;
use kvd_types::{Entry, Etag, Key, Revision, scratch};
use serde::{Deserialize, Serialize};

use self::item_ref::ItemRef;
use super::answer::{Found, GetItem, ItemMeta, ListItem, MultiDeleteAnswer, MultiGetAnswer, MultiSetAnswer, SetItem};
use super::codec::{InvalidMessage, decode_untracked, encode};
use super::commit::WatchLagged;
use super::field::{Base64, EtagText, MediaType, Plain, PlainOrNumber, pair, present, unpair};
use super::health::HealthAnswer;
use super::partitions::PartitionsAnswer;
use super::record::ImportAnswer;
use super::report::{ClusterAnswer, InfoAnswer, ReloadAnswer, StatsAnswer, WhoamiAnswer};
use super::transaction_answer::{BeginAnswer, CommitAnswer, DeletePrefixAnswer, IncrementAnswer, OpResult, TtlAnswer};
use super::{Format, Message};
use crate::collections::ValueType;
use crate::store::StoreContext;

/// The largest integer that JavaScript, jq and other parsers that use 64-bit floats can read exactly.
const EXACT_MAX: u64 = (1 << 53) - 1;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ItemWire<'a> {
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    found: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<bool>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value: Option<PlainOrNumber<'a>>,
    /// The decimal form of a number too large for a float. It is boxed to keep items small.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    value_text: Option<Box<Digits>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value_b64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<EtagText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u64>,
    /// The remaining TTL in milliseconds. In the result of an expire operation, it is serialized as `null` if the key
    /// has no expiry.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<Option<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<MediaType>,
    /// The type of a listed collection. A string has no such field.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    value_type: Option<ValueType>,
}

#[derive(Serialize)]
#[serde(transparent)]
struct Digits(String);

#[derive(Default, Serialize, Deserialize)]
struct AnswerWire<'a> {
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replaced: Option<u64>,
    #[serde(borrow)]
    items: Vec<ItemWire<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    prefixes: Option<Vec<Plain<'a>>>,
    /// The prefixes that are not valid UTF-8 (JSON only).
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    prefixes_b64: Option<Vec<Base64<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<Cow<'a, str>>,
}

impl AnswerWire<'_> {
    /// Encodes this response, whose own item list must be empty, with `items`.
    #[inline]
    fn encode<'a>(
        &self,
        format: Format,
        base64: bool,
        items: impl ExactSizeIterator<Item = ItemRef<'a>> + Clone,
    ) -> Vec<u8> {
        /// The estimated encoded size of an item without its key and value, in bytes.
        const ITEM_BYTES: usize = 160;

        /// The size from which a response is measured exactly, so that it is not copied as it grows.
        const MEASURED_BYTES_MIN: usize = 256 << 10;

        let mut bytes: usize =
            items.clone().map(|item| ITEM_BYTES + item.key.len() + item.value.map_or(0, <[u8]>::len)).sum();
        if format == Format::Json && bytes >= MEASURED_BYTES_MIN {
            let value_bytes = |item: &ItemRef<'_>| item.value.map_or(0, |value| text::encoded_len(value, base64));
            bytes =
                items.clone().map(|item| ITEM_BYTES + text::encoded_len(item.key, false) + value_bytes(&item)).sum();
        }
        if scratch::reserve(bytes).is_err() {
            // The request runs again.
            return Vec::new();
        }

        let mut to = Vec::with_capacity(ITEM_BYTES + bytes);
        match format {
            Format::Json => text::encode(self, items, base64, &mut to),
            Format::Cbor => binary::encode(self, items, base64, &mut to),
        }
        to
    }
}

/// Encodes the [`MultiGetAnswer`] for the entries of `keys`, without building it.
pub(crate) fn encode_entries(
    store: StoreContext,
    revision: Revision,
    keys: &[Key<'_>],
    entries: &[Option<Entry>],
    format: Format,
    base64: bool,
) -> Vec<u8> {
    let items = keys.iter().zip(entries).map(|(key, entry)| ItemRef::of_entry(store, key, entry.as_ref()));
    AnswerWire { revision: revision.0, ..AnswerWire::default() }.encode(format, base64, items)
}

impl<'a> ItemWire<'a> {
    fn new(key: &'a Key<'_>, format: Format) -> ItemWire<'a> {
        ItemWire::of(ItemRef { key: key.as_bytes(), ..ItemRef::default() }, format, false)
    }

    fn of(item: ItemRef<'a>, format: Format, base64: bool) -> ItemWire<'a> {
        let (key, key_b64) = pair(item.key, format, false);
        let (value, value_b64) = item.value.map(|value| pair(value, format, base64)).unwrap_or_default();
        let wire = ItemWire {
            key,
            key_b64,
            found: item.found,
            value: value.map(PlainOrNumber::Plain),
            value_b64,
            size: item.details.map(|details| details.size),
            ttl_ms: item.details.and_then(|details| details.ttl_ms).map(Some),
            content_type: item.details.map(|details| MediaType::new(details.content_type)),
            value_type: item.value_type,
            ..ItemWire::default()
        };
        wire.with_version(item.etag)
    }

    #[inline(always)]
    fn with_version(self, etag: Option<Etag>) -> ItemWire<'a> {
        ItemWire { revision: etag.map(|etag| etag.revision.0), etag: etag.map(EtagText), ..self }
    }

    pub(super) fn of_op(result: &'a OpResult<'_>, format: Format, base64: bool) -> ItemWire<'a> {
        match result {
            OpResult::Got(item) => ItemWire::of(ItemRef::of_get(item), format, base64),
            OpResult::Set(item) => ItemWire::of(ItemRef::of_set(item), format, false),
            OpResult::Deleted { key, deleted } => ItemWire { deleted: Some(*deleted), ..ItemWire::new(key, format) },
            OpResult::Incremented(answer) => ItemWire::of_increment(answer, format),
            OpResult::Appended { key, size } => ItemWire { size: Some(*size), ..ItemWire::new(key, format) },
            OpResult::Expired { key, found, ttl_ms } => {
                ItemWire { found: Some(*found), ttl_ms: Some(*ttl_ms), ..ItemWire::new(key, format) }
            }
            OpResult::Members { .. } => unreachable!("a write to members has a wire type of its own"),
        }
    }

    fn of_increment(answer: &'a IncrementAnswer<'_>, format: Format) -> ItemWire<'a> {
        let value = Some(PlainOrNumber::Number(answer.value));
        let value_text = (answer.value.unsigned_abs() > EXACT_MAX).then(|| Box::new(Digits(answer.value.to_string())));
        ItemWire { value, value_text, ..ItemWire::new(&answer.key, format).with_version(answer.etag) }
    }

    fn take_key(&mut self) -> Result<Key<'static>, InvalidMessage> {
        let bytes = unpair((self.key.take(), self.key_b64.take())).ok_or_else(|| lacks("`key` or `key_b64`"))?;
        key_of(bytes, "#/items")
    }

    fn take_value(&mut self) -> Option<Bytes> {
        let plain = self.value.take().and_then(PlainOrNumber::plain);
        unpair((plain, self.value_b64.take())).map(|bytes| Bytes::from(bytes.into_owned()))
    }

    fn etag(&self) -> Option<Etag> {
        self.etag.map(|EtagText(tag)| tag)
    }

    fn take_meta(&mut self) -> Result<ItemMeta, InvalidMessage> {
        Ok(ItemMeta {
            etag: self.etag(),
            size: self.size.ok_or_else(|| lacks("`size`"))?,
            ttl_ms: self.ttl_ms.flatten(),
            content_type: self.content_type.take().and_then(MediaType::stored),
        })
    }

    fn into_get(mut self) -> Result<GetItem<'static>, InvalidMessage> {
        let key = self.take_key()?;
        let found = if self.found.ok_or_else(|| lacks("`found`"))? {
            let value = self.take_value().ok_or_else(|| lacks("`value` or `value_b64`"))?;
            Some(Found { meta: self.take_meta()?, value })
        } else {
            None
        };
        Ok(GetItem { key, found })
    }

    fn into_set(mut self) -> Result<SetItem<'static>, InvalidMessage> {
        Ok(SetItem { key: self.take_key()?, etag: self.etag() })
    }

    fn into_increment(mut self) -> Result<IncrementAnswer<'static>, InvalidMessage> {
        match self.value {
            Some(PlainOrNumber::Number(value)) => {
                Ok(IncrementAnswer { key: self.take_key()?, value, etag: self.etag() })
            }
            _ => Err(lacks("a numeric `value`")),
        }
    }

    /// Converts to an operation result, inferring the operation from the fields that are present.
    pub(super) fn into_op(mut self) -> Result<OpResult<'static>, InvalidMessage> {
        if let Some(deleted) = self.deleted {
            return Ok(OpResult::Deleted { key: self.take_key()?, deleted });
        }

        match (self.found, &self.etag, self.ttl_ms, self.size) {
            (Some(found), None, Some(ttl_ms), _) => Ok(OpResult::Expired { key: self.take_key()?, found, ttl_ms }),
            (Some(_), ..) => self.into_get().map(OpResult::Got),
            (None, None, _, Some(size)) => Ok(OpResult::Appended { key: self.take_key()?, size }),
            (None, ..) if self.value.is_some() => self.into_increment().map(OpResult::Incremented),
            (None, ..) => self.into_set().map(OpResult::Set),
        }
    }

    fn into_list(mut self) -> Result<ListItem, InvalidMessage> {
        let key = self.take_key()?;
        let meta = if self.etag.is_some() { Some(self.take_meta()?) } else { None };
        let value_type = meta.is_some().then(|| self.value_type.unwrap_or_default());
        Ok(ListItem { key, meta, value: self.take_value(), value_type })
    }
}

fn key_of(bytes: Cow<'_, [u8]>, pointer: &'static str) -> Result<Key<'static>, InvalidMessage> {
    Key::new(bytes.into_owned()).map_err(|why| InvalidMessage::invalid(pointer, why.to_string()))
}

fn lacks(what: &str) -> InvalidMessage {
    InvalidMessage::invalid("#/items", format!("an item is missing {what}"))
}

impl Message for GetItem<'_> {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        encode(format, &ItemWire::of(ItemRef::of_get(self), format, base64))
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        decode_untracked::<ItemWire<'_>>(format, body)?.into_get()
    }
}

/// The response to a rollback is a single `SetItem`.
impl Message for SetItem<'_> {
    fn encode(&self, format: Format, _base64: bool) -> Vec<u8> {
        encode(format, &ItemWire::of(ItemRef::of_set(self), format, false))
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        decode_untracked::<ItemWire<'_>>(format, body)?.into_set()
    }
}

impl Message for MultiGetAnswer<'_> {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        let frame = AnswerWire { revision: self.revision.0, ..AnswerWire::default() };
        frame.encode(format, base64, self.items.iter().map(ItemRef::of_get))
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let wire: AnswerWire<'_> = decode_untracked(format, body)?;
        let items = wire.items.into_iter().map(ItemWire::into_get).collect::<Result<_, _>>()?;
        Ok(MultiGetAnswer { revision: Revision(wire.revision), items })
    }
}

impl Message for MultiSetAnswer<'_> {
    fn encode(&self, format: Format, _base64: bool) -> Vec<u8> {
        let created = Some(self.created);
        let replaced = Some(self.replaced);
        let frame = AnswerWire { revision: self.revision.0, created, replaced, ..AnswerWire::default() };
        frame.encode(format, false, self.items.iter().map(ItemRef::of_set))
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let wire: AnswerWire<'_> = decode_untracked(format, body)?;
        let count = |count: Option<u64>| {
            count.ok_or_else(|| {
                InvalidMessage::invalid(
                    "#",
                    "`created` or `replaced` \
             is missing",
                )
            })
        };

        Ok(MultiSetAnswer {
            revision: Revision(wire.revision),
            created: count(wire.created)?,
            replaced: count(wire.replaced)?,
            items: wire.items.into_iter().map(ItemWire::into_set).collect::<Result<_, _>>()?,
        })
    }
}

impl Message for IncrementAnswer<'_> {
    fn encode(&self, format: Format, _base64: bool) -> Vec<u8> {
        encode(format, &ItemWire::of_increment(self, format))
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        decode_untracked::<ItemWire<'_>>(format, body)?.into_increment()
    }
}

/// The response to a TTL query. Both time fields are `null` if the key has no expiry.
#[derive(Serialize, Deserialize)]
struct TtlWire<'a> {
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    ttl_ms: Option<u64>,
    expires_at_ms: Option<u64>,
}

impl Message for TtlAnswer<'_> {
    fn encode(&self, format: Format, _base64: bool) -> Vec<u8> {
        let (key, key_b64) = pair(self.key.as_bytes(), format, false);
        encode(format, &TtlWire { key, key_b64, ttl_ms: self.ttl_ms, expires_at_ms: self.expires_at_ms })
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let TtlWire { key, key_b64, ttl_ms, expires_at_ms } = decode_untracked(format, body)?;
        let bytes = unpair((key, key_b64)).ok_or_else(|| lacks("`key` or `key_b64`"))?;
        Ok(TtlAnswer { key: key_of(bytes, "#/key")?, ttl_ms, expires_at_ms })
    }
}

/// Implements `Message` through serde for responses that contain no keys or values.
macro_rules! plain_messages {
    ($($message:ty),*) => {$(
        impl Message for $message {
            fn encode(&self, format: Format, _base64: bool) -> Vec<u8> {
                encode(format, self)
            }

            #[inline]
            fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
                decode_untracked(format, body)
            }
        }
    )*};
}

plain_messages!(
    MultiDeleteAnswer,
    StatsAnswer,
    InfoAnswer,
    ClusterAnswer,
    HealthAnswer,
    PartitionsAnswer,
    ReloadAnswer,
    BeginAnswer,
    CommitAnswer,
    DeletePrefixAnswer,
    ImportAnswer,
    WhoamiAnswer,
    WatchLagged
);
