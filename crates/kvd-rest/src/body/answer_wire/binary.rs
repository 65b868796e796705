//! A specialized CBOR encoder for responses with items. It produces the same bytes as serde, but avoids re-encoding
//! field names and allocating a string per entity tag.

use super::{AnswerWire, ItemWire};
use crate::body::field::{EtagText, Plain, PlainOrNumber};
use crate::etag::write_etag;

/// The CBOR encoding of an empty `items` field. Searching a response for it is unambiguous: only numeric fields precede
/// `items`, and no number below 2^53 encodes to these bytes.
const NO_ITEMS: &[u8] = b"\x65items\x80";

/// The initial bytes of the CBOR major types, with the length bits set to 0 (RFC 8949, section 3.1).
const NUMBER: u8 = 0x00;
const BYTES: u8 = 0x40;
const TEXT: u8 = 0x60;
const ARRAY: u8 = 0x80;
const MAP: u8 = 0xa0;

/// Appends a response with `items` to `to`.
#[inline]
pub(super) fn encode<'a>(frame: &AnswerWire<'_>, items: impl ExactSizeIterator<Item = ItemWire<'a>>, to: &mut Vec<u8>) {
    let mut bytes = Vec::new();
    write_other(frame, &mut bytes);
    let items_end = memchr::memmem::find(&bytes, NO_ITEMS).expect("`items` is always serialized") + NO_ITEMS.len();

    to.extend_from_slice(&bytes[..items_end - 1]);
    write_head(ARRAY, items.len() as u64, to);
    for item in items {
        write_item(&item, to);
    }
    to.extend_from_slice(&bytes[items_end..]);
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
    to.push(MAP);
    let fields = field(to, b"\x63key", key, write_plain)
        + field(to, b"\x67key_b64", key_b64, write_other)
        + field(to, b"\x65found", found, |found, to| to.push(if *found { 0xf5 } else { 0xf4 }))
        + field(to, b"\x67deleted", deleted, write_other)
        + field(to, b"\x65value", value, |value, to| match value {
            PlainOrNumber::Plain(plain) => write_plain(plain, to),
            PlainOrNumber::Number(_) => write_other(value, to),
        })
        + field(to, b"\x6avalue_text", value_text, write_other)
        + field(to, b"\x69value_b64", value_b64, write_other)
        + field(to, b"\x68revision", revision, |revision, to| write_head(NUMBER, *revision, to))
        + field(to, b"\x64etag", etag, write_tag)
        + field(to, b"\x64size", size, |size, to| write_head(NUMBER, *size, to))
        + field(to, b"\x66ttl_ms", ttl_ms, write_other)
        + field(to, b"\x6ccontent_type", content_type, |media_type, to| {
            write_string(TEXT, media_type.as_str().as_bytes(), to)
        })
        + field(to, b"\x64type", value_type, write_other);

    // A map length of up to 23 fits in the initial byte.
    to[start] = MAP | fields;
}

/// Writes the field if it is present, and returns the number of fields written (0 or 1).
#[inline(always)]
fn field<T>(to: &mut Vec<u8>, name: &[u8], value: &Option<T>, write: impl FnOnce(&T, &mut Vec<u8>)) -> u8 {
    let Some(value) = value else { return 0 };
    to.extend_from_slice(name);
    write(value, to);
    1
}

/// Writes a CBOR major type and its argument in the shortest form.
#[inline(always)]
fn write_head(major: u8, number: u64, to: &mut Vec<u8>) {
    let [.., a, b, c, d] = number.to_be_bytes();
    match number {
        0..24 => to.push(major | d),
        24..0x100 => to.extend_from_slice(&[major | 24, d]),
        0x100..0x1_0000 => to.extend_from_slice(&[major | 25, c, d]),
        0x1_0000..0x1_0000_0000 => to.extend_from_slice(&[major | 26, a, b, c, d]),
        _ => {
            to.push(major | 27);
            to.extend_from_slice(&number.to_be_bytes());
        }
    }
}

#[inline(always)]
fn write_string(major: u8, bytes: &[u8], to: &mut Vec<u8>) {
    write_head(major, bytes.len() as u64, to);
    to.extend_from_slice(bytes);
}

#[inline(always)]
fn write_plain(plain: &Plain<'_>, to: &mut Vec<u8>) {
    match plain {
        Plain::Text(text) => write_string(TEXT, text.as_bytes(), to),
        Plain::Bytes(bytes) => write_string(BYTES, bytes, to),
    }
}

fn write_tag(EtagText(etag): &EtagText, to: &mut Vec<u8>) {
    let digits = etag.revision.0.checked_ilog10().map_or(1, |log| u64::from(log) + 1);
    write_head(TEXT, "e1b2c3d4-".len() as u64 + digits, to);
    write_etag(*etag, to);
}

fn write_other(value: &impl serde::Serialize, to: &mut Vec<u8>) {
    value.serialize(&mut minicbor_serde::Serializer::new(to)).expect("writing to a Vec cannot fail");
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvd_types::{ContentType, Epoch, Etag, Key, Revision};

    use super::*;
    use crate::body::{self, Format, Found, GetItem, ItemMeta, Message, MultiGetAnswer};

    #[test]
    fn specialized_encoder_matches_serde() {
        // Values on both sides of each boundary between CBOR integer widths.
        let numbers = [0, 1, 23, 24, 255, 256, 65_535, 65_536, (1 << 32) - 1, 1 << 32, (1 << 53) - 1_u64];
        let item = |index: usize| {
            let number = numbers[index % numbers.len()];
            let meta = ItemMeta {
                etag: (number > 0).then_some(Etag { epoch: Epoch(0x0123_abcd), revision: Revision(number) }),
                size: number,
                ttl_ms: index.is_multiple_of(2).then_some(number),
                content_type: index.is_multiple_of(3).then(|| ContentType::new(b"text/plain; a=\"b\"").unwrap()),
            };
            let value = Bytes::from(vec![[b'v', b'"', 0xff][index % 3]; number.min(70_000) as usize]);
            GetItem {
                key: Key::new(vec![index as u8; index]).unwrap(),
                found: (index % 7 != 6).then_some(Found { meta, value }),
            }
        };

        for (count, revision) in [0, 1, 23, 24, 260].into_iter().zip(numbers.into_iter().rev()) {
            let answer = MultiGetAnswer { revision: Revision(revision), items: (0..count).map(item).collect() };
            for (format, base64) in [(Format::Cbor, false), (Format::Cbor, true), (Format::Json, false)] {
                let items = answer.items.iter().map(|item| ItemWire::of_get(item, format, base64)).collect();
                let by_serde = body::encode(format, &AnswerWire { revision, items, ..AnswerWire::default() });
                assert!(answer.encode(format, base64) == by_serde, "{count} items as {format:?}");
            }
        }
    }
}
