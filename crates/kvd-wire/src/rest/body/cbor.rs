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

/// Returns the end offset of the first item in a CBOR sequence, or `None` if the item is incomplete.
pub(in crate::rest) fn item_end(sequence: &[u8]) -> Result<Option<usize>, Error> {
    let mut decoder = Decoder::new(sequence);
    match decoder.skip() {
        Ok(()) => Ok(Some(decoder.position())),
        Err(why) if why.is_end_of_input() => Ok(None),
        Err(why) => Err(why),
    }
}

/// Checks that `body` is exactly one item with definite lengths and limited nesting.
pub(super) fn check_shape(body: &[u8]) -> Result<(), Error> {
    let mut decoder = Decoder::new(body);
    // A stack of the remaining item counts of the open arrays and maps. The bottom entry is the body itself.
    let mut open: Vec<u64> = vec![1];
    while let Some(left) = open.last_mut() {
        if *left == 0 {
            open.pop();
            continue;
        }
        let position = decoder.position();
        let inside = match decoder.datatype()? {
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
        *left -= 1;
        let Some(inside) = inside else { continue };
        if open.len() > DEPTH_MAX {
            return Err(Error::message(format!("nested more than {DEPTH_MAX} levels deep")).at(position));
        }
        open.push(inside);
    }
    if decoder.position() != body.len() {
        return Err(Error::message("unexpected data after the top-level item").at(decoder.position()));
    }
    Ok(())
}
