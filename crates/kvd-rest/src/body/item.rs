//! Converts batch items to and from keys, sets and deletes, and rejects invalid combinations of fields.

use std::borrow::Cow;

use bytes::Bytes;
use kvd_types::{
    Condition, Database, Delete, Key, KeyTooLong, LARGE_BYTES, Limit, LimitExceeded, Revision, Set, Ttl,
    UnknownDatabase,
};
use serde::{Deserialize, Serialize};

use super::Format;
use super::bounded::Bounds;
use super::codec::InvalidMessage;
use super::field::{
    Base64, EtagText, MediaType, NoBatchForm, Plain, True, TtlText, pair, present, present_object, present_value,
    unpair,
};
use crate::code::MALFORMED_BODY;
use crate::problem::{ItemProblem, Problem};

/// The operation that a batch performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Get,
    Set,
    Delete,
    Transact,
}

/// The position of an item in a request body, used in error messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct ItemPosition {
    pub(super) array: &'static str,
    pub(super) index: usize,
    pub(super) key_bytes_max: usize,
}

impl ItemPosition {
    /// Returns a JSON pointer to the item, followed by the suffix `below` (such as `/if`).
    pub(super) fn pointer(self, below: &str) -> String {
        format!("#/{}/{}{below}", self.array, self.index)
    }

    pub(super) fn key<'a>(self, plain: Option<Plain<'a>>, base64: Option<Base64<'a>>) -> Result<Key<'a>, Problem> {
        let bytes = unpair((plain, base64))
            .ok_or_else(|| Problem::invalid_item(self.pointer(""), "expected exactly one of `key` and `key_b64`"))?;
        Key::new(bytes).map_err(|KeyTooLong { actual }| {
            let max = self.key_bytes_max as u64;
            let actual = Some(actual as u64);
            let error = ItemProblem { pointer: Some(self.pointer("")), ..ItemProblem::default() };
            Problem::from(LimitExceeded { limit: Limit::KeyBytes, max, actual, item: Some(self.index) })
                .with_errors(vec![error])
        })
    }

    pub(super) fn value<'a>(
        self,
        plain: Option<Plain<'a>>,
        base64: Option<Base64<'a>>,
    ) -> Result<Cow<'a, [u8]>, Problem> {
        unpair((plain, base64))
            .ok_or_else(|| Problem::invalid_item(self.pointer(""), "expected exactly one of `value` and `value_b64`"))
    }

    pub(super) fn ttl(self, ttl: Option<TtlText>, expires_at_ms: Option<u64>) -> Result<Ttl, Problem> {
        match (ttl, expires_at_ms) {
            (None, None) => Ok(Ttl::Default),
            (Some(TtlText(ttl)), None) => Ok(ttl),
            (None, Some(at_ms)) => Ok(Ttl::At(at_ms)),
            (Some(_), Some(_)) => {
                Err(Problem::invalid_item(self.pointer(""), "`ttl` and `expires_at_ms` cannot be used together"))
            }
        }
    }

    pub(super) fn condition(self, wire: Option<ConditionWire<'_>>) -> Result<Condition, Problem> {
        wire.map_or(Ok(Condition::Always), |wire| self.condition_at("/if", wire))
    }

    /// Converts a condition whose fields are at the path `below` within the item.
    pub(super) fn condition_at(self, below: &str, wire: ConditionWire<'_>) -> Result<Condition, Problem> {
        wire.into_condition().ok_or_else(|| {
            let detail = "a condition must have exactly one of `etag`, `revision`, `absent`, `exists`, `value` and \
                 `value_b64`";
            Problem::invalid_item(self.pointer(below), detail)
        })
    }
}

/// A batch item that names a key to read or delete.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeyWire<'a> {
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    #[serde(
        borrow,
        default,
        deserialize_with = "present_object",
        skip_serializing_if = "Option::is_none",
        rename = "if"
    )]
    condition: Option<ConditionWire<'a>>,
}

