//! Serialization of members, and of the requests and responses that contain them.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use kvd_types::collections::stream::Id;
use kvd_types::{Kind, LIST_ITEMS_MAX};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use super::codec::{InvalidMessage, decode_untracked, encode};
use super::field::{Base64, EtagText, Object, Pair, Plain, pair, parsed, present, unpair};
use super::{Format, Message};
use crate::collections::{Member, MemberPage, MembersChanged, ValueType};
use crate::problem::Problem;

/// Chooses between the plain and the base64 field of a byte string.
pub(super) type Spelling<'s> = &'s dyn Fn(&[u8]) -> Pair<'_>;

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MemberWire<'a> {
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    id: Option<IdText>,
    #[serde(borrow, default, skip_serializing_if = "Vec::is_empty")]
    fields: Vec<FieldWire<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    field: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    field_b64: Option<Base64<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    value: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    value_b64: Option<Base64<'a>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    score: Option<Score>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

/// A field of a stream's entry.
struct FieldWire<'a>(Pair<'a>, Pair<'a>);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct FieldParts<'a> {
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    field: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    field_b64: Option<Base64<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value_b64: Option<Base64<'a>>,
}

impl Serialize for FieldWire<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (field, field_b64) = self.0.clone();
        let (value, value_b64) = self.1.clone();
        FieldParts { field, field_b64, value, value_b64 }.serialize(serializer)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for FieldWire<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Object(FieldParts { field, field_b64, value, value_b64 }) = Object::deserialize(deserializer)?;
        // An incomplete field is rejected at once, because a long array of `{}` would take far more memory than its text.
        if field.is_some() == field_b64.is_some() || value.is_some() == value_b64.is_some() {
            return Err(D::Error::custom(
                "expected one of `field` and `field_b64`, and one of `value` and `value_b64`",
            ));
        }
        Ok(FieldWire((field, field_b64), (value, value_b64)))
    }
}

pub(super) fn bytes_of(pair: Pair<'_>) -> Option<Bytes> {
    unpair(pair).map(|bytes| Bytes::from(bytes.into_owned()))
}

impl<'a> MemberWire<'a> {
    pub(super) fn new(member: &'a Member, spell: Spelling<'_>) -> MemberWire<'a> {
        let with_value = |bytes: &'a Bytes| {
            let (value, value_b64) = spell(bytes);
            MemberWire { value, value_b64, ..MemberWire::default() }
        };

        match member {
            Member::Value(value) => with_value(value),
            Member::Scored { value, score } => MemberWire { score: Some(Score(*score)), ..with_value(value) },
            Member::Field { field, value, expires_at_ms } => {
                let (field, field_b64) = spell(field);
                MemberWire { field, field_b64, expires_at_ms: *expires_at_ms, ..with_value(value) }
            }
            Member::Entry { id, fields } => {
                let fields = fields.iter().map(|(field, value)| FieldWire(spell(field), spell(value))).collect();
                MemberWire { id: id.map(IdText), fields, ..MemberWire::default() }
            }
        }
    }

    pub(super) fn of_value(value: Plain<'a>) -> MemberWire<'a> {
        MemberWire { value: Some(value), ..MemberWire::default() }
    }

    /// Returns `None` if the fields are not those of any type's members.
    pub(super) fn into_member(self) -> Option<Member> {
        let MemberWire { id, fields, field, field_b64, value, value_b64, score, expires_at_ms } = self;
        let has_field = field.is_some() || field_b64.is_some();
        let has_value = value.is_some() || value_b64.is_some();
        let field = bytes_of((field, field_b64));
        let value = bytes_of((value, value_b64));

        Some(match (fields.is_empty(), id, has_field, score, expires_at_ms) {
            (true, None, false, None, None) => Member::Value(value?),
            (true, None, false, Some(Score(score)), None) => Member::Scored { value: value?, score },
            (true, None, true, None, _) => Member::Field { field: field?, value: value?, expires_at_ms },
            (false, _, false, None, None) if !has_value => {
                let fields = fields.into_iter().map(|FieldWire(field, value)| bytes_of(field).zip(bytes_of(value)));
                Member::Entry { id: id.map(|IdText(id)| id), fields: fields.collect::<Option<_>>()? }
            }
            _ => return None,
        })
    }
}

