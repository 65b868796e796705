//! Converts between commands and the bodies of `/v1/txn` and `/v1/tx`, and validates the fields of each operation.

use std::cell::Cell;
use std::fmt;

use bytes::Bytes;
use kvd_types::{Check, Command, Delete, ExpiryCondition, Key, LIST_ITEMS_MAX, Limit, Modify, Rule, Set, Ttl};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize};

use super::Format;
use super::bounded::{ArrayLimit, Bounds, once};
use super::codec::decode_seed;
use super::field::{
    Base64, EtagText, MediaType, NoBatchForm, Object, Plain, True, TtlText, pair, present, present_object,
    present_value,
};
use super::item::{ConditionWire, ItemPosition, convert, owned, shared_or_owned};
use super::member::bounded;
use super::member_write::{self, AmountWire, EndText, NewMembers};
use crate::code::EMPTY_BATCH;
use crate::collections::{Amount, MemberWrite, Step, ValueType};
use crate::problem::{ItemProblem, Problem};
use crate::transaction::Mode;

/// The names of the arrays in a transaction body.
pub(crate) const OPS: &str = "ops";
pub(crate) const ELSE: &str = "else";
pub(crate) const CHECKS: &str = "checks";

/// The body of `POST /v1/tx`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BeginWire {
    mode: Mode,
}

/// Encodes the body of a request that begins a transaction.
pub fn encode_begin(mode: Mode, format: Format) -> Vec<u8> {
    super::codec::encode(format, &BeginWire { mode })
}

/// Decodes the mode from the body of a request that begins a transaction.
pub(crate) fn decode_begin(format: Format, body: &[u8]) -> Result<Mode, Problem> {
    let Object(BeginWire { mode }) = super::codec::decode(format, body)?;
    Ok(mode)
}

/// The type of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "&'static str", try_from = "String")]
enum Name {
    Get,
    Set,
    Delete,
    Incr,
    Append,
    Expire,
    Add,
    Remove,
    IncrMember,
}

impl From<Name> for &'static str {
    fn from(name: Name) -> Self {
        name.as_str()
    }
}

impl TryFrom<String> for Name {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let named = Name::ALL.into_iter().find(|name| text == name.as_str());
        named.ok_or(
            "unknown operation: expected `get`, `set`, `delete`, `incr`, `append`, `expire`, `add`, `remove` or \
             `incr-member`",
        )
    }
}

impl Name {
    const ALL: [Name; 9] = [
        Name::Get,
        Name::Set,
        Name::Delete,
        Name::Incr,
        Name::Append,
        Name::Expire,
        Name::Add,
        Name::Remove,
        Name::IncrMember,
    ];

    fn as_str(self) -> &'static str {
        match self {
            Name::Get => "get",
            Name::Set => "set",
            Name::Delete => "delete",
            Name::Incr => "incr",
            Name::Append => "append",
            Name::Expire => "expire",
            Name::Add => "add",
            Name::Remove => "remove",
            Name::IncrMember => "incr-member",
        }
    }

    /// Returns the fields that the operation accepts in addition to its key.
    fn fields(self) -> &'static [&'static str] {
        match self {
            Name::Get => &[],
            Name::Set => &["value", "value_b64", "content_type", "ttl", "if"],
            Name::Delete => &["if"],
            Name::Incr => &["by", "if"],
            Name::Append => &["value", "value_b64", "if"],
            Name::Expire => &["ttl", "if"],
            Name::Add => &["type", "members", "end"],
            Name::Remove => &["names", "names_b64"],
            Name::IncrMember => &["type", "name", "name_b64", "by"],
        }
    }
}

/// One operation of a transaction. The allowed fields depend on `op`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct OpWire<'a> {
    op: Name,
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
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    ttl: Option<TtlText>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    by: Option<AmountWire>,
    #[serde(
        borrow,
        default,
        deserialize_with = "present_object",
        skip_serializing_if = "Option::is_none",
        rename = "if"
    )]
    condition: Option<ConditionWire<'a>>,
    #[serde(rename = "type", default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    value_type: Option<ValueType>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    members: Option<NewMembers<'a>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    end: Option<EndText>,
    #[serde(borrow, default, deserialize_with = "bounded", skip_serializing_if = "Vec::is_empty")]
    names: Vec<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "bounded", skip_serializing_if = "Vec::is_empty")]
    names_b64: Vec<Base64<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    name: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    name_b64: Option<Base64<'a>>,
}

