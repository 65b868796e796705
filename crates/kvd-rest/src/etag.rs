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
    write_epoch(etag.epoch, to);
    to.extend_from_slice(itoa::Buffer::new().format(etag.revision.0).as_bytes());
}

/// Appends the epoch and the dash, which all entity tags of a store start with.
#[inline]
pub(super) fn write_epoch(epoch: Epoch, to: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = [b'-'; 9];
    for (index, digit) in text[..8].iter_mut().enumerate() {
        *digit = DIGITS[(epoch.0 >> (28 - 4 * index)) as usize & 0xf];
    }
    to.extend_from_slice(&text);
}
