//! A specialized JSON encoder for responses with items. serde_json writes each name, quote and comma separately and
//! checks for escapes byte by byte, which would dominate the cost of a multi-get.

use super::AnswerWire;
use super::item_ref::{Details, ItemRef};
use crate::body::field::Base64;
use crate::body::json_text::{escaped_len, find_special, is_plain_ascii, write_decimal};
use crate::etag::epoch_text;

/// Appends a response with `items` to `to`. With `base64`, all values are encoded as base64.
#[inline]
pub(super) fn encode<'a>(
    frame: &AnswerWire<'_>,
    items: impl Iterator<Item = ItemRef<'a>>,
    base64: bool,
    to: &mut Vec<u8>,
) {
    let frame = serde_json::to_vec(frame).expect("all map keys are strings");
    // Only numeric fields precede `items`, so the first `[` opens that array.
    let items_start = frame.iter().position(|byte| *byte == b'[').expect("`items` is always serialized") + 1;

    to.extend_from_slice(&frame[..items_start]);
    for item in items {
        write_item(&item, base64, to);
    }
    to.pop_if(|last| *last == b',');
    to.extend_from_slice(&frame[items_start..]);
}

/// Returns the length of a field that holds these bytes, without its name and quotes.
pub(super) fn encoded_len(bytes: &[u8], base64: bool) -> usize {
    if !base64 && is_plain_ascii(bytes) {
        bytes.len()
    } else if !base64 && str::from_utf8(bytes).is_ok() {
        escaped_len(bytes)
    } else {
        bytes.len().div_ceil(3) * 4
    }
}

/// Appends an item and a comma.
#[inline(always)]
fn write_item(item: &ItemRef<'_>, base64: bool, to: &mut Vec<u8>) {
    let ItemRef { key, found, value, etag, details, value_type } = *item;

    write_bytes(b"{\"key\":\"", key, false, to);
    match found {
        Some(true) => to.extend_from_slice(b",\"found\":true"),
        Some(false) => to.extend_from_slice(b",\"found\":false"),
        None => {}
    }
    if let Some(value) = value {
        write_bytes(b",\"value\":\"", value, base64, to);
    }

    if let Some(etag) = etag {
        write_number(b",\"revision\":", etag.revision.0, to);
        let mut opening = *b",\"etag\":\"00000000-";
        opening[9..].copy_from_slice(&epoch_text(etag.epoch));
        write_number(&opening, etag.revision.0, to);
        to.push(b'"');
    }

    if let Some(Details { size, ttl_ms, content_type }) = details {
        write_number(b",\"size\":", size, to);
        if let Some(ttl_ms) = ttl_ms {
            write_number(b",\"ttl_ms\":", ttl_ms, to);
        }
        match content_type {
            Some(content_type) => write_bytes(b",\"content_type\":\"", content_type.as_bytes(), false, to),
            None => to.extend_from_slice(b",\"content_type\":\"application/octet-stream\""),
        }
    }

    if let Some(value_type) = value_type {
        to.extend_from_slice(b",\"type\":");
        write_other(&value_type, to);
    }
    to.extend_from_slice(b"},");
}

#[inline(always)]
fn write_number(prefix: &[u8], number: u64, to: &mut Vec<u8>) {
    to.extend_from_slice(prefix);
    write_decimal(number, to);
}

/// Appends a field that holds bytes. `opening` ends with the field's name and the quote that starts its value.
#[inline(always)]
fn write_bytes(opening: &[u8], bytes: &[u8], base64: bool, to: &mut Vec<u8>) {
    to.extend_from_slice(opening);
    if !base64 && is_plain_ascii(bytes) { write_verbatim(bytes, to) } else { write_encoded(bytes, base64, to) }
}

#[inline(always)]
fn write_verbatim(bytes: &[u8], to: &mut Vec<u8>) {
    to.extend_from_slice(bytes);
    to.push(b'"');
}

/// Completes an opened field whose bytes may need escapes or base64. The name of a field in base64 ends with `_b64`.
#[inline(never)]
fn write_encoded(bytes: &[u8], base64: bool, to: &mut Vec<u8>) {
    let text = if base64 { None } else { str::from_utf8(bytes).ok() };
    match text {
        Some(_) if find_special(bytes).is_none() => write_verbatim(bytes, to),
        Some(text) => {
            to.pop();
            write_other(text, to);
        }
        None => {
            to.truncate(to.len() - "\":\"".len());
            to.extend_from_slice(b"_b64\":");
            write_other(&Base64::new(bytes), to);
        }
    }
}

fn write_other(value: &(impl serde::Serialize + ?Sized), to: &mut Vec<u8>) {
    serde_json::to_writer(to, value).expect("writing to a Vec cannot fail");
}