impl<'a> OpWire<'a> {
    fn new(op: Name, key: &'a [u8], format: Format) -> OpWire<'a> {
        let (key, key_b64) = pair(key, format, false);
        OpWire {
            op,
            key,
            key_b64,
            value: None,
            value_b64: None,
            content_type: None,
            ttl: None,
            by: None,
            condition: None,
            value_type: None,
            members: None,
            end: None,
            names: Vec::new(),
            names_b64: Vec::new(),
            name: None,
            name_b64: None,
        }
    }

    fn with_value(self, bytes: &'a [u8], format: Format) -> OpWire<'a> {
        let (value, value_b64) = pair(bytes, format, false);
        OpWire { value, value_b64, ..self }
    }

    fn of(command: &'a Command<'_>, format: Format) -> Result<OpWire<'a>, NoBatchForm> {
        let new = |op, key: &'a Key<'_>| OpWire::new(op, key.as_bytes(), format);
        match command {
            Command::Get { key } => Ok(new(Name::Get, key)),
            Command::Set(Set { key, value, content_type, ttl, condition }) => Ok(OpWire {
                content_type: content_type.is_some().then(|| MediaType::new(content_type)),
                ttl: TtlText::of(*ttl)?,
                condition: ConditionWire::of(condition, format)?,
                ..new(Name::Set, key).with_value(value, format)
            }),
            Command::Delete(Delete { key, condition }) => {
                Ok(OpWire { condition: ConditionWire::of(condition, format)?, ..new(Name::Delete, key) })
            }
            Command::Modify(Modify { key, rule, condition }) => {
                let wire = match rule {
                    Rule::Increment { by } => {
                        OpWire { by: Some(AmountWire(Amount::Integer(*by))), ..new(Name::Incr, key) }
                    }
                    Rule::Append { bytes } => new(Name::Append, key).with_value(bytes, format),
                    Rule::Expire { ttl, only: ExpiryCondition::Always } => {
                        OpWire { ttl: Some(TtlText::of(*ttl)?.ok_or(NoBatchForm)?), ..new(Name::Expire, key) }
                    }
                    Rule::Expire { .. }
                    | Rule::IncrementFloat { .. }
                    | Rule::IncrementDecimal { .. }
                    | Rule::SetRange { .. } => {
                        return Err(NoBatchForm);
                    }
                };
                Ok(OpWire { condition: ConditionWire::of(condition, format)?, ..wire })
            }
            _ => Err(NoBatchForm),
        }
    }

    fn of_step(step: &'a Step<'_>, format: Format) -> Result<OpWire<'a>, NoBatchForm> {
        let (key, write) = match step {
            Step::Key(command) => return OpWire::of(command, format),
            Step::Members(key, write) => (key.as_bytes(), write),
        };

        Ok(match write {
            MemberWrite::Add { value_type, members, end } => OpWire {
                value_type: Some(*value_type),
                members: Some(NewMembers::new(members, format)),
                end: end.map(EndText),
                ..OpWire::new(Name::Add, key, format)
            },
            MemberWrite::Remove { names } => {
                let mut wire = OpWire::new(Name::Remove, key, format);
                for (plain, base64) in names.iter().map(|name| pair(name, format, false)) {
                    wire.names.extend(plain);
                    wire.names_b64.extend(base64);
                }
                wire
            }
            MemberWrite::Increment { value_type, name, by } => {
                let (name, name_b64) = pair(name, format, false);
                let wire = OpWire::new(Name::IncrMember, key, format);
                OpWire { value_type: Some(*value_type), name, name_b64, by: Some(AmountWire(*by)), ..wire }
            }
        })
    }

    /// Returns the number of members that the operation adds or removes.
    fn member_count(&self) -> usize {
        self.members.as_ref().map_or(0, NewMembers::len) + self.names.len() + self.names_b64.len()
    }

    fn into_step(self, mode: Mode, position: ItemPosition, shared: Option<&Bytes>) -> Result<Step<'a>, Problem> {
        self.check_fields(mode, position)?;
        let key = position.key(self.key, self.key_b64)?;
        let condition = position.condition(self.condition)?;