/// The ID of a stream's entry, as `MS-SEQUENCE`.
#[derive(Clone, Copy)]
pub(super) struct IdText(pub(super) Id);

impl Serialize for IdText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for IdText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, "an ID", |text| {
            Id::parse(text).map(IdText).ok_or("expected an ID such as 1700000000000-0")
        })
    }
}

/// A number, or the string `inf` or `-inf`, because JSON has no infinite numbers.
#[derive(Clone, Copy)]
struct Score(f64);

impl Serialize for Score {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_finite() { serializer.serialize_f64(self.0) } else { serializer.collect_str(&self.0) }
    }
}

impl<'de> Deserialize<'de> for Score {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        const EXPECTED: &str = "a number, \"inf\" or \"-inf\"";
        struct Number;
        impl Visitor<'_> for Number {
            type Value = f64;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(EXPECTED)
            }

            fn visit_f64<E: Error>(self, number: f64) -> Result<f64, E> {
                Ok(number)
            }

            fn visit_i64<E: Error>(self, number: i64) -> Result<f64, E> {
                Ok(number as f64)
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<f64, E> {
                Ok(number as f64)
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<f64, E> {
                Ok(text.parse().unwrap_or(f64::NAN))
            }
        }

        let score = if deserializer.is_human_readable() {
            // serde_json's own parser can be wrong in the last bit, which would change scores in an import.
            Number.visit_str(<&RawValue>::deserialize(deserializer)?.get().trim_matches('"'))?
        } else {
            deserializer.deserialize_any(Number)?
        };
        if score.is_nan() { Err(D::Error::custom(format!("expected {EXPECTED}"))) } else { Ok(Score(score)) }
    }
}

/// Deserializes an array of at most [`LIST_ITEMS_MAX`] elements.
pub(super) fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    struct Elements<T>(PhantomData<T>);
    impl<'de, T: Deserialize<'de>> Visitor<'de> for Elements<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an array")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Vec<T>, A::Error> {
            let mut elements = Vec::new();
            while let Some(element) = array.next_element()? {
                if elements.len() == LIST_ITEMS_MAX {
                    return Err(A::Error::custom(format!(
                        "expected at most {LIST_ITEMS_MAX} elements; split the array"
                    )));
                }
                elements.push(element);
            }
            Ok(elements)
        }
    }

    deserializer.deserialize_seq(Elements(PhantomData))
}

/// The latest expiry time of a field, which is the latest that any version of Redis can store.
const FIELD_EXPIRY_MS_MAX: u64 = (1 << 48) - 1;

/// Converts the field `type`. `below` is the JSON pointer to the map that contains it.
pub(super) fn collection_kind(value_type: Option<ValueType>, below: &str) -> Result<Kind, Problem> {
    let unknown = || Problem::invalid_item(format!("{below}/type"), "`type` must be hash, set, list, zset or stream");
    value_type.and_then(ValueType::kind).ok_or_else(unknown)
}

/// Converts a type and its members. `below` is the JSON pointer to the map that contains them.
pub(super) fn typed_members(
    value_type: Option<ValueType>,
    members: Vec<Object<MemberWire<'_>>>,
    below: &str,
) -> Result<(Kind, Vec<Member>), Problem> {
    let kind = collection_kind(value_type, below)?;

    let expected = match kind {
        Kind::Hash => "`field`, `value` and optionally `expires_at_ms`",
        Kind::SortedSet => "`value` and `score`",
        Kind::Stream => "a non-empty array `fields` and optionally `id`",
        _ => "only `value`",
    };

    let convert = |(index, Object(wire)): (usize, Object<MemberWire<'_>>)| {
        let detail = match wire.into_member().filter(|member| member.fits(kind)) {
            Some(Member::Field { expires_at_ms: Some(at_ms), .. }) if at_ms > FIELD_EXPIRY_MS_MAX => {
                format!("a field's `expires_at_ms` must be at most {FIELD_EXPIRY_MS_MAX}")
            }
            Some(member) => return Ok(member),
            None => format!("a member of a {} must have {expected}", kind.name()),
        };
        Err(Problem::invalid_item(format!("{below}/members/{index}"), detail))
    };
    Ok((kind, members.into_iter().enumerate().map(convert).collect::<Result<_, _>>()?))
}

