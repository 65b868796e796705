//! Change records, which carry one effect from a watch with `format=import` to an import.
//!
//! A collection's edits are in the encoding of the storage format, so a record also covers consumer groups. Edits that do not
//! fit the collection delete it. The import reports the record as skipped, and the client copies the key again.

use kvd_types::collections::{self, Edit, Section};
use kvd_types::{
    Call, Command, Condition, Delete, Effect, Error, ExpiryCondition, Key, Kind, Modify, OnFailure, Operation,
    OperationKey, Rule, Set, Transaction, Ttl,
};
use serde::{Deserialize, Serialize};

use super::Format;
use super::codec::{decode, encode};
use super::field::{Base64, MediaType, Object, Plain, pair, unpair};
use super::item::{ItemPosition, database_of, item_error, owned};
use crate::collections::ValueType;
use crate::database::shown;
use crate::problem::Problem;

/// The JSON pointer of the field that marks a change record.
pub(super) const CHANGE_FIELD: &str = "#/change";

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Change {
    Set,
    Delete,
    /// Builds a new collection, which replaces any value.
    Create,
    Edit,
    /// Only a watch has this record. In a partitioned store, it applies to the keys of one partition.
    Clear,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ChangeWire<'a> {
    /// A string that does not expire is sent as an ordinary item, without this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    change: Option<Change>,
    #[serde(skip_serializing_if = "Option::is_none")]
    db: Option<u64>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    value_type: Option<ValueType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<MediaType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// A string, or the edits of a collection. The value is the last field, so that it can be streamed after the others.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value_b64: Option<Base64<'a>>,
}

impl<'a> ChangeWire<'a> {
    fn of_key(change: Change, key: &'a Key<'_>, format: Format) -> ChangeWire<'a> {
        let db = shown(key.database()).map(u64::from);
        let (key, key_b64) = pair(key.as_bytes(), format, false);
        ChangeWire { change: Some(change), db, key, key_b64, ..ChangeWire::default() }
    }
}

/// Encodes an effect as JSON, without its value or edits.
pub(crate) fn encode_change_head(effect: &Effect<'_>) -> Vec<u8> {
    let of_key = |change, key| ChangeWire::of_key(change, key, Format::Json);
    let wire = match effect {
        Effect::Put { key, content_type, expires_at_ms, .. } => ChangeWire {
            change: expires_at_ms.map(|_| Change::Set),
            content_type: content_type.is_some().then(|| MediaType::new(content_type)),
            expires_at_ms: *expires_at_ms,
            ..of_key(Change::Set, key)
        },
        Effect::Patch { key, kind, base, expires_at_ms, .. } => ChangeWire {
            value_type: Some(ValueType::of(*kind)),
            expires_at_ms: *expires_at_ms,
            ..of_key(if base.is_some() { Change::Edit } else { Change::Create }, key)
        },
        Effect::Delta { .. } => unreachable!("a watch replaces a delta with the whole value"),
        Effect::Delete { key, .. } => of_key(Change::Delete, key),
        Effect::Clear(database) => {
            ChangeWire { change: Some(Change::Clear), db: shown(*database).map(u64::from), ..ChangeWire::default() }
        }
    };
    encode(Format::Json, &wire)
}

