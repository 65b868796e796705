//! Serialization of the export records that hold collections.

use kvd_types::collections::stream::{Consumer, Group, Header};
use kvd_types::{KEY_BYTES_CEILING, Kind, Ttl};
use serde::{Deserialize, Serialize};

use super::Format;
use super::codec::{decode, encode_sized};
use super::field::{Base64, Object, Plain, True, TtlText, pair, present, present_object};
use super::item::{ConditionWire, ItemPosition, database_of, is_long_as_text, item_error};
use super::member::{IdText, MemberWire, Spelling, bounded, bytes_of, typed_members, wires};
use crate::collections::{Line, StreamState, ValueType};
use crate::database::shown;
use crate::problem::Problem;

/// The JSON pointers of the fields that a string's record does not have.
pub(super) const LINE_FIELDS: [&str; 5] = ["#/type", "#/part", "#/more", "#/members", "#/state"];

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LineWire<'a> {
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    db: Option<u64>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    #[serde(rename = "type")]
    value_type: ValueType,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    part: Option<u64>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    more: Option<True>,
    #[serde(
        rename = "if",
        borrow,
        default,
        deserialize_with = "present_object",
        skip_serializing_if = "Option::is_none"
    )]
    condition: Option<ConditionWire<'a>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    ttl: Option<TtlText>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(borrow, deserialize_with = "bounded")]
    members: Vec<Object<MemberWire<'a>>>,
    #[serde(borrow, default, deserialize_with = "bounded", skip_serializing_if = "Vec::is_empty")]
    state: Vec<Object<StateWire<'a>>>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StateTag {
    #[default]
    Header,
    Group,
    Consumer,
    Pending,
}

/// A record of a stream. `id` is the stream's last ID, a group's last delivered ID, or the ID of a pending entry.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StateWire<'a> {
    record: StateTag,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    group: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    group_b64: Option<Base64<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    consumer: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    consumer_b64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<IdText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_deleted_id: Option<IdText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    entries_added: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    entries_read: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    seen_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    active_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delivered_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delivery_count: Option<u64>,
}

impl<'a> StateWire<'a> {
    fn new(state: &'a StreamState, spell: Spelling<'_>) -> StateWire<'a> {
        let named = |record, group: &'a [u8], consumer: Option<&'a [u8]>| {
            let (group, group_b64) = spell(group);
            let (consumer, consumer_b64) = consumer.map(spell).unwrap_or_default();
            StateWire { record, group, group_b64, consumer, consumer_b64, ..StateWire::default() }
        };

        match state {
            StreamState::Header(header) => StateWire {
                id: Some(IdText(header.last_id)),
                max_deleted_id: Some(IdText(header.max_deleted_id)),
                entries_added: Some(header.entries_added),
                ..StateWire::default()
            },
            StreamState::Group { group, state } => StateWire {
                id: Some(IdText(state.last_delivered_id)),
                entries_read: state.entries_read,
                ..named(StateTag::Group, group, None)
            },
            StreamState::Consumer { group, consumer, state } => StateWire {
                seen_at_ms: Some(state.seen_at_ms),
                active_at_ms: state.active_at_ms,
                ..named(StateTag::Consumer, group, Some(consumer))
            },
            StreamState::Pending { group, consumer, id, delivered_at_ms, delivery_count } => StateWire {
                id: Some(IdText(*id)),
                delivered_at_ms: Some(*delivered_at_ms),
                delivery_count: Some(*delivery_count),
                ..named(StateTag::Pending, group, Some(consumer))
            },
        }
    }

    /// Returns `None` if a required field is missing.
    fn into_state(self) -> Option<StreamState> {
        let group = bytes_of((self.group, self.group_b64));
        let consumer = bytes_of((self.consumer, self.consumer_b64));

        Some(match self.record {
            StateTag::Header => StreamState::Header(Header {
                last_id: self.id?.0,
                entries_added: self.entries_added?,
                max_deleted_id: self.max_deleted_id?.0,
            }),
            StateTag::Group => StreamState::Group {
                group: group?,
                state: Group { last_delivered_id: self.id?.0, entries_read: self.entries_read },
            },
            StateTag::Consumer => {
                let state = Consumer { seen_at_ms: self.seen_at_ms?, active_at_ms: self.active_at_ms };
                StreamState::Consumer { group: group?, consumer: consumer?, state }
            }
            StateTag::Pending => StreamState::Pending {
                group: group?,
                consumer: consumer?,
                id: self.id?.0,
                delivered_at_ms: self.delivered_at_ms?,
                delivery_count: self.delivery_count?,
            },
        })
    }
}

impl Line {
    /// Encodes the line as a record of an export, without a newline.
    pub fn encode(&self, format: Format) -> Vec<u8> {
        encode_line(format, self)
    }
}

fn encode_line(format: Format, line: &Line) -> Vec<u8> {
    let spell: Spelling<'_> = &|bytes| pair(bytes, format, is_long_as_text(format, bytes));
    let (key, key_b64) = pair(line.key.as_bytes(), format, false);
    let wire = LineWire {
        db: shown(line.key.database()).map(u64::from),
        key,
        key_b64,
        value_type: ValueType::of(line.kind),
        part: Some(line.part).filter(|part| *part > 0),
        more: line.has_more.then_some(True),
        condition: ConditionWire::of(&line.condition, format).expect("a decoded condition is always encodable"),
        ttl: (!matches!(line.ttl, Ttl::Default | Ttl::At(_))).then_some(TtlText(line.ttl)),
        expires_at_ms: if let Ttl::At(at_ms) = line.ttl { Some(at_ms) } else { None },
        members: wires(&line.members, spell),
        state: line.state.iter().map(|state| Object(StateWire::new(state, spell))).collect(),
    };
    encode_sized(format, &wire, line.bytes())
}

pub(super) fn decode_line(format: Format, record: &[u8], position: ItemPosition) -> Result<Line, Problem> {
    let Object(wire): Object<LineWire<'_>> = decode(format, record).map_err(|why| item_error(why, position))?;
    let (kind, members) = typed_members(Some(wire.value_type), wire.members, &position.pointer(""))?;

    let convert = |(index, Object(state)): (usize, Object<StateWire<'_>>)| match state.into_state() {
        Some(state) if kind == Kind::Stream => Ok(state),
        _ => {
            let detail = "only a stream has `state`, and each of its records needs the fields that an export writes";
            Err(Problem::invalid_item(position.pointer(&format!("/state/{index}")), detail))
        }
    };
    let state = wire.state.into_iter().enumerate().map(convert).collect::<Result<_, _>>()?;
    if members.is_empty() && kind != Kind::Stream {
        return Err(Problem::invalid_item(position.pointer("/members"), "only a stream can have no members"));
    }

    Ok(Line {
        key: position.key(wire.key, wire.key_b64)?.into_owned().in_database(database_of(wire.db, position)?),
        kind,
        part: wire.part.unwrap_or(0),
        has_more: wire.more.is_some(),
        ttl: position.ttl(wire.ttl, wire.expires_at_ms)?,
        condition: position.condition(wire.condition)?,
        members,
        state,
    })
}

/// Decodes a line that this server has encoded as CBOR.
pub(crate) fn unpack_line(packed: &[u8]) -> Result<Line, Problem> {
    decode_line(Format::Cbor, packed, ItemPosition { array: "items", index: 0, key_bytes_max: KEY_BYTES_CEILING })
}
