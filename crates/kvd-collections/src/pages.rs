//! Paged strings. Pages are stored by number. A page can be short or missing, and the bytes that it lacks are zeros.

use std::iter;
use std::ops::Range;

use crate::version::Version;
use crate::{Contents, Damaged, Direction};

/// The size of a page. With its leaf's header, a page fills an allocation of 4 KiB.
pub(crate) const PAGE_BYTES: usize = 4_032;

const STRING_BYTES_MAX: u64 = 4 << 30;

static ZEROS: [u8; PAGE_BYTES] = [0; _];

/// Returns the key of the page that contains `offset`.
fn page_key(offset: usize) -> [u8; 4] {
    ((offset / PAGE_BYTES) as u32).to_be_bytes()
}

/// Paged strings.
impl Contents {
    /// Returns the bytes in `range`, as consecutive slices.
    pub fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let mut offset = range.start;
        let end = range.end.min(self.len());
        iter::from_fn(move || {
            let wanted = end.checked_sub(offset).filter(|wanted| *wanted > 0)?;
            let page = self.trees().sequence.get(&page_key(offset)).unwrap_or_default();
            let rest = if offset % PAGE_BYTES < page.len() { page } else { &ZEROS };
            let rest = &rest[offset % PAGE_BYTES..];
            let slice = &rest[..wanted.min(rest.len())];
            offset += slice.len();
            Some(slice)
        })
    }

    /// Returns the offsets and bytes of the stored pages, starting at a rank among them.
    pub(crate) fn pages(&self, first: usize) -> impl Iterator<Item = (usize, &[u8])> {
        let mut cursor = self.trees().sequence.range(first..usize::MAX, Direction::Forward);
        iter::from_fn(move || cursor.next_parts())
            .map(|pair| ((pair.key_start() >> 32) as usize * PAGE_BYTES, pair.value))
    }
}

impl Version<'_> {
    pub(crate) fn write(&mut self, mut offset: usize, mut bytes: &[u8]) -> Result<(), Damaged> {
        let end = offset.checked_add(bytes.len()).filter(|end| *end as u64 <= STRING_BYTES_MAX);
        let end = end.ok_or(Damaged("an edit makes a string longer than 4 GiB"))?;

        self.change_trees(|trees| {
            trees.len = trees.len.max(end);
            while !bytes.is_empty() {
                let start = offset % PAGE_BYTES;
                let chunk;
                (chunk, bytes) = bytes.split_at(bytes.len().min(PAGE_BYTES - start));
                trees.sequence.write(&page_key(offset), start, chunk);
                offset += chunk.len();
            }
        });
        Ok(())
    }
}