impl<'a> KeyWire<'a> {
    pub(super) fn of_get(key: &'a Key<'_>, format: Format) -> KeyWire<'a> {
        let (key, key_b64) = pair(key.as_bytes(), format, false);
        KeyWire { key, key_b64, condition: None }
    }

    pub(super) fn of_delete(delete: &'a Delete<'_>, format: Format) -> Result<KeyWire<'a>, NoBatchForm> {
        let condition = ConditionWire::of(&delete.condition, format)?;
        Ok(KeyWire { condition, ..KeyWire::of_get(&delete.key, format) })
    }

    /// Creates an item from an element of the `keys` array.
    pub(super) fn bare(key: Plain<'a>) -> KeyWire<'a> {
        KeyWire { key: Some(key), key_b64: None, condition: None }
    }

    pub(super) fn into_get(self, position: ItemPosition) -> Result<Key<'a>, Problem> {
        if self.condition.is_some() {
            return Err(Problem::invalid_item(position.pointer("/if"), "a read cannot have a condition"));
        }
        position.key(self.key, self.key_b64)
    }

    pub(super) fn into_delete(self, position: ItemPosition) -> Result<Delete<'a>, Problem> {
        Ok(Delete { key: position.key(self.key, self.key_b64)?, condition: position.condition(self.condition)? })
    }
}

/// A batch item that sets a key.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SetWire<'a> {
    /// The database number, allowed only in export records.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) db: Option<u64>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    #[serde(borrow, default, deserialize_with = "present_value", skip_serializing_if = "Option::is_none")]
    value: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    value_b64: Option<Base64<'a>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    content_type: Option<MediaType>,
    #[serde(
        borrow,
        default,
        deserialize_with = "present_object",
        skip_serializing_if = "Option::is_none",
        rename = "if"
    )]
    condition: Option<ConditionWire<'a>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    ttl: Option<TtlText>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

impl<'a> SetWire<'a> {
    pub(super) fn of(set: &'a Set<'_>, format: Format) -> Result<SetWire<'a>, NoBatchForm> {
        let (key, key_b64) = pair(set.key.as_bytes(), format, false);
        let (value, value_b64) = pair(&set.value, format, false);
        let content_type = set.content_type.is_some().then(|| MediaType::new(&set.content_type));
        let condition = ConditionWire::of(&set.condition, format)?;
        let (ttl, expires_at_ms) = match set.ttl {
            Ttl::At(at_ms) => (None, Some(at_ms)),
            ttl => (TtlText::of(ttl)?, None),
        };
        Ok(SetWire { db: None, key, key_b64, value, value_b64, content_type, condition, ttl, expires_at_ms })
    }

    /// Replaces the value with its base64 form.
    pub(super) fn with_base64(self, value: &'a [u8]) -> SetWire<'a> {
        let (value, value_b64) = pair(value, Format::Json, true);
        SetWire { value, value_b64, ..self }
    }

    pub(super) fn into_set(self, position: ItemPosition) -> Result<Set<'a>, Problem> {
        if self.db.is_some() {
            let detail = "`db` is allowed only in export records; use `?db=N` to select the database of a batch";
            return Err(Problem::invalid_item(position.pointer("/db"), detail));
        }

        let key = position.key(self.key, self.key_b64)?;
        let value = owned(position.value(self.value, self.value_b64)?);
        let content_type = self.content_type.and_then(MediaType::stored);
        let ttl = position.ttl(self.ttl, self.expires_at_ms)?;
        Ok(Set { key, value, content_type, ttl, condition: position.condition(self.condition)? })
    }
}

/// The precondition of a write. Exactly one field must be present.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConditionWire<'a> {
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) etag: Option<EtagText>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) revision: Option<u64>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) absent: Option<True>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) exists: Option<True>,
    #[serde(borrow, default, deserialize_with = "present_value", skip_serializing_if = "Option::is_none")]
    pub(super) value: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) value_b64: Option<Base64<'a>>,
}

