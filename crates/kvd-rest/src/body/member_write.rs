//! Serialization of the requests that add, remove and increment members. `/v1/txn` has operations with the same fields.
//!
//! New members are an array or a map. An element of the array is a member's object, or only its value. The map has the fields
//! of a hash, the scores of a sorted set, or the fields of one entry of a stream.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use kvd_types::LIST_ITEMS_MAX;
use serde::de::value::{BorrowedBytesDeserializer, BorrowedStrDeserializer, MapAccessDeserializer};
use serde::de::value::{SeqAccessDeserializer, StrDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use super::Format;
use super::codec::{decode, encode};
use super::field::{Base64, Object, Pair, Plain, pair, parsed, present, unpair};
use super::member::{MemberWire, bounded, collection_kind, typed_members, wires};
use crate::code::EMPTY_BATCH;
use crate::collections::{Amount, End, Member, MemberWrite, ValueType};
use crate::problem::{ItemProblem, Problem};

/// The field `members` of a request.
pub(super) enum NewMembers<'a> {
    Array(Vec<Object<MemberWire<'a>>>),
    Map(Vec<(Plain<'a>, Scalar<'a>)>),
}

impl<'a> NewMembers<'a> {
    pub(super) fn new(members: &'a [Member], format: Format) -> NewMembers<'a> {
        NewMembers::Array(wires(members, &|bytes| pair(bytes, format, false)))
    }

    pub(super) fn len(&self) -> usize {
        match self {
            NewMembers::Array(members) => members.len(),
            NewMembers::Map(pairs) => pairs.len(),
        }
    }
}

impl Serialize for NewMembers<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            NewMembers::Array(members) => members.serialize(serializer),
            NewMembers::Map(pairs) => serializer.collect_map(pairs.iter().map(|(name, value)| (name, value))),
        }
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for NewMembers<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ArrayOrMap;
        impl<'de> Visitor<'de> for ArrayOrMap {
            type Value = NewMembers<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array or a map")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, array: A) -> Result<Self::Value, A::Error> {
                let elements: Vec<Element<'de>> = bounded(SeqAccessDeserializer::new(array))?;
                Ok(NewMembers::Array(elements.into_iter().map(|Element(member)| Object(member)).collect()))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    if pairs.len() == LIST_ITEMS_MAX {
                        return Err(A::Error::custom(format!(
                            "expected at most {LIST_ITEMS_MAX} members; split the map"
                        )));
                    }
                    pairs.push(pair);
                }
                Ok(NewMembers::Map(pairs))
            }
        }

        deserializer.deserialize_any(ArrayOrMap)
    }
}

/// An element of the array of new members.
struct Element<'a>(MemberWire<'a>);

impl<'de> Deserialize<'de> for Element<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        fn of_value<'de, D: Deserializer<'de>>(value: D) -> Result<Element<'de>, D::Error> {
            Plain::deserialize(value).map(MemberWire::of_value).map(Element)
        }

        struct ValueOrMap;
        impl<'de> Visitor<'de> for ValueOrMap {
            type Value = Element<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a map")
            }

            fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Self::Value, E> {
                of_value(BorrowedStrDeserializer::new(text))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                of_value(StrDeserializer::new(text))
            }

            fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<Self::Value, E> {
                of_value(BorrowedBytesDeserializer::new(bytes))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                MemberWire::deserialize(MapAccessDeserializer::new(map)).map(Element)
            }
        }

        deserializer.deserialize_any(ValueOrMap)
    }
}

/// A value in the map of new members. The collection's type, which may follow the map, decides which variant is valid.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Scalar<'a> {
    Text(Plain<'a>),
    Number(AmountWire),
}

