//! Converts between commands and the bodies of `/v1/mget`, `/v1/mset` and `/v1/mdelete`. Decoding rejects unknown
//! fields and enforces the item limit. The store checks key and value sizes and duplicate keys.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use kvd_types::{Command, Delete, Key, Limit, Limits, OnFailure, Set, Transaction};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize};

use super::Format;
use super::bounded::{ArrayLimit, Bounds, once};
use super::codec::{decode_seed, encode};
use super::field::{NoBatchForm, Object, Plain};
use super::item::{KeyWire, SetWire, Verb, convert};
use super::{plain, transaction};
use crate::problem::Problem;

const MSET_FIELDS: &str = r#"expected `items`, as in {"items":[{"key":"a","value":"1"}]},"#;

/// A command encoded as a POST request to a batch route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchRequest {
    /// `/v1/mget`, `/v1/mset`, `/v1/mdelete` or `/v1/txn`.
    pub path: &'static str,
    /// The request body in the chosen format.
    pub body: Vec<u8>,
}

/// Encodes a command as a batch request. A single get, set or delete becomes a batch with one item. Read-modify-write
/// commands and transactions use `/v1/txn`.
///
/// Returns [`NoBatchForm`] if the command cannot be expressed as a batch.
pub fn encode_request(command: &Command<'_>, format: Format) -> Result<BatchRequest, NoBatchForm> {
    let (path, body) = match command {
        Command::Get { key } => ("/v1/mget", get_body(std::slice::from_ref(key), false, format)),
        Command::MultiGet { keys, require_all } => ("/v1/mget", get_body(keys, *require_all, format)),
        Command::Set(set) => ("/v1/mset", set_body(std::slice::from_ref(set), format)?),
        Command::MultiSet { sets } => ("/v1/mset", set_body(sets, format)?),
        Command::Delete(delete) => ("/v1/mdelete", delete_body(std::slice::from_ref(delete), false, format)?),
        Command::MultiDelete { deletes, require_all } => ("/v1/mdelete", delete_body(deletes, *require_all, format)?),
        Command::Modify(_) => {
            let commands = std::slice::from_ref(command);
            ("/v1/txn", transaction::encode(&[], commands, None, format)?)
        }
        Command::Transaction(Transaction { checks, commands, otherwise, on_failure: OnFailure::Abort, .. }) => {
            ("/v1/txn", transaction::encode(checks, commands, otherwise.as_deref(), format)?)
        }
        Command::Transaction(Transaction { on_failure: OnFailure::Continue, .. })
        | Command::Peek { .. }
        | Command::Transfer(_)
        | Command::List(_)
        | Command::ListSorted(_)
        | Command::GetAt { .. }
        | Command::History { .. }
        | Command::Rollback(_)
        | Command::Operation(_)
        | Command::DeleteList(_)
        | Command::Clear
        | Command::ClearDatabases(_) => return Err(NoBatchForm),
    };
    Ok(BatchRequest { path, body })
}

