//! Prepares the index for a commit of very many keys.
//!
//! Segments cannot be resized while a commit has locked their buckets. A million new keys in a small table would form a few long
//! chains and take quadratic time, so the table grows before the commit. The commit also needs a period without resizes to lock
//! all its buckets, because it starts again whenever one of them has moved.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::Index;
use super::record::Record;
use super::resize::sized_for;
use crate::memory::reclaim::{Guard, Trash};

/// The smallest number of keys for which a commit presizes the index.
const KEYS_MIN: usize = 2_048;

/// The number of threads that have paused index resizing. Meanwhile new keys go into overflow chains, and the next
/// insert after the pause resizes the segment.
///
/// It is a standard atomic even in model checker builds, because it synchronizes no other data.
#[derive(Default)]
pub(super) struct ResizeSwitch(AtomicUsize);

/// A guard that resumes resizing when dropped.
pub(super) struct ResizePause<'i>(&'i ResizeSwitch);

impl ResizeSwitch {
    /// Pauses resizing if a commit of `keys` keys is large enough to need it.
    pub(super) fn pause_for(&self, keys: usize) -> Option<ResizePause<'_>> {
        (keys >= KEYS_MIN).then(|| {
            self.0.fetch_add(1, Ordering::Relaxed); // Relaxed: a stale value is harmless
            ResizePause(self)
        })
    }

    pub(super) fn is_paused(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0 // Relaxed: a stale value is harmless
    }
}

impl Drop for ResizePause<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed); // Relaxed: a stale value is harmless
    }
}

/// Returns the lowest hash of each segment in a table of uniform `depth`.
fn prefixes(depth: u32) -> impl Iterator<Item = u64> {
    // Two shifts, because a shift by 64 overflows.
    (0..1_u64 << depth).map(move |index| index << (63 - depth) << 1)
}

impl Index {
    /// Splits index segments in advance so that they can hold `keys` new keys. If this returns true, the caller must
    /// call [`end_presize`](Index::end_presize) after its commit, successful or not. No lock may be held.
    pub(crate) fn presize(&self, keys: usize, guard: &Guard<'_>, trash: &mut Trash) -> bool {
        if keys < KEYS_MIN {
            return false;
        }

        let (target, _) = sized_for(keys as u64, self.limits);
        let newest = self.newest(guard);
        let mut has_split = false;
        for root in [Some(newest), newest.next(guard)].into_iter().flatten() {
            let hash_of = |record: Record<'_>| self.hashing.hash_for(self.hash(record.key()), root.is_keyed);
            // Split all segments one level at a time, because the directory does not double in size for only a few deep
            // segments.
            for depth in 0..target {
                let spare = if depth + 1 == target { keys as u64 >> target } else { 0 };
                for hash in prefixes(depth) {
                    has_split |= root.table.split_ahead((hash, depth), spare, &hash_of, guard, trash);
                }
            }
        }
        has_split
    }

    /// Shrinks the presized segments again if the commit did not fill them. No lock may be held.
    pub(crate) fn end_presize(&self, keys: usize, guard: &Guard<'_>, trash: &mut Trash) {
        let (depth, _) = sized_for(keys as u64, self.limits);
        let newest = self.newest(guard);
        for root in [Some(newest), newest.next(guard)].into_iter().flatten() {
            for hash in prefixes(depth) {
                root.table.allow_shrinking(hash, guard);
            }
            for hash in prefixes(depth) {
                self.resize(root, hash, guard, trash);
            }
        }
    }
}
