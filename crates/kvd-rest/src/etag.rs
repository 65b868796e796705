//! Formats entity tags: the store's epoch in hexadecimal, a dash, and the revision. `condition` parses them.

use kvd_types::{Epoch, Etag};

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
