//! Reads a JSON object such as `{"greeting":"Hello"}` as one key for each property.

use std::collections::BTreeMap;
use std::fmt::{self, Formatter};

use kvd_client::Set;
use kvd_types::text::lines;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::item::{Item, bad, is_comment};
use super::json::check_syntax;
use super::{Files, key};
use crate::escape::escape;
use crate::exit::Failure;

/// The properties that identify an item, an mset body or an export instead.
const RESERVED: [&str; 6] = ["items", "key", "key_b64", "value", "value_b64", "kvd_export"];

/// The properties of a JSON object, with their values as written.
#[derive(Default)]
pub(super) struct Properties<'a> {
    values: BTreeMap<String, &'a RawValue>,
    /// The number of properties that a later property with the same name has replaced.
    replaced: usize,
}

impl<'a> Deserialize<'a> for Properties<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Properties::default())
    }
}

impl<'a> Visitor<'a> for Properties<'a> {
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

impl<'a> Properties<'a> {
    /// Parses an object, or returns `None` if the text is anything else.
    pub(super) fn parse(file: &str, text: &'a [u8]) -> Result<Option<Self>, Failure> {
        if let Ok(properties) = serde_json::from_slice(text) {
            return Ok(Some(properties));
        }

        // An object on one line among comments looks like NDJSON, whose reader would blame the properties instead.
        let mut data = lines(text).filter(|line| !line.trim_ascii().is_empty() && !is_comment(line));
        if let Some(line) = data.next()
            && data.next().is_none()
            && serde_json::from_slice(line).is_ok_and(|properties: Properties<'_>| properties.are_pairs())
        {
            check_syntax(file, text)?;
        }
        Ok(None)
    }

    /// Returns whether each property stands for a key.
    pub(super) fn are_pairs(&self) -> bool {
        !self.values.is_empty() && self.reserved_name().is_none() && !self.values.values().any(|json| has_items(json))
    }

    /// Returns the reserved name in an object that has the shape of neither an item nor an mset body.
    pub(super) fn misused_name(&self) -> Option<&str> {
        let has = |name: &str| self.values.contains_key(name) || self.values.contains_key(&format!("{name}_b64"));
        let is_item = has("key") && has("value");
        let is_body = self.values.values().any(|json| has_items(json));
        self.reserved_name().filter(|_| !is_item && !is_body)
    }

    fn reserved_name(&self) -> Option<&str> {
        self.values
            .keys()
            .map(String::as_str)
            .find(|name| RESERVED.iter().any(|reserved| name.eq_ignore_ascii_case(reserved)))
    }

    /// Returns one pair for each property. A value other than a string is stored as JSON.
    pub(super) fn into_items(self, file: &str, files: &mut Files) -> Result<Vec<Item>, Failure> {
        files.notes.push(format!("{file}: each property of the object is stored as a key"));
        files.tally.add_merged(self.replaced);

        let item = |(name, json): (String, &RawValue)| {
            let value = match serde_json::from_str::<String>(json.get()) {
                Ok(text) => text,
                // A string that has the syntax of JSON can fail only because of its escapes.
                Err(_) if json.get().starts_with('"') => {
                    let cause = format!(
                        "the value of `{}` has half of a surrogate pair, such as \\ud83d",
                        escape(name.as_bytes())
                    );
                    return Err(bad(file, cause)
                        .hint("the text was probably cut inside a character; complete or remove the escape"));
                }
                Err(_) => json.get().to_owned(),
            };
            let name = key(name.into_bytes()).map_err(|failure| failure.at(file))?;
            Ok(Item { set: Set::new(name, value.into_bytes()), location: Some(file.to_owned()) })
        };
        self.values.into_iter().map(item).collect()
    }
}

/// Returns whether a value looks like the items of an mset body, whose property may be misspelled.
fn has_items(json: &RawValue) -> bool {
    let objects = serde_json::from_str::<Vec<BTreeMap<String, &RawValue>>>(json.get()).unwrap_or_default();
    objects.first().is_some_and(|object| object.contains_key("key") && object.contains_key("value"))
}