impl<'de> Deserialize<'de> for Scalar<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        const EXPECTED: &str = "a string or a finite number";
        struct TextOrNumber;
        impl<'de> Visitor<'de> for TextOrNumber {
            type Value = Scalar<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(EXPECTED)
            }

            fn visit_i64<E: Error>(self, number: i64) -> Result<Self::Value, E> {
                Ok(Scalar::Number(AmountWire(Amount::Integer(number))))
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<Self::Value, E> {
                let amount = i64::try_from(number).map_or(Amount::Float(number as f64), Amount::Integer);
                Ok(Scalar::Number(AmountWire(amount)))
            }

            fn visit_f64<E: Error>(self, number: f64) -> Result<Self::Value, E> {
                Ok(Scalar::Number(AmountWire(Amount::Float(number))))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                Ok(Scalar::Text(Plain::Text(Cow::Owned(text.to_owned()))))
            }

            fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<Self::Value, E> {
                Ok(Scalar::Text(Plain::Bytes(Cow::Borrowed(bytes))))
            }
        }

        if !deserializer.is_human_readable() {
            return deserializer.deserialize_any(TextOrNumber);
        }

        // serde_json's own parser of numbers can be wrong in the last bit.
        let json = <&RawValue>::deserialize(deserializer)?.get();
        if json.starts_with('"') {
            return serde_json::from_str(json).map(Scalar::Text).map_err(D::Error::custom);
        }
        let amount = Amount::parse(json).ok_or_else(|| D::Error::custom(format!("expected {EXPECTED}")))?;
        Ok(Scalar::Number(AmountWire(amount)))
    }
}

#[derive(Clone, Copy)]
pub(super) struct AmountWire(pub(super) Amount);

impl Serialize for AmountWire {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Amount::Integer(number) => serializer.serialize_i64(number),
            Amount::Float(number) => serializer.serialize_f64(number),
        }
    }
}

impl<'de> Deserialize<'de> for AmountWire {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Scalar::deserialize(deserializer) {
            Ok(Scalar::Number(amount)) if amount.0.to_f64().is_finite() => Ok(amount),
            _ => Err(D::Error::custom("expected a finite number")),
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct EndText(pub(super) End);

impl Serialize for EndText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.0.name())
    }
}

impl<'de> Deserialize<'de> for EndText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, "`front` or `back`", |text| {
            let end = [End::Front, End::Back].into_iter().find(|end| end.name() == text);
            end.map(EndText).ok_or("expected `front` or `back`")
        })
    }
}

fn empty(below: &str, detail: &'static str) -> Problem {
    let error = ItemProblem { pointer: Some(below.to_owned()), ..ItemProblem::default() };
    Problem::new(EMPTY_BATCH, detail).with_errors(vec![error])
}

/// Converts the fields of an addition. `below` is the JSON pointer to the map that contains them.
pub(super) fn addition(
    value_type: Option<ValueType>,
    members: Option<NewMembers<'_>>,
    below: &str,
) -> Result<(ValueType, Vec<Member>), Problem> {
    match members.filter(|members| members.len() > 0) {
        None => Err(empty(below, "`members` must have at least one member")),
        Some(NewMembers::Array(members)) => {
            let (kind, members) = typed_members(value_type, members, below)?;
            Ok((ValueType::of(kind), members))
        }
        Some(NewMembers::Map(pairs)) => {
            let value_type = ValueType::of(collection_kind(value_type, below)?);
            let members = members_of_map(value_type, pairs);
            Ok((value_type, members.map_err(|detail| Problem::invalid_item(format!("{below}/members"), detail))?))
        }
    }
}

fn members_of_map(value_type: ValueType, pairs: Vec<(Plain<'_>, Scalar<'_>)>) -> Result<Vec<Member>, &'static str> {
    let bytes = |plain: Plain<'_>| Bytes::from(plain.into_bytes().into_owned());
    let field = |(name, value): (Plain<'_>, Scalar<'_>)| match value {
        Scalar::Text(value) => Ok((bytes(name), bytes(value))),
        Scalar::Number(_) => Err("the value of a field must be a string; put numbers in quotes"),
    };
    let scored = |(name, score): (Plain<'_>, Scalar<'_>)| {
        let score = match score {
            Scalar::Number(AmountWire(amount)) => Some(amount.to_f64()),
            Scalar::Text(text) => str::from_utf8(&text.into_bytes()).ok().and_then(|text| text.parse().ok()),
        };
        let score = score.filter(|score| !score.is_nan()).ok_or("a score must be a number, \"inf\" or \"-inf\"")?;
        Ok(Member::Scored { value: bytes(name), score })
    };

    let pairs = pairs.into_iter();
    match value_type {
        ValueType::Hash => {
            let member = |(field, value)| Member::Field { field, value, expires_at_ms: None };
            pairs.map(|pair| field(pair).map(member)).collect()
        }
        ValueType::SortedSet => pairs.map(scored).collect(),
        ValueType::Stream => Ok(vec![Member::Entry { id: None, fields: pairs.map(field).collect::<Result<_, _>>()? }]),
        _ => Err("the members of a set or a list must be an array, such as [\"a\",\"b\"]"),
    }
}

