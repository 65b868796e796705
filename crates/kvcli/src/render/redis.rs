//! Formats the reply to a Redis command.

use std::io::{self, Write};

use kvd_client::RedisReply;
use kvd_rest::redis::bytes_to_json;
use serde_json::{Value, json};

use super::{View, document, serialized};
use crate::escape::escape;

pub(crate) fn redis_reply(out: &mut impl Write, view: View, reply: &RedisReply) -> io::Result<()> {
    match (view, reply) {
        (View::Ndjson, RedisReply::Array(items)) => items.iter().try_for_each(|item| serialized(out, &to_json(item))),
        (View::Ndjson, _) => serialized(out, &to_json(reply)),
        (View::Json, _) => serialized(out, &json!({"result": to_json(reply)})),
        (View::Human | View::Table, _) => tree(out, reply, 0),
        (_, RedisReply::Null) => Ok(()),
        (_, RedisReply::Array(items)) => items.iter().try_for_each(|item| line(out, view, item)),
        (View::Raw, RedisReply::Bytes(bytes)) => out.write_all(bytes),
        (View::Piped, RedisReply::Bytes(bytes)) => document(out, bytes),
        _ => line(out, view, reply),
    }
}

fn to_json(reply: &RedisReply) -> Value {
    match reply {
        RedisReply::Integer(integer) => json!(integer),
        RedisReply::Bytes(bytes) => bytes_to_json(bytes),
        RedisReply::Array(items) => items.iter().map(to_json).collect(),
        RedisReply::Error(message) => json!({"error": message}),
        _ => Value::Null,
    }
}

/// Writes a reply with numbered elements, as redis-cli does. `indent` is the column at which the reply starts.
fn tree(out: &mut impl Write, reply: &RedisReply, indent: usize) -> io::Result<()> {
    let items = match reply {
        RedisReply::Array(items) if !items.is_empty() => items,
        RedisReply::Array(_) => return writeln!(out, "(empty array)"),
        RedisReply::Integer(integer) => return writeln!(out, "{integer}"),
        RedisReply::Bytes(bytes) => return writeln!(out, "\"{}\"", escape(bytes).replace('"', "\\\"")),
        RedisReply::Error(message) => return writeln!(out, "(error) {}", escape(message.as_bytes())),
        _ => return writeln!(out, "(nil)"),
    };

    let digits = items.len().to_string().len();
    for (index, item) in items.iter().enumerate() {
        // The first element continues its parent's line.
        let width = if index == 0 { digits } else { indent + digits };
        write!(out, "{:>width$}) ", index + 1)?;
        tree(out, item, indent + digits + 2)?;
    }
    Ok(())
}

/// Writes a reply on one line. The elements of nested arrays are separated by tabs, and null is an empty field.
fn line(out: &mut impl Write, view: View, reply: &RedisReply) -> io::Result<()> {
    let mut fields = Vec::new();
    push_fields(&mut fields, reply);

    if view != View::Raw {
        fields = fields.iter().map(|field| escape(field).into_bytes()).collect();
    }
    document(out, &fields.join(&b'\t'))
}

fn push_fields(fields: &mut Vec<Vec<u8>>, reply: &RedisReply) {
    match reply {
        RedisReply::Integer(integer) => fields.push(integer.to_string().into_bytes()),
        RedisReply::Bytes(bytes) => fields.push(bytes.to_vec()),
        RedisReply::Error(message) => fields.push(format!("(error) {message}").into_bytes()),
        RedisReply::Array(items) => {
            for item in items {
                push_fields(fields, item);
            }
        }
        _ => fields.push(Vec::new()),
    }
}