/// Decodes a change record into a transaction. Its `on_failure` is `Continue`, which distinguishes it from the line of a
/// collection: an import skips an expired line, but applies an expired change, which must still remove the previous value.
pub(super) fn decode_change(
    format: Format,
    record: &[u8],
    position: ItemPosition,
) -> Result<Command<'static>, Problem> {
    let Object(wire): Object<ChangeWire<'_>> = decode(format, record).map_err(|why| item_error(why, position))?;
    let invalid = |detail| Problem::invalid_item(position.pointer("/change"), detail);
    let change = wire.change.filter(|change| *change != Change::Clear);
    let change = change.ok_or_else(|| invalid("`change` must be set, delete, create or edit"))?;

    let key = position.key(wire.key, wire.key_b64)?.into_owned().in_database(database_of(wire.db, position)?);
    let ttl = wire.expires_at_ms.map_or(Ttl::None, Ttl::At);
    let condition = Condition::Always;

    let commands = match change {
        Change::Set => {
            let value = owned(position.value(wire.value, wire.value_b64)?);
            let content_type = wire.content_type.and_then(MediaType::stored);
            vec![Command::Set(Set { key, value, content_type, ttl, condition })]
        }
        Change::Create | Change::Edit => {
            let kind = wire.value_type.and_then(ValueType::kind);
            kind.ok_or_else(|| invalid("`create` and `edit` need the `type` of a collection"))?;
            let edits = owned(position.value(wire.value, wire.value_b64)?);
            let checked = collections::decode(&edits).try_for_each(|edit| match edit? {
                Edit::Put { section, name, value } => collections::stream::check_pair(section, name, value),
                _ => Ok(()),
            });
            checked.map_err(|damaged| invalid(damaged.0))?;

            let (value, _) = pair(&edits, Format::Cbor, false);
            let value_type = wire.value_type;
            let expires_at_ms = wire.expires_at_ms;
            let packed =
                ChangeWire { value_type, expires_at_ms, value, ..ChangeWire::of_key(change, &key, Format::Cbor) };
            let operation = Operation {
                function: apply_edits,
                arguments: vec![encode(Format::Cbor, &packed).into()],
                keys: vec![OperationKey { key: key.clone(), is_written: true }],
                adds_data: true,
                properties: Default::default(),
            };
            let rule = Rule::Expire { ttl, only: ExpiryCondition::Always };
            vec![Command::Operation(operation), Command::Modify(Modify { key, rule, condition })]
        }
        Change::Delete | Change::Clear => vec![Command::Delete(Delete::new(key))],
    };

    Ok(Command::Transaction(Transaction {
        checks: Vec::new(),
        commands,
        otherwise: None,
        on_failure: OnFailure::Continue,
        encoder: None,
    }))
}

/// Encodes the first command of a decoded change as CBOR, for [`decode_change`] on another node.
pub(crate) fn pack_change(first: &Command<'_>) -> Vec<u8> {
    let wire = match first {
        Command::Set(set) => ChangeWire {
            content_type: set.content_type.is_some().then(|| MediaType::new(&set.content_type)),
            expires_at_ms: if let Ttl::At(at_ms) = set.ttl { Some(at_ms) } else { None },
            value: pair(&set.value, Format::Cbor, false).0,
            ..ChangeWire::of_key(Change::Set, &set.key, Format::Cbor)
        },
        Command::Delete(delete) => ChangeWire::of_key(Change::Delete, &delete.key, Format::Cbor),
        Command::Operation(edits) => return edits.arguments[0].to_vec(),
        _ => unreachable!("a change starts with a set, a delete or an operation"),
    };
    encode(Format::Cbor, &wire)
}

/// The only argument is the record in CBOR. Answers 1 after `create`, 2 after `edit`, and 0 if the edits did not fit.
fn apply_edits(call: &mut Call) -> Result<(), Error> {
    let Object(wire): Object<ChangeWire<'_>> =
        decode(Format::Cbor, &call.arguments[0]).expect("the record was encoded here");
    let kind: Kind = wire.value_type.and_then(ValueType::kind).expect("the record has a collection's type");
    let edits = unpair((wire.value, None)).expect("the record has edits");

    let is_new = wire.change == Some(Change::Create);
    let draft = match call.keys.get(0, kind) {
        _ if is_new => Some(call.keys.replace(0, kind)),
        Ok(Some(_)) => Some(call.keys.edit(0, kind)?),
        Ok(None) | Err(_) => None,
    };
    let has_fit = draft.is_some_and(|draft| {
        collections::decode(&edits).flatten().all(|edit| match edit {
            // This store has expired a field that the source has made permanent in the meantime.
            Edit::Remove { section: Section::FieldExpiries, name }
                if kind == Kind::Hash && draft.get(name).is_none() =>
            {
                false
            }
            edit => draft.apply(edit).is_ok(),
        })
    });

    if !has_fit {
        call.keys.replace(0, kind);
    }
    call.reply.count(if has_fit { 2 - usize::from(is_new) } else { 0 });
    Ok(())
}