pub(super) fn wires<'a>(members: &'a [Member], spell: Spelling<'_>) -> Vec<Object<MemberWire<'a>>> {
    members.iter().map(|member| Object(MemberWire::new(member, spell))).collect()
}

/// Encodes a member as an argument of an operation.
pub(crate) fn pack_member(member: &Member) -> Vec<u8> {
    encode(Format::Cbor, &MemberWire::new(member, &|bytes| pair(bytes, Format::Cbor, false)))
}

pub(crate) fn unpack_member(packed: &[u8]) -> Result<Member, InvalidMessage> {
    decode_untracked::<Object<MemberWire<'_>>>(Format::Cbor, packed)?.0.into_member().ok_or_else(unknown_member)
}

pub(super) fn unknown_member() -> InvalidMessage {
    InvalidMessage::invalid("#/members", "a member has an unknown combination of fields")
}

/// A page of members, or the result of a change.
#[derive(Default, Serialize, Deserialize)]
struct MembersWire<'a> {
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    value_type: Option<ValueType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
    length: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<EtagText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(borrow)]
    members: Vec<Object<MemberWire<'a>>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ids: Vec<IdText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<u64>,
}

pub(super) fn members_of(wires: Vec<Object<MemberWire<'_>>>) -> Result<Vec<Member>, InvalidMessage> {
    wires.into_iter().map(|Object(wire)| wire.into_member().ok_or_else(unknown_member)).collect()
}

impl Message for MemberPage {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        let wire = MembersWire {
            value_type: Some(self.value_type),
            length: self.length,
            size: Some(self.size),
            revision: self.etag.map(|etag| etag.revision.0),
            etag: self.etag.map(EtagText),
            ttl_ms: self.ttl_ms,
            members: wires(&self.members, &|bytes| pair(bytes, format, base64)),
            cursor: self.cursor,
            ..MembersWire::default()
        };
        encode(format, &wire)
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let MembersWire { value_type, length, size, etag, ttl_ms, members, cursor, .. } =
            decode_untracked(format, body)?;
        let (value_type, size) =
            value_type.zip(size).ok_or_else(|| InvalidMessage::invalid("#", "`type` or `size` is missing"))?;
        let etag = etag.map(|EtagText(etag)| etag);
        let members = members_of(members)?;
        Ok(MemberPage { value_type, length, size, etag, ttl_ms, members, cursor })
    }
}

impl Message for MembersChanged {
    fn encode(&self, format: Format, base64: bool) -> Vec<u8> {
        let wire = MembersWire {
            count: Some(self.count),
            length: self.length,
            revision: self.etag.map(|etag| etag.revision.0),
            etag: self.etag.map(EtagText),
            members: wires(&self.members, &|bytes| pair(bytes, format, base64)),
            ids: self.ids.iter().copied().map(IdText).collect(),
            ..MembersWire::default()
        };
        encode(format, &wire)
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let MembersWire { count, length, etag, members, ids, .. } = decode_untracked(format, body)?;
        Ok(MembersChanged {
            count: count.ok_or_else(|| InvalidMessage::invalid("#", "`count` is missing"))?,
            length,
            etag: etag.map(|EtagText(etag)| etag),
            members: members_of(members)?,
            ids: ids.into_iter().map(|IdText(id)| id).collect(),
        })
    }
}

impl Member {
    /// Encodes the member as a JSON object.
    pub fn to_json(&self) -> Vec<u8> {
        encode(Format::Json, &MemberWire::new(self, &|bytes| pair(bytes, Format::Json, false)))
    }
}
