//! Reads a JSON object such as `{"greeting":"Hello"}` as one key for each property.

use std::collections::BTreeMap;

use kvd_client::Set;
use serde_json::value::RawValue;

use super::item::{Item, bad};
use super::{Files, key};
use crate::escape::escape;
use crate::exit::Failure;

/// The properties that identify an item, an mset body or an export instead.
const RESERVED: [&str; 6] = ["items", "key", "key_b64", "value", "value_b64", "kvd_export"];

/// Returns the pairs of an object, or `None` if the text is anything else. A value other than a string is stored as JSON.
pub(super) fn items(file: &str, text: &[u8], files: &mut Files) -> Option<Result<Vec<Item>, Failure>> {
    let properties: BTreeMap<String, &RawValue> = serde_json::from_slice(text).ok()?;
    let is_reserved = |name: &String| RESERVED.iter().any(|reserved| name.eq_ignore_ascii_case(reserved));
    if properties.is_empty() || properties.keys().any(is_reserved) || properties.values().any(|json| has_items(json)) {
        return None;
    }
    files.notes.push(format!("{file}: each property of the object is stored as a key"));

    let item = |(name, json): (String, &RawValue)| {
        let value = match serde_json::from_str::<String>(json.get()) {
            Ok(text) => text,
            // A string that has the syntax of JSON can fail only because of its escapes.
            Err(_) if json.get().starts_with('"') => {
                let cause =
                    format!("the value of `{}` has half of a surrogate pair, such as \\ud83d", escape(name.as_bytes()));
                return Err(bad(file, cause)
                    .hint("the text was probably cut inside a character; complete or remove the escape"));
            }
            Err(_) => json.get().to_owned(),
        };
        let name = key(name.into_bytes()).map_err(|failure| failure.at(file))?;
        Ok(Item { set: Set::new(name, value.into_bytes()), location: Some(file.to_owned()) })
    };
    Some(properties.into_iter().map(item).collect())
}

/// Returns whether a value looks like the items of an mset body, whose property may be misspelled.
fn has_items(json: &RawValue) -> bool {
    let objects = serde_json::from_str::<Vec<BTreeMap<String, &RawValue>>>(json.get()).unwrap_or_default();
    objects.first().is_some_and(|object| object.contains_key("key") && object.contains_key("value"))
}