        let modify = |key, rule| Step::Key(Command::Modify(Modify { key, rule, condition: condition.clone() }));
        let invalid = |below, detail| Err(Problem::invalid_item(position.pointer(below), detail));
        Ok(match self.op {
            Name::Get => Step::Key(Command::Get { key }),
            Name::Delete => Step::Key(Command::Delete(Delete { key, condition })),
            Name::Incr => match self.by {
                None => modify(key, Rule::Increment { by: 1 }),
                Some(AmountWire(Amount::Integer(by))) => modify(key, Rule::Increment { by }),
                Some(_) => return invalid("/by", "the `by` of `incr` must be a signed 64-bit integer"),
            },
            Name::Append => modify(key, Rule::Append { bytes: owned(position.value(self.value, self.value_b64)?) }),
            Name::Expire => match self.ttl {
                Some(TtlText(ttl @ (Ttl::Ms(_) | Ttl::None))) => {
                    modify(key, Rule::Expire { ttl, only: ExpiryCondition::Always })
                }
                Some(_) => return invalid("/ttl", "the `ttl` of `expire` must be a duration or `none`"),
                None => return invalid("", "`expire` requires a `ttl`"),
            },
            Name::Set => Step::Key(Command::Set(Set {
                key,
                value: shared_or_owned(position.value(self.value, self.value_b64)?, shared),
                content_type: self.content_type.and_then(MediaType::stored),
                ttl: self.ttl.map_or(Ttl::Default, |TtlText(ttl)| ttl),
                condition,
            })),
            Name::Add => {
                let (value_type, members) =
                    member_write::addition(self.value_type, self.members, &position.pointer(""))?;
                let end = self.end.map(|EndText(end)| end);
                if end.is_some() && value_type != ValueType::List {
                    return invalid("/end", "`end` applies only when members are added to a list");
                }
                Step::Members(key, MemberWrite::Add { value_type, members, end })
            }
            Name::Remove => {
                let names = member_write::removal(self.names, self.names_b64, &position.pointer(""))?;
                Step::Members(key, MemberWrite::Remove { names })
            }
            Name::IncrMember => {
                let name = (self.name, self.name_b64);
                Step::Members(key, member_write::increment(self.value_type, name, self.by, &position.pointer(""))?)
            }
        })
    }

    fn check_fields(&self, mode: Mode, position: ItemPosition) -> Result<(), Problem> {
        let name = self.op.as_str();
        if mode == Mode::ReadOnly && self.op != Name::Get {
            let detail = format!("`{name}` is not allowed in a read-only transaction");
            return Err(Problem::invalid_item(position.pointer("/op"), detail));
        }

        let supplied = [
            ("value", self.value.is_some()),
            ("value_b64", self.value_b64.is_some()),
            ("content_type", self.content_type.is_some()),
            ("ttl", self.ttl.is_some()),
            ("by", self.by.is_some()),
            ("if", self.condition.is_some()),
            ("type", self.value_type.is_some()),
            ("members", self.members.is_some()),
            ("end", self.end.is_some()),
            ("names", !self.names.is_empty()),
            ("names_b64", !self.names_b64.is_empty()),
            ("name", self.name.is_some()),
            ("name_b64", self.name_b64.is_some()),
        ];
        match supplied.iter().find(|(field, is_supplied)| *is_supplied && !self.op.fields().contains(field)) {
            None => Ok(()),
            Some((field, _)) => {
                let pointer = position.pointer(&format!("/{field}"));
                Err(Problem::invalid_item(pointer, format!("`{name}` does not accept `{field}`")))
            }
        }
    }
}

/// A transaction check: a key and a condition, flattened into one map.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct CheckWire<'a> {
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    etag: Option<EtagText>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    absent: Option<True>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    exists: Option<True>,
    #[serde(borrow, default, deserialize_with = "present_value", skip_serializing_if = "Option::is_none")]
    value: Option<Plain<'a>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    value_b64: Option<Base64<'a>>,
}

impl<'a> CheckWire<'a> {
    fn of(check: &'a Check<'_>, format: Format) -> Result<CheckWire<'a>, NoBatchForm> {
        let (key, key_b64) = pair(check.key.as_bytes(), format, false);
        let condition = ConditionWire::of(&check.condition, format)?.ok_or(NoBatchForm)?;
        let ConditionWire { etag, revision, absent, exists, value, value_b64 } = condition;
        Ok(CheckWire { key, key_b64, etag, revision, absent, exists, value, value_b64 })
    }

    fn into_check(self, position: ItemPosition) -> Result<Check<'a>, Problem> {
        let CheckWire { key, key_b64, etag, revision, absent, exists, value, value_b64 } = self;
        let condition = ConditionWire { etag, revision, absent, exists, value, value_b64 };
        Ok(Check { key: position.key(key, key_b64)?, condition: position.condition_at("", condition)? })
    }
}

#[derive(Serialize)]
struct BodyWire<'a> {
    mode: Mode,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    checks: Vec<CheckWire<'a>>,
    ops: Vec<OpWire<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    r#else: Option<Vec<OpWire<'a>>>,
}

