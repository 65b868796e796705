//! What goes into one write: few long parts instead of many short ones. Knows nothing of records.

use crate::batch::COPIED_BYTES_MIN;

/// The same bytes in fewer parts: the system takes its time for each, so short ones that follow each other are copied into one.
pub(super) fn gather<'a>(parts: impl Iterator<Item = &'a [u8]>, gathered: &'a mut Vec<u8>) -> Vec<&'a [u8]> {
    // Each long part, and where in `gathered` it comes.
    let mut long = Vec::new();
    // A `for` loop would step through the nested iterators for each part.
    parts.for_each(|part| {
        if part.len() < COPIED_BYTES_MIN {
            gathered.extend_from_slice(part);
        } else {
            long.push((gathered.len(), part));
        }
    });
    let (mut body, mut from) = (Vec::with_capacity(2 * long.len() + 1), 0);
    for (at, part) in long {
        body.extend([&gathered[from..at], part]);
        from = at;
    }
    body.push(&gathered[from..]);
    body
}
