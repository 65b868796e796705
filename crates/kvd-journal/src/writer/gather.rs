//! Merges small buffers before a vectored write.

use crate::batch::COPIED_BYTES_MIN;

/// Returns the same bytes in fewer slices, by copying adjacent short ones into `gathered`. Each slice adds to the cost
/// of the system call.
pub(super) fn gather<'a>(parts: impl Iterator<Item = &'a [u8]>, gathered: &'a mut Vec<u8>) -> Vec<&'a [u8]> {
    // Each long slice, with the offset in `gathered` at which it belongs.
    let mut long = Vec::new();
    // `for_each` is faster than a `for` loop on nested iterators.
    parts.for_each(|part| {
        if part.len() < COPIED_BYTES_MIN {
            gathered.extend_from_slice(part);
        } else {
            long.push((gathered.len(), part));
        }
    });

    let mut body = Vec::with_capacity(2 * long.len() + 1);
    let mut from = 0;
    for (at, part) in long {
        body.extend([&gathered[from..at], part]);
        from = at;
    }
    body.push(&gathered[from..]);
    body
}