/// Encodes commands as the body of `/v1/txn`.
pub(super) fn encode(
    checks: &[Check<'_>],
    commands: &[Command<'_>],
    otherwise: Option<&[Command<'_>]>,
    format: Format,
) -> Result<Vec<u8>, NoBatchForm> {
    encode_with(checks, commands, otherwise, format, OpWire::of)
}

/// Encodes the body of `/v1/txn`.
pub fn encode_transaction(
    checks: &[Check<'_>],
    steps: &[Step<'_>],
    otherwise: Option<&[Step<'_>]>,
    format: Format,
) -> Result<Vec<u8>, NoBatchForm> {
    encode_with(checks, steps, otherwise, format, OpWire::of_step)
}

fn encode_with<'a, T>(
    checks: &'a [Check<'_>],
    ops: &'a [T],
    otherwise: Option<&'a [T]>,
    format: Format,
    wire_of: impl Fn(&'a T, Format) -> Result<OpWire<'a>, NoBatchForm>,
) -> Result<Vec<u8>, NoBatchForm> {
    let branch = |ops: &'a [T]| ops.iter().map(|op| wire_of(op, format)).collect::<Result<Vec<_>, _>>();
    let wire = BodyWire {
        mode: Mode::ReadWrite,
        checks: checks.iter().map(|check| CheckWire::of(check, format)).collect::<Result<_, _>>()?,
        ops: branch(ops)?,
        r#else: otherwise.map(branch).transpose()?,
    };
    Ok(super::codec::encode(format, &wire))
}

/// The decoded body of `/v1/txn`.
pub(crate) struct TransactionBody<'a> {
    pub(crate) checks: Vec<Check<'a>>,
    pub(crate) steps: Vec<Step<'a>>,
    pub(crate) otherwise: Option<Vec<Step<'a>>>,
}

/// Decodes the body of `/v1/txn`. If `shared` holds the body, the short values of sets may reference it.
pub(crate) fn decode_transaction<'b>(
    format: Format,
    body: &'b [u8],
    shared: Option<&Bytes>,
    bounds: Bounds,
) -> Result<TransactionBody<'b>, Problem> {
    let array_limit = ArrayLimit::new(Limit::TransactionOps, bounds.ops_max);
    let body = decode_seed(format, body, || BodySeed { array_limit: &array_limit })
        .map_err(|why| array_limit.to_problem(why))?;

    let mode = body.mode.unwrap_or_default();
    let ops = body.ops.ok_or_else(|| Problem::invalid_item("#", "`ops` is missing"))?;
    let checks = body.checks.unwrap_or_default();
    if ops.is_empty() && checks.is_empty() {
        let error = ItemProblem { pointer: Some(format!("#/{OPS}")), ..ItemProblem::default() };
        return Err(
            Problem::new(EMPTY_BATCH, "a transaction needs at least one check or operation").with_errors(vec![error])
        );
    }

    let steps = |array, ops: Vec<Object<OpWire<'b>>>| {
        convert(bounds, array, ops, |Object(op), position| op.into_step(mode, position, shared))
    };
    let otherwise = body.otherwise.map(|ops| steps(ELSE, ops));
    Ok(TransactionBody {
        checks: convert(bounds, CHECKS, checks, |Object(check), position| check.into_check(position))?,
        steps: steps(OPS, ops)?,
        otherwise: otherwise.transpose()?,
    })
}

#[derive(Default)]
struct Body<'b> {
    mode: Option<Mode>,
    checks: Option<Vec<Object<CheckWire<'b>>>>,
    ops: Option<Vec<Object<OpWire<'b>>>>,
    otherwise: Option<Vec<Object<OpWire<'b>>>>,
}

struct BodySeed<'r> {
    array_limit: &'r ArrayLimit,
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum Field {
    Mode,
    Checks,
    Ops,
    Else,
}

impl<'de> DeserializeSeed<'de> for BodySeed<'_> {
    type Value = Body<'de>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for BodySeed<'_> {
    type Value = Body<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map with `ops`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        // A member takes far more memory than its text, so parsing stops as soon as the operations have too many.
        let member_count = Cell::new(0);
        let count_members = |Object(op): &Object<OpWire<'de>>| {
            member_count.set(member_count.get() + op.member_count());
            if member_count.get() > LIST_ITEMS_MAX {
                return Err(format!(
                    "expected at most {LIST_ITEMS_MAX} members in all operations; split the transaction"
                ));
            }
            Ok(())
        };
        let operations = || self.array_limit.checked_array(&count_members);

        let mut body = Body::default();
        while let Some(field) = map.next_key()? {
            match field {
                Field::Mode => once(&mut body.mode, "mode", map.next_value()?)?,
                Field::Checks => once(&mut body.checks, CHECKS, map.next_value_seed(self.array_limit.array())?)?,
                Field::Ops => once(&mut body.ops, OPS, map.next_value_seed(operations())?)?,
                Field::Else => once(&mut body.otherwise, ELSE, map.next_value_seed(operations())?)?,
            }
        }
        Ok(body)
    }
}
