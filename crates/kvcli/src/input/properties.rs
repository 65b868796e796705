//! Reads a JSON object: a list of items, one item, or an object such as `{"greeting":"Hello"}`, which has one key for each
//! property.

use std::collections::BTreeMap;
use std::fmt::{self, Formatter};

use kvd_client::Set;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::item::{Item, Items, bad};
use super::json::check_syntax;
use super::tally::Tally;
use super::{key, mset};
use crate::escape::escape;
use crate::exit::Failure;

/// The properties that identify an item, an mset body or an export instead.
const RESERVED: [&str; 6] = ["items", "key", "key_b64", "value", "value_b64", "kvd_export"];

/// The properties of an mset body, and those that the output of `get --json` adds.
const LIST_FIELDS: [&str; 3] = ["items", "revision", "revisions"];

/// The properties of a JSON object, with their values as written.
#[derive(Default)]
struct Properties {
    values: BTreeMap<String, Box<RawValue>>,
    /// The number of properties that a later property with the same name has replaced.
    replaced: usize,
}

impl<'a> Deserialize<'a> for Properties {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Properties::default())
    }
}

impl<'a> Visitor<'a> for Properties {
    type Value = Self;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, json)) = map.next_entry()? {
            self.replaced += usize::from(self.values.insert(name, json).is_some());
        }
        Ok(self)
    }
}

pub(super) fn items(file: String, text: &str, tally: Tally) -> Result<Items, Failure> {
    check_syntax(&file, text.as_bytes())?;
    let Properties { values, replaced } = serde_json::from_str(text).map_err(|error| bad(&file, error))?;
    let names: Vec<&str> = values.keys().map(String::as_str).collect();

    if mset::is_item(&names) {
        return Ok(Box::new(mset::item(file, text, &tally).transpose().into_iter()));
    }
    if replaced == 0
        && names.iter().all(|name| LIST_FIELDS.contains(name))
        && let Some(Ok(list)) = values.get("items").map(|json| serde_json::from_str::<Vec<Box<RawValue>>>(json.get()))
    {
        let item = move |(number, json): (u64, Box<RawValue>)| {
            mset::item(format!("{file}: item {number}"), json.get(), &tally)
        };
        return Ok(Box::new((1..).zip(list).map(item).filter_map(Result::transpose)));
    }

    let is_reserved = |name: &str| RESERVED.iter().any(|reserved| name.eq_ignore_ascii_case(reserved));
    if let Some((name, _)) = values.iter().find(|(name, json)| is_reserved(name) || has_items(json)) {
        let reason = if is_reserved(name) { "is reserved" } else { "has a list of items" };
        return Err(bad(&file, format!("the property name `{}` {reason}", escape(name.as_bytes())))
            .hint(r#"write pairs as {"items":[{"key":"a","value":"1"}]}, or as {"a":"1"} without that property"#));
    }

    tally.add_merged(replaced);
    Ok(Box::new(values.into_iter().map(move |(name, json)| pair(&file, name, json.get()))))
}

/// Converts a property to a pair. A value other than a string is stored as JSON.
fn pair(file: &str, name: String, json: &str) -> Result<Item, Failure> {
    let value = match serde_json::from_str::<String>(json) {
        Ok(text) => text,
        // A string that has the syntax of JSON can fail only because of its escapes.
        Err(_) if json.starts_with('"') => {
            let name = escape(name.as_bytes());
            return Err(bad(file, format!("the value of `{name}` has half of a surrogate pair, such as \\ud83d"))
                .hint("the text was probably cut inside a character; complete or remove the escape"));
        }
        // Outside its strings, JSON has a CR only as part of a line ending.
        Err(_) => json.replace("\r\n", "\n"),
    };

    let name = key(name.into_bytes()).map_err(|failure| failure.at(file))?;
    Ok(Item { set: Set::new(name, value.into_bytes()), location: Some(file.to_owned()) })
}

/// Returns whether a value looks like the items of an mset body, whose property may be misspelled.
fn has_items(json: &RawValue) -> bool {
    let objects = serde_json::from_str::<Vec<BTreeMap<String, IgnoredAny>>>(json.get()).unwrap_or_default();
    objects.first().is_some_and(|object| object.contains_key("key") && object.contains_key("value"))
}
