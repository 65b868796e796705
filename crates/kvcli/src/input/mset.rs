//! Reads the items of a `/v1/mset` body, and those that `kvcli get` prints as JSON, with the same code as the server.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kvd_client::Set;
use kvd_rest::body::{Format, decode_mset};
use kvd_rest::problem::Problem;
use serde_json::value::RawValue;

use super::detect::{data_lines, json_fields};
use super::item::{Item, Items, is_comment};
use super::json::one_value;
use super::reader::Input;
use super::tally::Tally;
use crate::exit::{Exit, Failure};

/// Returns whether JSON text has one item per line, rather than being one document.
pub(super) fn is_ndjson(head: &[u8]) -> bool {
    let mut lines = data_lines(head);
    let Some(first) = lines.next() else { return true };
    json_fields(first).is_some_and(|fields| is_item(&fields) || lines.next().is_some())
}

/// Returns whether an object with these fields has the shape of an item.
pub(super) fn is_item(fields: &[impl AsRef<str>]) -> bool {
    let has = |names: &[&str]| fields.iter().any(|field| names.contains(&field.as_ref()));
    has(&["key", "key_b64"]) && has(&["value", "value_b64", "found"])
}

pub(super) fn of_lines(input: Input, tally: Tally) -> Items {
    let of_line = move |(location, line): (String, String)| {
        if line.trim().is_empty() || is_comment(line.as_bytes()) {
            return Ok(None);
        }
        one_value(line.as_bytes())
            .map_err(|error| Failure::new(Exit::BadFile, anyhow::anyhow!("{location}:{error}")))?;
        item(location, &line, &tally)
    };
    Box::new(input.into_lines().filter_map(move |line| line.and_then(&of_line).transpose()))
}

pub(super) fn of_cbor(file: String, body: &[u8]) -> Result<Items, Failure> {
    let sets = decode_mset(Format::Cbor, body).map_err(|problem| {
        let failure = Failure::from_problem(&problem, problem.detail());
        failure.at(&file)
    })?;
    let sets: Vec<Set<'static>> = sets.into_iter().map(Set::into_owned).collect();
    Ok(Box::new(sets.into_iter().map(move |set| Ok(Item { set, location: Some(file.clone()) }))))
}

/// Parses one JSON value as an item. Returns `None` if `get` has reported its key as missing.
pub(super) fn item(location: String, json: &str, tally: &Tally) -> Result<Option<Item>, Failure> {
    let Some(json) = without_metadata(json) else {
        tally.add_missing();
        return Ok(None);
    };

    let body = format!("{{\"items\":[{json}]}}");
    let sets = decode_mset(Format::Json, body.as_bytes()).map_err(|problem| refused(&location, &problem))?;
    Ok(sets.into_iter().next().map(|set| Item { set: set.into_owned(), location: Some(location) }))
}

/// Converts an item that `get` has printed to one of an mset body, with the remaining TTL as the new TTL, and removes the line
/// breaks from base64. Returns `None` for a missing key.
fn without_metadata(json: &str) -> Option<Cow<'_, str>> {
    // Leave anything that is not a JSON object for the mset parser to reject.
    let Ok(fields) = serde_json::from_str::<BTreeMap<Cow<'_, str>, &RawValue>>(json) else { return Some(json.into()) };
    let is_wrapped = |name: &str, value: &RawValue| name.ends_with("_b64") && value.get().contains('\\');
    let found = fields.get("found").map(|found| found.get());
    if found.is_none() && !fields.iter().any(|(name, value)| is_wrapped(name, value)) {
        return Some(json.into());
    }
    if found == Some("false") {
        return None;
    }

    let convert = |(name, value): (&Cow<'_, str>, &&RawValue)| match &**name {
        "found" | "revision" | "etag" | "size" if found.is_some() => None,
        "ttl_ms" if found.is_some() => Some(format!("\"ttl\":{}", serde_json::json!(format!("{value}ms")))),
        _ => {
            let joined = serde_json::from_str::<String>(value.get()).ok().filter(|_| is_wrapped(name, value));
            let joined = joined.map(|text| serde_json::json!(text.replace(['\r', '\n'], "")).to_string());
            Some(format!("{}:{}", serde_json::json!(name), joined.as_deref().unwrap_or(value.get())))
        }
    };
    Some(format!("{{{}}}", fields.iter().filter_map(convert).collect::<Vec<_>>().join(",")).into())
}

fn refused(location: &str, problem: &Problem) -> Failure {
    // The positions in the problem refer to the body that was built for the item, and not to the file.
    let detail = problem.detail().rsplit_once(" at line ").map_or(problem.detail(), |(detail, _)| detail);
    let is_limit = Failure::from_problem(problem, detail).exit == Exit::Limit;
    Failure::new(if is_limit { Exit::Limit } else { Exit::BadFile }, anyhow::anyhow!("{location}: {detail}"))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use kvd_client::{Condition, ContentType, Key};

    use super::*;

    fn read(text: &str) -> Result<Vec<Item>, Failure> {
        of_lines(Input::new("f", Cursor::new(text.to_owned()))?, Tally::default()).collect()
    }

    #[test]
    fn items_and_the_output_of_get_are_read() {
        let lines = [
            r#"{"key":"a","found":true,"value":"1","revision":57,"etag":"e-57","size":1,"ttl_ms":29000,"content_type":"a/b"}"#,
            r#"{"key":"b","found":false}"#,
            r#"{"key_b64":"AAE=","value_b64":"//8=","if":{"absent":true}}"#,
        ];
        let items = read(&lines.join("\n")).unwrap();

        let content_type = Some(ContentType::new(b"a/b").unwrap());
        let key = |bytes: &'static [u8]| Key::new(bytes).unwrap();
        let first = Set { content_type, ttl: kvd_types::Ttl::Ms(29_000), ..Set::new(key(b"a"), "1") };
        let second = Set { condition: Condition::Absent, ..Set::new(key(&[0, 1]), vec![0xff, 0xff]) };
        let read: Vec<_> = items.into_iter().map(|item| (item.set, item.location.unwrap())).collect();
        assert_eq!(read, [(first, "f:1".to_owned()), (second, "f:3".to_owned())]);
    }

    #[test]
    fn errors_name_the_line() {
        for (line, part) in [
            ("{", ":1: invalid JSON: EOF while parsing an object"),
            (r#"{"key":"b","value":"1"},{"key":"c","value":"1"}"#, ":24: invalid JSON: trailing characters"),
            (r#"{"key":"b","value":"1"}],"items":["#, ":24: invalid JSON: trailing characters"),
            ("3", "`3`"),
            (r#"{"key":"b"}"#, "`value`"),
            (r#"{"key":"b","found":true,"value":"1","colour":"red"}"#, "`colour`"),
        ] {
            let failure = read(&format!("{{\"key\":\"a\",\"value\":\"1\"}}\n\n{line}\n")).unwrap_err();
            assert_eq!(failure.exit, Exit::BadFile);
            let message = failure.error.unwrap().to_string();
            assert!(message.starts_with("f:3:") && message.contains(part), "{line}: {message}");
        }
    }
}
