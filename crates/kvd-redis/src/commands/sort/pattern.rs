//! Reads the values that the BY and GET patterns of SORT name.

use bytes::Bytes;
use kvd_types::{Error, Kind, Operands};

use crate::commands::hashes::field;
use crate::members::charge_member;

/// Returns the value that a pattern names for an element, or `None` if the key is missing or has another type.
///
/// The pattern `#` names the element itself. Otherwise the element replaces the first `*`, and the result is the key of a string,
/// or `key->field` for a field of a hash.
pub(super) fn resolve(operands: &mut Operands, pattern: &[u8], element: &Bytes) -> Result<Option<Bytes>, Error> {
    charge_member(operands, pattern.len() + element.len())?;
    if pattern == b"#" {
        return Ok(Some(element.clone()));
    }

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
