//! Formats entity tags: the store's epoch in hexadecimal, a dash, and the revision. `condition` parses them.

use bytes::Bytes;
use http::HeaderValue;
use kvd_types::{Epoch, Etag};

/// Formats an entity tag as a quoted header value.
pub(super) fn quoted(etag: Etag) -> HeaderValue {
    // Allocate the exact length, so that the conversion to a header value does not allocate again.
    let digits = etag.revision.0.checked_ilog10().map_or(1, |log| log as usize + 1);
    let mut text = Vec::with_capacity("\"e1b2c3d4-\"".len() + digits);

    text.push(b'"');
    write_etag(etag, &mut text);
    text.push(b'"');
    HeaderValue::from_maybe_shared(Bytes::from(text)).expect("an entity tag is a valid header value")
}

/// Appends an unquoted entity tag. This runs for every read, so it avoids `std::fmt`.
#[inline]
pub(super) fn write_etag(etag: Etag, to: &mut Vec<u8>) {
    to.extend_from_slice(&epoch_text(etag.epoch));
    to.extend_from_slice(itoa::Buffer::new().format(etag.revision.0).as_bytes());
}

/// Returns the epoch and the dash, which all entity tags of a store start with.
#[inline]
pub(super) fn epoch_text(epoch: Epoch) -> [u8; 9] {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);

    // Spread the eight digits over one byte each, and convert them all at once.
    let mut digits = u64::from(epoch.0);
    digits = (digits << 16 | digits) & 0x0000_ffff_0000_ffff;
    digits = (digits << 8 | digits) & 0x00ff_00ff_00ff_00ff;
    digits = (digits << 4 | digits) & (0x0f * ONES);
    let letters = ((digits + 6 * ONES) >> 4) & ONES;
    let characters = digits + u64::from(b'0') * ONES + u64::from(b'a' - b'0' - 10) * letters;

    let mut text = [b'-'; 9];
    text[..8].copy_from_slice(&characters.to_be_bytes());
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_has_eight_hexadecimal_digits() {
        for epoch in [0, 9, 10, 0x0123_4567, 0x89ab_cdef, u32::MAX] {
            assert_eq!(epoch_text(Epoch(epoch)), format!("{epoch:08x}-").as_bytes());
        }
    }
}