/// Converts the fields of a removal. `below` is the JSON pointer to the map that contains them.
pub(super) fn removal(names: Vec<Plain<'_>>, names_b64: Vec<Base64<'_>>, below: &str) -> Result<Vec<Vec<u8>>, Problem> {
    if names.is_empty() && names_b64.is_empty() {
        return Err(empty(below, "`names` or `names_b64` must have at least one name"));
    }

    let names = names.into_iter().map(Plain::into_bytes).chain(names_b64.into_iter().map(Base64::into_bytes));
    Ok(names.map(Cow::into_owned).collect())
}

/// Converts the fields of an increment. `below` is the JSON pointer to the map that contains them.
pub(super) fn increment(
    value_type: Option<ValueType>,
    name: Pair<'_>,
    by: Option<AmountWire>,
    below: &str,
) -> Result<MemberWrite, Problem> {
    let Some(value_type @ (ValueType::Hash | ValueType::SortedSet)) = value_type else {
        return Err(Problem::invalid_item(format!("{below}/type"), "the `type` of an increment must be hash or zset"));
    };
    let name =
        unpair(name).ok_or_else(|| Problem::invalid_item(below, "expected exactly one of `name` and `name_b64`"))?;

    let by = by.map_or(Amount::Integer(1), |AmountWire(amount)| amount);
    Ok(MemberWrite::Increment { value_type, name: name.into_owned(), by })
}

/// The body of a request to add members, which has `type` and `members`, or to remove members, which has their names.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ChangeWire<'a> {
    #[serde(rename = "type", default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    value_type: Option<ValueType>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    members: Option<NewMembers<'a>>,
    #[serde(borrow, default, deserialize_with = "bounded", skip_serializing_if = "Vec::is_empty")]
    names: Vec<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "bounded", skip_serializing_if = "Vec::is_empty")]
    names_b64: Vec<Base64<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IncrementWire<'a> {
    #[serde(rename = "type", default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    value_type: Option<ValueType>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    name: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    name_b64: Option<Base64<'a>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    by: Option<AmountWire>,
}

/// Encodes the body of `POST /v1/add/{key}` as CBOR.
pub fn encode_add(value_type: ValueType, members: &[Member]) -> Vec<u8> {
    let members = Some(NewMembers::new(members, Format::Cbor));
    encode(Format::Cbor, &ChangeWire { value_type: Some(value_type), members, ..ChangeWire::default() })
}

/// Encodes the body of `POST /v1/remove/{key}` as CBOR.
pub fn encode_remove(names: &[&[u8]]) -> Vec<u8> {
    let names = names.iter().map(|name| Plain::Bytes(Cow::Borrowed(name))).collect();
    encode(Format::Cbor, &ChangeWire { names, ..ChangeWire::default() })
}

/// Encodes the body of `POST /v1/incr-member/{key}` as CBOR.
pub fn encode_increment(value_type: ValueType, name: &[u8], by: Amount) -> Vec<u8> {
    let (name, name_b64) = pair(name, Format::Cbor, false);
    encode(Format::Cbor, &IncrementWire { value_type: Some(value_type), name, name_b64, by: Some(AmountWire(by)) })
}

pub(crate) fn decode_add(format: Format, body: &[u8]) -> Result<(ValueType, Vec<Member>), Problem> {
    let Object(ChangeWire { value_type, members, names, names_b64 }) = decode(format, body)?;
    if !names.is_empty() || !names_b64.is_empty() {
        return Err(Problem::invalid_item("#", "expected only `type` and `members`"));
    }
    addition(value_type, members, "#")
}

pub(crate) fn decode_remove(format: Format, body: &[u8]) -> Result<Vec<Vec<u8>>, Problem> {
    let Object(ChangeWire { value_type, members, names, names_b64 }) = decode(format, body)?;
    if value_type.is_some() || members.is_some_and(|members| members.len() > 0) {
        return Err(Problem::invalid_item("#", "expected only `names` and `names_b64`"));
    }
    removal(names, names_b64, "#")
}

pub(crate) fn decode_increment(format: Format, body: &[u8]) -> Result<MemberWrite, Problem> {
    let Object(IncrementWire { value_type, name, name_b64, by }) = decode(format, body)?;
    increment(value_type, (name, name_b64), by, "#")
}
