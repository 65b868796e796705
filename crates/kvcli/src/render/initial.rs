//! Formats the current keys of `watch --initial` like the events that would create them. In JSON, these events have
//! `"initial":true`, and no ETag.

use std::io::{self, Write as _};

use kvd_client::{ContentType, InitialKey, InitialValue, Member, MemberEdit, Revision, ValueType};
use kvd_types::Database;
use serde_json::{Map, Value, json};

use super::changes::{Detail, Row};
use super::json::json_field;
use super::{Output, View, document, serialized};

pub(crate) fn initial_key(output: &mut Output, database: Database, initial: &InitialKey) -> io::Result<()> {
    let edits;
    let (op, detail) = match &initial.value {
        InitialValue::String { value, .. } => ("set", Detail::Value(value)),
        InitialValue::Collection { value_type, members } => {
            edits = edits_that_build(*value_type, members);
            ("patch", Detail::Edits(*value_type, &edits))
        }
    };
    let row = Row { revision: initial.revision, op, key: Some(&initial.key), detail };

    let out = &mut output.out;
    match output.view {
        View::Json => {
            let commit = json!({ "revision": row.revision.0, "events": [event(database, initial, &row)?] });
            document(out, &serde_json::to_vec(&commit)?)
        }
        View::Ndjson => {
            let mut fields = Map::from_iter([("revision".to_owned(), row.revision.0.into())]);
            fields.extend(event(database, initial, &row)?);
            document(out, &serde_json::to_vec(&fields)?)
        }
        View::Human | View::Table => row.write_columns(out, output.width),
        View::Piped | View::Tsv | View::Env => row.write_tsv(out),
        View::Raw => out.write_all(&[initial.key.as_bytes(), b"\n"].concat()),
    }
}

/// Prints the event that separates the current keys from the changes after `revision`, and flushes the output.
pub(crate) fn initial_end(output: &mut Output, revision: Revision) -> io::Result<()> {
    let row = Row { revision, op: "initial-end", key: None, detail: Detail::None };

    let out = &mut output.out;
    match output.view {
        View::Json => serialized(out, &json!({ "revision": revision.0, "events": [{ "op": row.op }] }))?,
        View::Ndjson => serialized(out, &json!({ "revision": revision.0, "op": row.op }))?,
        View::Human | View::Table => row.write_columns(out, output.width)?,
        View::Piped | View::Tsv | View::Env | View::Raw => row.write_tsv(out)?,
    }
    out.flush()
}

fn edits_that_build(value_type: ValueType, members: &[Member]) -> Vec<MemberEdit> {
    let mut edits = Vec::new();
    for (rank, member) in (0..).zip(members.iter().cloned()) {
        match member {
            Member::Value(value) if value_type == ValueType::List => edits.push(MemberEdit::Insert { rank, value }),
            Member::Field { field, value, expires_at_ms: expires_at_ms @ Some(_) } => {
                edits.push(MemberEdit::Put(Member::Field { field: field.clone(), value, expires_at_ms: None }));
                edits.push(MemberEdit::Expire { field, expires_at_ms });
            }
            member => edits.push(MemberEdit::Put(member)),
        }
    }
    edits
}

fn event(database: Database, initial: &InitialKey, row: &Row<'_>) -> serde_json::Result<Map<String, Value>> {
    let field = |name: &str, value: Value| (name.to_owned(), value);

    let mut fields = vec![field("op", row.op.into()), field("initial", true.into())];
    if database != Database::ZERO {
        fields.push(field("db", database.number().into()));
    }
    fields.push(json_field(("key", initial.key.as_bytes())));
    fields.extend(initial.expires_at_ms.map(|at_ms| field("expires_at_ms", at_ms.into())));

    if let InitialValue::String { value, content_type } = &initial.value {
        let content_type = content_type.as_ref().map_or(ContentType::DEFAULT, ContentType::as_str);
        fields.push(field("size", value.len().into()));
        fields.push(field("content_type", content_type.into()));
        fields.push(json_field(("value", &value[..])));
    }
    if let Detail::Edits(value_type, edits) = row.detail {
        let edits = edits.iter().map(|edit| serde_json::from_slice::<Value>(&edit.to_json(false)));
        fields.push(field("type", serde_json::to_value(value_type)?));
        fields.push(field("edits", edits.collect::<Result<_, _>>()?));
    }
    Ok(Map::from_iter(fields))
}
