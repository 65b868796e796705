//! A specialized CBOR encoder for responses with items. It produces the same bytes as serde, but avoids re-encoding
//! field names and allocating a string per entity tag.

use kvd_types::{ContentType, Etag};

use super::AnswerWire;
use super::item_ref::{Details, ItemRef};
use crate::body::field::Base64;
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

/// Appends a response with `items` to `to`. With `base64`, all values are encoded as base64.
#[inline]
pub(super) fn encode<'a>(
    frame: &AnswerWire<'_>,
    items: impl ExactSizeIterator<Item = ItemRef<'a>>,
    base64: bool,
    to: &mut Vec<u8>,
) {
    let mut bytes = Vec::new();
    write_other(frame, &mut bytes);
    let items_end = memchr::memmem::find(&bytes, NO_ITEMS).expect("`items` is always serialized") + NO_ITEMS.len();

    to.extend_from_slice(&bytes[..items_end - 1]);
    write_head(ARRAY, items.len() as u64, to);
    for item in items {
        write_item(&item, base64, to);
    }
    to.extend_from_slice(&bytes[items_end..]);
}

#[inline(always)]
fn write_item(item: &ItemRef<'_>, base64: bool, to: &mut Vec<u8>) {
    let ItemRef { key, found, value, etag, details, value_type } = *item;

    // A map length of up to 23 fits in the initial byte, so each field increments that byte.
    let start = to.len();
    to.push(MAP);
    let name = |name: &[u8], to: &mut Vec<u8>| {
        to[start] += 1;
        to.extend_from_slice(name);
    };

    name(b"\x63key", to);
    write_string(BYTES, key, to);
    if let Some(found) = found {
        name(if found { b"\x65found\xf5" } else { b"\x65found\xf4" }, to);
    }
    match value {
        Some(value) if base64 => {
            name(b"\x69value_b64", to);
            write_other(&Base64::new(value), to);
        }
        Some(value) => {
            name(b"\x65value", to);
            write_string(BYTES, value, to);
        }
        None => {}
    }

    if let Some(etag) = etag {
        name(b"\x68revision", to);
        write_head(NUMBER, etag.revision.0, to);
        name(b"\x64etag", to);
        write_tag(etag, to);
    }

    if let Some(Details { size, ttl_ms, content_type }) = details {
        name(b"\x64size", to);
        write_head(NUMBER, size, to);
        if let Some(ttl_ms) = ttl_ms {
            name(b"\x66ttl_ms", to);
            write_head(NUMBER, ttl_ms, to);
        }
        name(b"\x6ccontent_type", to);
        let content_type = content_type.as_ref().map_or(ContentType::DEFAULT.as_bytes(), |stored| stored.as_bytes());
        write_string(TEXT, content_type, to);
    }

    if let Some(value_type) = value_type {
        name(b"\x64type", to);
        write_other(&value_type, to);
    }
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

fn write_tag(etag: Etag, to: &mut Vec<u8>) {
    let digits = etag.revision.0.checked_ilog10().map_or(1, |log| u64::from(log) + 1);
    write_head(TEXT, "e1b2c3d4-".len() as u64 + digits, to);
    write_etag(etag, to);
}

fn write_other(value: &impl serde::Serialize, to: &mut Vec<u8>) {
    value.serialize(&mut minicbor_serde::Serializer::new(to)).expect("writing to a Vec cannot fail");
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvd_types::{Entry, Epoch, Expiry, Key, Now, Revision};

    use super::*;
    use crate::body::answer_wire::ItemWire;
    use crate::body::{self, Format, Found, GetItem, ItemMeta, Message, MultiGetAnswer};
    use crate::store::StoreContext;

    const ENCODINGS: [(Format, bool); 4] =
        [(Format::Cbor, false), (Format::Cbor, true), (Format::Json, false), (Format::Json, true)];

    #[test]
    fn entries_are_encoded_as_serde_encodes_their_items() {
        let store = StoreContext { epoch: Epoch(0x9a0f_0001), now: Now::at(1_000) };
        let texts: [&[u8]; 7] =
            [b"", b"a,", b"plain, and longer than a block", "é𝄞".as_bytes(), "é\n".as_bytes(), b"\\", b"\xc3"];
        let keys = Vec::from_iter(texts.iter().map(|text| Key::new(*text).unwrap()));
        let entry = |index: usize| Entry {
            value: Bytes::from(texts[(index + 1) % texts.len()]),
            collection: None,
            content_type: index.is_multiple_of(3).then(|| ContentType::new(b"text/plain").unwrap()),
            expiry: index.is_multiple_of(2).then_some(Expiry::Wall(31_000)),
            revision: Revision(index as u64),
        };

        for missing in 0..keys.len() {
            let entries = Vec::from_iter((0..keys.len()).map(|index| (index != missing).then(|| entry(index))));
            let items =
                Vec::from_iter(keys.iter().zip(&entries).map(|(key, entry)| GetItem::new(store, key, entry.clone())));
            for (format, base64) in ENCODINGS {
                let items = items.iter().map(|item| ItemWire::of(ItemRef::of_get(item), format, base64)).collect();
                let by_serde = body::encode(format, &AnswerWire { revision: 7, items, ..AnswerWire::default() });
                assert_eq!(body::encode_entries(store, Revision(7), &keys, &entries, format, base64), by_serde);
            }
        }
    }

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
            for (format, base64) in ENCODINGS {
                let items =
                    answer.items.iter().map(|item| ItemWire::of(ItemRef::of_get(item), format, base64)).collect();
                let by_serde = body::encode(format, &AnswerWire { revision, items, ..AnswerWire::default() });
                assert!(answer.encode(format, base64) == by_serde, "{count} items as {format:?}");
            }
        }
    }
}
