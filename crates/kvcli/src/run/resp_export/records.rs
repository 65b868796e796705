//! Decodes an NDJSON export, one record at a time. An unknown field or type is an error, because ignoring it would lose data.

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::{Bytes, Member};
use kvd_rest::body::Format;
use kvd_rest::collections::{StreamState, ValueType};
use kvd_rest::import::items_at_end;
use kvd_types::collections::stream::{Consumer, Group, Header, Id};
use kvd_types::{Kind, Ttl};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::input;

/// The newest version of the export format that this module can read.
const VERSION_MAX: u64 = 2;

/// A string, or a part of a collection.
pub(super) struct Record {
    pub(super) database: u8,
    pub(super) key: Vec<u8>,
    pub(super) expires_at_ms: Option<u64>,
    /// Whether this is the key's first record.
    pub(super) is_first: bool,
    /// Whether this is the key's last record.
    pub(super) is_last: bool,
    pub(super) value: Value,
}

pub(super) enum Value {
    String { value: Vec<u8>, has_content_type: bool },
    Hash(Vec<Field>),
    Set(Vec<Vec<u8>>),
    List(Vec<Vec<u8>>),
    SortedSet(Vec<ScoredMember>),
    Stream { entries: Vec<Entry>, state: Vec<StreamState> },
}

/// A field of a hash, or of a stream's entry.
pub(super) struct Field {
    pub(super) name: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) expires_at_ms: Option<u64>,
}

pub(super) struct ScoredMember {
    /// The score as the server wrote it. Parsing it as a JSON number could change its last bit.
    pub(super) score: String,
    pub(super) value: Vec<u8>,
}

pub(super) struct Entry {
    pub(super) id: Id,
    pub(super) fields: Vec<Field>,
}

impl From<input::Record> for Record {
    fn from(record: input::Record) -> Record {
        let (key, ttl, is_first, is_last, value) = match record {
            input::Record::String(set) => {
                (set.key, set.ttl, true, true, Value::String { value: set.value.into(), has_content_type: false })
            }
            input::Record::Line(line) => {
                (line.key, line.ttl, line.part == 0, !line.has_more, Value::of(line.kind, line.members, line.state))
            }
        };

        let expires_at_ms = if let Ttl::At(at_ms) = ttl { Some(at_ms) } else { None };
        Record {
            database: key.database().number(),
            key: key.as_bytes().to_vec(),
            expires_at_ms,
            is_first,
            is_last,
            value,
        }
    }
}

impl Value {
    fn of(kind: Kind, members: Vec<Member>, state: Vec<StreamState>) -> Value {
        let field =
            |name: Bytes, value: Bytes, expires_at_ms| Field { name: name.into(), value: value.into(), expires_at_ms };

        let mut values = Vec::new();
        let mut fields = Vec::new();
        let mut scored = Vec::new();
        let mut entries = Vec::new();
        for member in members {
            match member {
                Member::Value(value) => values.push(value.into()),
                Member::Field { field: name, value, expires_at_ms } => fields.push(field(name, value, expires_at_ms)),
                Member::Scored { value, score } => {
                    scored.push(ScoredMember { score: format!("{score:?}"), value: value.into() });
                }
                Member::Entry { id: Some(id), fields } => {
                    let fields = fields.into_iter().map(|(name, value)| field(name, value, None)).collect();
                    entries.push(Entry { id, fields });
                }
                _ => unreachable!("a stored collection has no other members"),
            }
        }

        match kind {
            Kind::Hash => Value::Hash(fields),
            Kind::Set => Value::Set(values),
            Kind::List => Value::List(values),
            Kind::SortedSet => Value::SortedSet(scored),
            Kind::Stream => Value::Stream { entries, state },
            Kind::PagedString => unreachable!("a string has no lines"),
        }
    }
}

/// An incremental decoder that checks the header and the trailer of an export.
#[derive(Default)]
pub(super) struct Decoder {
    /// The received part of the current line.
    line: Vec<u8>,
    /// The number of complete lines.
    lines: u64,
    /// The number of keys whose last record has been decoded.
    keys: u64,
    /// The number of keys according to the trailer, once it has arrived.
    declared_keys: Option<u64>,
}

impl Decoder {
    /// Adds bytes that contain no newline except at their end. Returns the key's record that they complete, if any.
    pub(super) fn push(&mut self, fragment: &[u8]) -> Result<Option<Record>> {
        self.line.extend_from_slice(fragment);
        if !fragment.ends_with(b"\n") {
            return Ok(None);
        }

        self.lines += 1;
        let record = self.decode_line().with_context(|| format!("line {}", self.lines));
        self.line.clear();
        record
    }

