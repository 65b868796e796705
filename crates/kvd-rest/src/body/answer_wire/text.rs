//! A specialized JSON encoder for responses with items. serde_json writes each name, quote and comma separately and
//! checks for escapes byte by byte, which would dominate the cost of a multi-get.

use super::{AnswerWire, ItemWire};
use crate::body::field::{EtagText, Plain, PlainOrNumber};
use crate::etag::write_etag;

/// Appends a response with `items` to `to`.
#[inline]
pub(super) fn encode<'a>(frame: &AnswerWire<'_>, items: impl Iterator<Item = ItemWire<'a>>, to: &mut Vec<u8>) {
    let frame = serde_json::to_vec(frame).expect("all map keys are strings");
    // Only numeric fields precede `items`, so the first `[` opens that array.
    let items_start = frame.iter().position(|byte| *byte == b'[').expect("`items` is always serialized") + 1;

    to.extend_from_slice(&frame[..items_start]);
    for (index, item) in items.enumerate() {
        if index > 0 {
            to.push(b',');
        }
        write_item(&item, to);
    }
    to.extend_from_slice(&frame[items_start..]);
}

#[inline(always)]
fn write_item(item: &ItemWire<'_>, to: &mut Vec<u8>) {
    let ItemWire {
        key,
        key_b64,
        found,
        deleted,
        value,
        value_text,
        value_b64,
        revision,
        etag,
        size,
        ttl_ms,
        content_type,
        value_type,
    } = item;

    let start = to.len();
    field(to, b",\"key\":", key, write_plain);
    field(to, b",\"key_b64\":", key_b64, write_other);
    field(to, b",\"found\":", found, |found, to| to.extend_from_slice(if *found { b"true" } else { b"false" }));
    field(to, b",\"deleted\":", deleted, write_other);
    field(to, b",\"value\":", value, |value, to| match value {
        PlainOrNumber::Plain(plain) => write_plain(plain, to),
        PlainOrNumber::Number(_) => write_other(value, to),
    });
    field(to, b",\"value_text\":", value_text, |digits, to| write_text(&digits.0, to));
    field(to, b",\"value_b64\":", value_b64, write_other);
    field(to, b",\"revision\":", revision, write_number);
    field(to, b",\"etag\":", etag, |EtagText(etag), to| {
        to.push(b'"');
        write_etag(*etag, to);
        to.push(b'"');
    });
    field(to, b",\"size\":", size, write_number);
    field(to, b",\"ttl_ms\":", ttl_ms, write_other);
    field(to, b",\"content_type\":", content_type, |media_type, to| {
        if media_type.is_default() {
            to.extend_from_slice(b"\"application/octet-stream\"");
        } else {
            write_text(media_type.as_str(), to);
        }
    });
    field(to, b",\"type\":", value_type, write_other);

    // Replace the comma before the key, which is always present, with the opening brace.
    to[start] = b'{';
    to.push(b'}');
}

#[inline(always)]
fn field<T>(to: &mut Vec<u8>, name: &[u8], value: &Option<T>, write: impl FnOnce(&T, &mut Vec<u8>)) {
    if let Some(value) = value {
        to.extend_from_slice(name);
        write(value, to);
    }
}

fn write_number(number: &u64, to: &mut Vec<u8>) {
    to.extend_from_slice(itoa::Buffer::new().format(*number).as_bytes());
}

fn write_plain(plain: &Plain<'_>, to: &mut Vec<u8>) {
    match plain {
        Plain::Text(text) => write_text(text, to),
        Plain::Bytes(_) => write_other(plain, to),
    }
}

fn write_text(text: &str, to: &mut Vec<u8>) {
    // The loop has no early exit so that the compiler can vectorize it.
    let has_escapes = text.bytes().fold(false, |has, byte| has | (byte < b' ') | (byte == b'"') | (byte == b'\\'));
    if has_escapes {
        return write_other(text, to);
    }

    to.push(b'"');
    to.extend_from_slice(text.as_bytes());
    to.push(b'"');
}

fn write_other(value: &(impl serde::Serialize + ?Sized), to: &mut Vec<u8>) {
    serde_json::to_writer(to, value).expect("writing to a Vec cannot fail");
}