fn get_body(keys: &[Key<'_>], require_all: bool, format: Format) -> Vec<u8> {
    let items = keys.iter().map(|key| KeyWire::of_get(key, format)).collect();
    encode(format, &BodyWire { items, require_all })
}

fn set_body(sets: &[Set<'_>], format: Format) -> Result<Vec<u8>, NoBatchForm> {
    let items = sets.iter().map(|set| SetWire::of(set, format)).collect::<Result<_, _>>()?;
    Ok(encode(format, &BodyWire { items, require_all: false }))
}

fn delete_body(deletes: &[Delete<'_>], require_all: bool, format: Format) -> Result<Vec<u8>, NoBatchForm> {
    let items = deletes.iter().map(|delete| KeyWire::of_delete(delete, format)).collect::<Result<_, _>>()?;
    Ok(encode(format, &BodyWire { items, require_all }))
}

#[derive(Serialize)]
struct BodyWire<T> {
    items: Vec<T>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    require_all: bool,
}

/// Decodes an mget, mset or mdelete, and returns its command and the name of the array that held the items. If `shared` is
/// given, short values may reference it instead of being copied.
pub(crate) fn decode_request<'b>(
    verb: Verb,
    format: Format,
    body: &'b [u8],
    shared: Option<&Bytes>,
    bounds: Bounds,
) -> Result<(Command<'b>, &'static str), Problem> {
    plain::decode(verb, format, body, shared, bounds).map_or_else(|| decode_any(verb, format, body, bounds), Ok)
}

/// Decodes the body of an mset with any number of items, such as a file that a client reads.
///
/// Fails with 400 if the body is malformed, or 422 if it does not match the schema.
pub fn decode_mset(format: Format, body: &[u8]) -> Result<Vec<Set<'_>>, Problem> {
    let bounds = Bounds { items_max: usize::MAX, ..Bounds::from(&Limits::DEFAULT) };
    match decode_request(Verb::Set, format, body, None, bounds)? {
        (Command::MultiSet { sets }, _) => Ok(sets),
        _ => unreachable!("the command of an mset is a multi-set"),
    }
}

/// Decodes any batch body with the general, serde-based parser.
pub(super) fn decode_any(
    verb: Verb,
    format: Format,
    body: &[u8],
    bounds: Bounds,
) -> Result<(Command<'_>, &'static str), Problem> {
    if verb == Verb::Set {
        let items = decode_sets(format, body, bounds)?;
        let sets = convert(bounds, "items", items, |Object(item), position| item.into_set(position))?;
        return Ok((Command::MultiSet { sets }, "items"));
    }

    let (array, items, require_all) = decode_keys(format, body, bounds)?;
    let command = if verb == Verb::Get {
        let keys = convert(bounds, array, items, |Object(item), position| item.into_get(position))?;
        Command::MultiGet { keys, require_all }
    } else {
        let deletes = convert(bounds, array, items, |Object(item), position| item.into_delete(position))?;
        Command::MultiDelete { deletes, require_all }
    };
    Ok((command, array))
}

fn decode_sets(format: Format, body: &[u8], bounds: Bounds) -> Result<Vec<Object<SetWire<'_>>>, Problem> {
    // The three batch routes share a parser, which lists the fields of all of them.
    let with_own_fields = |problem: Problem| {
        let detail = problem.detail().replace("expected one of `items`, `keys`, `require_all`", MSET_FIELDS);
        problem.with_detail(detail)
    };

    match decode_body(format, body, bounds).map_err(with_own_fields)? {
        Body { items: Some(items), keys: None, require_all: None } => Ok(items),
        Body { keys: Some(_), .. } => Err(Problem::invalid_item("#/keys", "an mset body can contain only `items`")),
        Body { require_all: Some(_), .. } => Err(Problem::invalid_item(
            "#/require_all",
            "an mset body can contain \
             only `items`",
        )),
        Body { items: None, .. } => Err(Problem::invalid_item("#", "`items` is missing")),
    }
}

/// The name of the array, its items and the `require_all` flag.
type Keys<'b> = (&'static str, Vec<Object<KeyWire<'b>>>, bool);

fn decode_keys(format: Format, body: &[u8], bounds: Bounds) -> Result<Keys<'_>, Problem> {
    let Body { items, keys, require_all } = decode_body(format, body, bounds)?;
    let (array, items) = match (items, keys) {
        (Some(items), None) => ("items", items),
        (None, Some(keys)) => ("keys", keys.into_iter().map(KeyWire::bare).map(Object).collect()),
        _ => return Err(Problem::invalid_item("#", "the body must have exactly one of `items` and `keys`")),
    };
    Ok((array, items, require_all.unwrap_or(false)))
}

/// A decoded body whose combination of fields has not been validated yet.
struct Body<'b, T> {
    items: Option<Vec<T>>,
    keys: Option<Vec<Plain<'b>>>,
    require_all: Option<bool>,
}

fn decode_body<'b, T: Deserialize<'b>>(format: Format, body: &'b [u8], bounds: Bounds) -> Result<Body<'b, T>, Problem> {
    let array_limit = ArrayLimit::new(Limit::BatchItems, bounds.items_max);
    decode_seed(format, body, || BodySeed { array_limit: &array_limit, items: PhantomData })
        .map_err(|why| array_limit.to_problem(why))
}

struct BodySeed<'r, T> {
    array_limit: &'r ArrayLimit,
    items: PhantomData<T>,
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum Field {
    Items,
    Keys,
    RequireAll,
}

impl<'de, T: Deserialize<'de>> DeserializeSeed<'de> for BodySeed<'_, T> {
    type Value = Body<'de, T>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for BodySeed<'_, T> {
    type Value = Body<'de, T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map with `items` or `keys`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut body = Body { items: None, keys: None, require_all: None };
        while let Some(field) = map.next_key()? {
            match field {
                Field::Items => once(&mut body.items, "items", map.next_value_seed(self.array_limit.array())?)?,
                Field::Keys => once(&mut body.keys, "keys", map.next_value_seed(self.array_limit.array())?)?,
                Field::RequireAll => once(&mut body.require_all, "require_all", map.next_value()?)?,
            }
        }
        Ok(body)
    }
}