    fn decode_line(&mut self) -> Result<Option<Record>> {
        if self.lines == 1 {
            let HeaderWire { kvd_export: version } = serde_json::from_slice(&self.line)?;
            ensure!(version <= VERSION_MAX, "expected format version {VERSION_MAX} or older, found {version}");
            return Ok(None);
        }

        ensure!(self.declared_keys.is_none(), "unexpected data after the last record");
        if self.line.starts_with(br#"{"end":"#) {
            self.declared_keys = Some(items_at_end(Format::Json, &self.line).context("the last record is invalid")?);
            return Ok(None);
        }

        let record = serde_json::from_slice::<RecordWire<'_>>(&self.line)?.into_record()?;
        self.keys += u64::from(record.is_last);
        Ok(Some(record))
    }

    /// Returns the number of keys, or an error if the export is incomplete.
    pub(super) fn finish(self) -> Result<u64> {
        let declared_keys = self.declared_keys.context("the last record is missing")?;
        ensure!(declared_keys == self.keys, "expected {declared_keys} keys, found {}", self.keys);
        Ok(self.keys)
    }
}

#[derive(Deserialize)]
struct HeaderWire {
    kvd_export: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordWire<'a> {
    #[serde(default)]
    db: u8,
    key: Option<String>,
    key_b64: Option<String>,
    #[serde(default, rename = "type")]
    value_type: ValueType,
    expires_at_ms: Option<u64>,
    value: Option<String>,
    value_b64: Option<String>,
    content_type: Option<String>,
    #[serde(default)]
    part: u64,
    #[serde(default)]
    more: bool,
    #[serde(default, borrow)]
    members: Vec<MemberWire<'a>>,
    #[serde(default)]
    state: Vec<StateWire>,
}

impl RecordWire<'_> {
    fn into_record(self) -> Result<Record> {
        let members = self.members.into_iter();
        let value = match self.value_type {
            ValueType::String => Value::String {
                value: bytes("value", self.value, self.value_b64)?,
                has_content_type: self.content_type.is_some(),
            },
            ValueType::Hash => Value::Hash(members.map(MemberWire::into_field).collect::<Result<_>>()?),
            ValueType::Set => Value::Set(members.map(MemberWire::into_value).collect::<Result<_>>()?),
            ValueType::List => Value::List(members.map(MemberWire::into_value).collect::<Result<_>>()?),
            ValueType::SortedSet => Value::SortedSet(members.map(MemberWire::into_scored).collect::<Result<_>>()?),
            ValueType::Stream => Value::Stream {
                entries: members.map(MemberWire::into_entry).collect::<Result<_>>()?,
                state: self.state.into_iter().map(StateWire::into_state).collect::<Result<_>>()?,
            },
            _ => bail!("the key has an unknown type"),
        };

        Ok(Record {
            database: self.db,
            key: bytes("key", self.key, self.key_b64)?,
            expires_at_ms: self.expires_at_ms,
            is_first: self.part == 0,
            is_last: !self.more,
            value,
        })
    }
}

/// A member of any type of collection, or a field of a stream's entry.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberWire<'a> {
    field: Option<String>,
    field_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    expires_at_ms: Option<u64>,
    #[serde(borrow)]
    score: Option<&'a RawValue>,
    id: Option<String>,
    #[serde(default, borrow)]
    fields: Vec<MemberWire<'a>>,
}

impl MemberWire<'_> {
    fn into_value(self) -> Result<Vec<u8>> {
        bytes("value", self.value, self.value_b64)
    }

    fn into_field(self) -> Result<Field> {
        Ok(Field {
            name: bytes("field", self.field, self.field_b64)?,
            value: bytes("value", self.value, self.value_b64)?,
            expires_at_ms: self.expires_at_ms,
        })
    }

    fn into_scored(self) -> Result<ScoredMember> {
        // The infinite scores are the strings "inf" and "-inf".
        let score = required("score", self.score)?.get().trim_matches('"').to_owned();
        Ok(ScoredMember { score, value: self.into_value()? })
    }

    fn into_entry(self) -> Result<Entry> {
        let fields = self.fields.into_iter().map(MemberWire::into_field).collect::<Result<_>>()?;
        Ok(Entry { id: stream_id("id", self.id)?, fields })
    }
}

/// A stream's header, group, consumer or pending entry.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StateWire {
    record: String,
    group: Option<String>,
    group_b64: Option<String>,
    consumer: Option<String>,
    consumer_b64: Option<String>,
    id: Option<String>,
    max_deleted_id: Option<String>,
    entries_added: Option<u64>,
    entries_read: Option<u64>,
    seen_at_ms: Option<u64>,
    active_at_ms: Option<u64>,
    delivered_at_ms: Option<u64>,
    delivery_count: Option<u64>,
}

