//! The keys that separate the children of a branch, in one allocation that the copies of the branch share.

use std::any::Any;

use crate::block::{append, head_of};
use crate::buffer::Buffer;
use crate::meter::Meter;

pub(crate) const SEPARATORS_MAX: usize = 15;

const WORD: usize = size_of::<u64>();

/// The heads of all separators, then the offsets at which they end, and then the separators.
#[derive(Clone)]
pub(crate) struct Separators(Buffer<Meter>);

impl Separators {
    /// Returns `None` if all bounds are empty.
    pub(crate) fn new<'b>(bounds: impl Iterator<Item = &'b [u8]>) -> Option<Separators> {
        let mut collected = [&[][..]; SEPARATORS_MAX];
        let mut count = 0;
        for bound in bounds {
            collected[count] = bound;
            count += 1;
        }
        let len = collected[..count].iter().map(|bound| bound.len()).sum::<usize>();
        if len == 0 {
            return None;
        }

        let size = 2 * WORD * count + len;
        Some(Separators(Buffer::filled(Meter::new(Buffer::<Meter>::allocated_for(size)), size, |to| {
            let (words, mut to) = to.split_at_mut(2 * WORD * count);
            let words = words.as_chunks_mut().0;
            for (at, bound) in collected[..count].iter().enumerate() {
                append(&mut to, bound);
                words[at] = head_of(bound).to_ne_bytes();
                words[count + at] = ((len - to.len()) as u64).to_ne_bytes();
            }
        })))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.header().bytes()
    }

    /// See [`Buffer::relocated`].
    pub(crate) fn relocated(&self, should_move: &mut dyn FnMut(&dyn Any) -> bool) -> Option<Separators> {
        self.0.relocated(should_move).map(Separators)
    }

    #[inline]
    pub(crate) fn address(&self) -> *const u8 {
        self.0.address()
    }

    /// Returns how many of `count` separators have a head that is not greater than `head`.
    #[inline]
    pub(crate) fn search_heads(&self, count: usize, head: u64) -> usize {
        self.0.bytes().as_chunks::<WORD>().0[..count].partition_point(|stored| u64::from_ne_bytes(*stored) <= head)
    }

    /// Returns how many of `count` separators are not greater than `key`. `head` is the result of [`head_of`] for the key.
    #[inline]
    pub(crate) fn search(&self, count: usize, key: &[u8], head: u64) -> usize {
        let heads = &self.0.bytes().as_chunks::<WORD>().0[..count];
        let at = self.search_heads(count, head);
        if heads.get(at.wrapping_sub(1)) == Some(&head.to_ne_bytes()) {
            self.count_up_to(count, at, key, head)
        } else {
            at
        }
    }

    /// Returns how many of `count` separators are not greater than `key`, given that those from `high` on are greater.
    #[inline(never)]
    fn count_up_to(&self, count: usize, mut high: usize, key: &[u8], head: u64) -> usize {
        let mut low = head.checked_sub(1).map_or(0, |lower| self.search_heads(high, lower));
        while low < high {
            let middle = low.midpoint(high);
            if self.get(count, middle) <= key { low = middle + 1 } else { high = middle }
        }
        low
    }

    /// Returns one of `count` separators.
    #[inline(always)]
    pub(crate) fn get(&self, count: usize, index: usize) -> &[u8] {
        let (ends, bytes) = self.0.bytes()[WORD * count..].split_at(WORD * count);
        let end = |index: usize| u64::from_ne_bytes(ends.as_chunks().0[index]) as usize;
        &bytes[index.checked_sub(1).map_or(0, end)..end(index)]
    }
}
