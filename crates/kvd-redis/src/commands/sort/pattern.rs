//! Reads the values that the BY and GET patterns of SORT name.

use std::ops::Deref;

use bytes::Bytes;
use kvd_types::{Error, Kind, Operands};

use crate::commands::hashes::field;
use crate::members::charge_member;

pub(super) enum Value<'e> {
    Element(&'e [u8]),
    Stored(Bytes),
}

impl Deref for Value<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Value::Element(element) => element,
            Value::Stored(bytes) => bytes,
        }
    }
}

/// Returns the value that a pattern names for an element, or `None` if the key is missing or has another type.
///
/// The pattern `#` names the element itself. Otherwise the element replaces the first `*`, and the result is the key of a string,
/// or `key->field` for a field of a hash.
#[inline]
pub(super) fn resolve<'e>(
    operands: &mut Operands,
    pattern: &[u8],
    element: &'e [u8],
) -> Result<Option<Value<'e>>, Error> {
    if pattern == b"#" {
        return Ok(Some(Value::Element(element)));
    }

    charge_member(operands, pattern.len() + element.len())?;
    Ok(look_up(operands, pattern, element)?.map(Value::Stored))
}

fn look_up(operands: &mut Operands, pattern: &[u8], element: &[u8]) -> Result<Option<Bytes>, Error> {
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else { return Ok(None) };
    let prefix = &pattern[..star];
    let rest = &pattern[star + 1..];
    let arrow = rest.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < rest.len());
    let suffix = arrow.map_or(rest, |at| &rest[..at]);

    let Some(entry) = operands.look_up(&[prefix, element, suffix].concat())? else { return Ok(None) };
    Ok(match (entry.collection, arrow) {
        (None, None) => Some(entry.value),
        (Some(pages), None) if pages.kind() == Kind::PagedString => {
            Some(pages.slices(0..pages.len()).collect::<Vec<_>>().concat().into())
        }
        (Some(hash), Some(at)) if hash.kind() == Kind::Hash => {
            field(&hash, &rest[at + 2..], operands.now_ms()).map(Bytes::copy_from_slice)
        }
        _ => None,
    })
}