impl StateWire {
    fn into_state(self) -> Result<StreamState> {
        Ok(match self.record.as_str() {
            "header" => StreamState::Header(Header {
                last_id: stream_id("id", self.id)?,
                entries_added: required("entries_added", self.entries_added)?,
                max_deleted_id: stream_id("max_deleted_id", self.max_deleted_id)?,
            }),
            "group" => StreamState::Group {
                group: bytes("group", self.group, self.group_b64)?.into(),
                state: Group { last_delivered_id: stream_id("id", self.id)?, entries_read: self.entries_read },
            },
            "consumer" => StreamState::Consumer {
                group: bytes("group", self.group, self.group_b64)?.into(),
                consumer: bytes("consumer", self.consumer, self.consumer_b64)?.into(),
                state: Consumer {
                    seen_at_ms: required("seen_at_ms", self.seen_at_ms)?,
                    active_at_ms: self.active_at_ms,
                },
            },
            "pending" => StreamState::Pending {
                group: bytes("group", self.group, self.group_b64)?.into(),
                consumer: bytes("consumer", self.consumer, self.consumer_b64)?.into(),
                id: stream_id("id", self.id)?,
                delivered_at_ms: required("delivered_at_ms", self.delivered_at_ms)?,
                delivery_count: required("delivery_count", self.delivery_count)?,
            },
            unknown => bail!("a stream has a record of the unknown kind {unknown:?}"),
        })
    }
}

fn required<T>(name: &str, value: Option<T>) -> Result<T> {
    value.with_context(|| format!("`{name}` is missing"))
}

/// Returns the bytes of a field that the export writes either as text or in base64.
fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Vec<u8>> {
    match base64 {
        Some(base64) => STANDARD.decode(base64).with_context(|| format!("`{name}_b64` is not valid base64")),
        None => required(name, text).map(String::into_bytes),
    }
}

fn stream_id(name: &str, text: Option<String>) -> Result<Id> {
    Id::parse(&required(name, text)?).with_context(|| format!("`{name}` is not a stream ID"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;

    use super::*;

    const EXPORT: &str = concat!(
        "{\"kvd_export\":2}\n",
        r#"{"db":1,"key_b64":"/w==","value":"1","content_type":"text/plain","expires_at_ms":5}"#,
        "\n",
        r#"{"key":"z","type":"zset","members":[{"value":"a","score":"-inf"},{"value":"b","score":0.1}]}"#,
        "\n",
        r#"{"key":"s","type":"stream","more":true,"members":[{"id":"1-1","fields":[{"field":"f","value":"v"}]}]}"#,
        "\n",
        r#"{"key":"s","type":"stream","part":1,"members":[],"state":[{"record":"group","group":"g","id":"1-1"}]}"#,
        "\n{\"end\":true,\"items\":3}\n",
    );

    /// Decodes an export that arrives in pieces of `piece_bytes`, and returns its number of keys.
    fn decode(export: &[u8], piece_bytes: usize) -> Result<u64> {
        let mut decoder = Decoder::default();
        for fragment in export.chunks(piece_bytes).flat_map(|piece| piece.split_inclusive(|byte| *byte == b'\n')) {
            decoder.push(fragment)?;
        }
        decoder.finish()
    }

    #[test]
    fn data_that_would_be_lost_is_an_error() {
        for (from, to, message) in [
            ("\"kvd_export\":2", "\"kvd_export\":3", "line 1: expected format version 2 or older, found 3"),
            ("content_type", "colour", "line 2: unknown field `colour`"),
            ("zset", "vector", "line 3: the key has an unknown type"),
            ("\"record\":\"group\"", "\"record\":\"producer\"", "line 5: a stream has a record of the unknown kind"),
            ("\"items\":3", "\"items\":4", "expected 4 keys, found 3"),
        ] {
            let error = decode(EXPORT.replace(from, to).as_bytes(), usize::MAX).unwrap_err();
            assert!(format!("{error:#}").starts_with(message), "{error:#}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn damage_never_changes_the_number_of_keys(position: Index, byte: u8, piece_bytes in 1..200usize) {
            let mut export = EXPORT.as_bytes().to_vec();
            let position = position.index(export.len());
            prop_assert_eq!(decode(&export, piece_bytes).ok(), Some(3));
            prop_assert!(decode(&export[..position], piece_bytes).is_err());

            export[position] = byte;
            prop_assert!(matches!(decode(&export, piece_bytes), Ok(3) | Err(_)));
        }
    }
}
