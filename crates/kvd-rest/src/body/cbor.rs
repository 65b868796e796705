//! Validates untrusted CBOR before it is deserialized: exactly one item, definite lengths only, and at most
//! [`DEPTH_MAX`] levels of nesting.

use minicbor::data::Type;
use minicbor::decode::{Decoder, Error};

/// The maximum nesting depth of arrays and maps.
const DEPTH_MAX: usize = 8;

/// The self-described CBOR tag 55799, which has no effect on the data (RFC 8949, section 3.4.6).
const SELF_DESCRIBED: &[u8] = b"\xd9\xd9\xf7";

/// Strips a leading self-described CBOR tag.
pub(super) fn unmarked(item: &[u8]) -> &[u8] {
    item.strip_prefix(SELF_DESCRIBED).unwrap_or(item)
}

/// Returns the end offset of a small map of unsigned integers, byte strings and ASCII strings, or `None` for any other input.
/// Most items of an export are such maps, and the general decoder takes several times longer to skip one.
fn flat_map_end(input: &[u8]) -> Option<usize> {
    let (&head @ 0xa0..=0xb7, mut rest) = input.split_first()? else { return None };
    for _ in 0..2 * (head - 0xa0) {
        let (initial, after) = rest.split_first()?;
        let (argument, after) = match initial & 0x1f {
            small @ 0..24 => (u64::from(small), after),
            size @ 24..28 => {
                let (bytes, after) = after.split_at_checked(1 << (size - 24))?;
                (bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)), after)
            }
            _ => return None,
        };
        rest = match (initial >> 5, after.split_at_checked(argument.try_into().unwrap_or(usize::MAX))) {
            (0, _) => after,
            (2, Some((_, after))) => after,
            (3, Some((text, after))) if text.is_ascii() => after,
            _ => return None,
        };
    }
    Some(input.len() - rest.len())
}

/// Returns the end offset of the first item in a CBOR sequence, or `None` if the item is incomplete.
pub(crate) fn item_end(sequence: &[u8]) -> Result<Option<usize>, Error> {
    if let Some(end) = flat_map_end(sequence) {
        return Ok(Some(end));
    }

    let mut decoder = Decoder::new(sequence);
    match decoder.skip() {
        Ok(()) => Ok(Some(decoder.position())),
        Err(why) if why.is_end_of_input() => Ok(None),
        Err(why) => Err(why),
    }
}

/// Checks that `body` is exactly one item with definite lengths and limited nesting.
pub(super) fn check_shape(body: &[u8]) -> Result<(), Error> {
    if flat_map_end(body) == Some(body.len()) {
        return Ok(());
    }

    let mut decoder = Decoder::new(body);
    // A stack of the remaining item counts of the open arrays and maps. The bottom entry is the body itself.
    let mut open: Vec<u64> = vec![1];
    while let Some(remaining) = open.last_mut() {
        if *remaining == 0 {
            open.pop();
            continue;
        }

        let position = decoder.position();
        let child_count = match decoder.datatype()? {
            Type::Array => decoder.array()?,
            Type::Map => decoder.map()?.map(|pairs| pairs.saturating_mul(2)),
            Type::ArrayIndef | Type::MapIndef | Type::BytesIndef | Type::StringIndef | Type::Break => {
                return Err(Error::message("indefinite lengths are not supported").at(position));
            }
            Type::Tag => {
                decoder.tag()?;
                continue;
            }
            _ => {
                decoder.skip()?;
                None
            }
        };

        *remaining -= 1;
        let Some(child_count) = child_count else { continue };
        if open.len() > DEPTH_MAX {
            return Err(Error::message(format!("nested more than {DEPTH_MAX} levels deep")).at(position));
        }
        open.push(child_count);
    }

    if decoder.position() != body.len() {
        return Err(Error::message("unexpected data after the top-level item").at(decoder.position()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flat_maps_end_where_the_general_decoder_says() {
        let map = *b"\xa3\x63key\x78\x01k\x61v\x59\x00\x02\xff\x00\x61t\x1b\x00\x00\x01\x00\x00\x00\x00\x00";
        assert_eq!(flat_map_end(&map), Some(map.len()));

        for (index, byte) in (0..map.len()).flat_map(|index| (0..=u8::MAX).map(move |byte| (index, byte))) {
            let mut changed = map;
            changed[index] = byte;
            for input in [&changed[..], &changed[..=index]] {
                let Some(end) = flat_map_end(input) else { continue };
                let mut decoder = Decoder::new(input);
                assert!(decoder.skip().is_ok() && decoder.position() == end, "{input:x?}");
            }
        }
    }
}