impl<'a> ConditionWire<'a> {
    /// Converts a condition, returning `None` for an unconditional write.
    pub(super) fn of(condition: &'a Condition, format: Format) -> Result<Option<ConditionWire<'a>>, NoBatchForm> {
        let mut wire = ConditionWire::default();
        match condition {
            Condition::Always => return Ok(None),
            Condition::Absent => wire.absent = Some(True),
            Condition::Exists => wire.exists = Some(True),
            Condition::Revision(revision) => wire.revision = Some(revision.0),
            Condition::AnyOf(tags) => match tags.as_slice() {
                [tag] => wire.etag = Some(EtagText(*tag)),
                _ => return Err(NoBatchForm),
            },
            Condition::NoneOf(_) | Condition::StreamUnchanged { .. } => return Err(NoBatchForm),
            Condition::Value(value) => (wire.value, wire.value_b64) = pair(value, format, false),
        }
        Ok(Some(wire))
    }

    fn into_condition(self) -> Option<Condition> {
        let value = |bytes| Condition::Value(owned(bytes));
        let candidates = [
            self.etag.map(|EtagText(tag)| Condition::AnyOf(vec![tag])),
            self.revision.map(|revision| Condition::Revision(Revision(revision))),
            self.absent.map(|True| Condition::Absent),
            self.exists.map(|True| Condition::Exists),
            self.value.map(Plain::into_bytes).map(value),
            self.value_b64.map(Base64::into_bytes).map(value),
        ];

        let mut supplied = candidates.into_iter().flatten();
        let condition = supplied.next()?;
        supplied.next().is_none().then_some(condition)
    }
}

/// Copies a value into its own allocation, so that storing it does not keep the entire request body in memory.
pub(super) fn owned(bytes: Cow<'_, [u8]>) -> Bytes {
    Bytes::from(bytes.into_owned().into_boxed_slice())
}

/// Returns a short value as a slice of `shared`, which is the body that contains it. Any other value is copied.
#[inline]
pub(super) fn shared_or_owned(value: Cow<'_, [u8]>, shared: Option<&Bytes>) -> Bytes {
    match (value, shared) {
        // The store retains the buffer of a large value, which would keep the entire body in memory.
        (Cow::Borrowed(value), Some(shared)) if value.len() < LARGE_BYTES => shared.slice_ref(value),
        (value, _) => owned(value),
    }
}

pub(super) fn convert<W, T>(
    bounds: Bounds,
    array: &'static str,
    items: Vec<W>,
    convert_item: impl Fn(W, ItemPosition) -> Result<T, Problem>,
) -> Result<Vec<T>, Problem> {
    let position = |index| ItemPosition { array, index, key_bytes_max: bounds.key_bytes_max };
    let converted = items.into_iter().enumerate().map(|(index, item)| convert_item(item, position(index)));

    // `collect` reuses the buffer of the parsed items, which can be several times larger than the result.
    let mut converted = converted.collect::<Result<Vec<T>, Problem>>()?;
    converted.shrink_to_fit();
    Ok(converted)
}

/// Returns whether base64 is shorter than the escaped text.
pub(super) fn is_long_as_text(format: Format, value: &[u8]) -> bool {
    format == Format::Json && text_bytes(value) > base64_bytes(value)
}

/// Returns the length of a value as an escaped JSON string. Escaping can make a value six times longer, which could
/// exceed the import limit.
fn text_bytes(value: &[u8]) -> usize {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 8 | 12 => 2,
        0..0x20 => 6,
        _ => 1,
    };
    value.iter().map(escaped).sum()
}

fn base64_bytes(value: &[u8]) -> usize {
    value.len().div_ceil(3) * 4
}

pub(super) fn database_of(number: Option<u64>, position: ItemPosition) -> Result<Database, Problem> {
    let database = u8::try_from(number.unwrap_or(0)).ok().and_then(Database::new);
    database.ok_or_else(|| Problem::invalid_item(position.pointer("/db"), UnknownDatabase.to_string()))
}

pub(super) fn item_error(why: InvalidMessage, position: ItemPosition) -> Problem {
    match why {
        InvalidMessage::Invalid { pointer, detail } => {
            Problem::invalid_item(position.pointer(pointer.trim_start_matches('#')), detail)
        }
        malformed @ InvalidMessage::Malformed { .. } => Problem::new(MALFORMED_BODY, malformed.to_string()),
    }
}
