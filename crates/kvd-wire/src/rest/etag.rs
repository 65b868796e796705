//! Entity tags as answers write them: the store's epoch in hexadecimal, a dash, and the revision. `condition` reads them.

use bytes::Bytes;
use http::HeaderValue;
use kvd_types::{Epoch, Etag};

/// An entity tag as a header writes it.
pub(super) fn quoted(etag: Etag) -> HeaderValue {
    // Exact, so that it becomes the header's value as it is.
    let digits = etag.revision.0.checked_ilog10().map_or(1, |log| log as usize + 1);
    let mut text = Vec::with_capacity("\"e1b2c3d4-\"".len() + digits);
    text.push(b'"');
    write_etag(etag, &mut text);
    text.push(b'"');
    HeaderValue::from_maybe_shared(Bytes::from(text)).expect("digits, a dash and quotes")
}

/// Every get writes one, so it is put together without the formatting machinery.
#[inline]
pub(super) fn write_etag(etag: Etag, to: &mut Vec<u8>) {
    write_epoch(etag.epoch, to);
    to.extend_from_slice(itoa::Buffer::new().format(etag.revision.0).as_bytes());
}

/// What all entity tags of a store begin with.
#[inline]
pub(super) fn write_epoch(epoch: Epoch, to: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = [b'-'; 9];
    for (at, digit) in text[..8].iter_mut().enumerate() {
        *digit = DIGITS[(epoch.0 >> (28 - 4 * at)) as usize & 0xf];
    }
    to.extend_from_slice(&text);
}
