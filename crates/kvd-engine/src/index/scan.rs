//! Operations on many keys: prefetching, scanning in hash order and finding expired keys.

use std::sync::PoisonError;

use kvd_types::Now;

use super::earliest::Earliest;
use super::record::Record;
use super::rehash::ALL_MOVED;
use super::root::{self, Root};
use super::segment::SegmentWord;
use super::version::{self, Horizon, Version};
use super::word::Word;
use super::{Hashed, Index};
use crate::memory::reclaim::Guard;
use crate::sync::Ordering;

/// The error returned when a rehash has changed the order of a scan.
#[derive(Debug)]
pub(crate) struct Reordered;

/// The keys that an expiry sweep has found in one segment.
#[derive(Default)]
pub(crate) struct Expired {
    pub(crate) keys: Vec<Vec<u8>>,
    /// The keys of hashes that have expired fields.
    pub(crate) hashes: Vec<Vec<u8>>,
}

/// A segment that a scan need not visit.
pub(crate) struct Skipped {
    /// The hash at which the scan continues, or `None` at the end.
    pub(crate) next: Option<u64>,
}

impl Index {
    /// Prefetches the buckets of `keys`, and then their records.
    #[inline]
    pub(crate) fn prefetch(&self, keys: &[Hashed<'_>], guard: &Guard<'_>) {
        self.prefetch_buckets(keys, guard);
        let root = self.newest(guard);
        for key in keys {
            let location = root.locate(*key, &self.hashing, guard);
            location.bucket.prefetch(Word::tag_of(location.hash));
        }
    }

    /// Prefetches only the buckets of these keys. Unlike `prefetch`, this does not wait for any of them.
    #[inline]
    pub(crate) fn prefetch_buckets(&self, keys: &[Hashed<'_>], guard: &Guard<'_>) {
        let root = self.newest(guard);
        for key in keys {
            root.table.prefetch(self.hashing.hash_for(*key, root.is_keyed), guard);
        }
    }

    /// Returns the root that a scan at `horizon` uses.
    pub(super) fn root_to_scan<'g>(&self, horizon: impl Horizon, guard: &'g Guard<'_>) -> &'g Root {
        let root = root::resolve(&self.root, horizon, guard);
        let is_moved = root.moved_below.load(Ordering::Acquire) == ALL_MOVED; // Acquire: pairs with the exchange in `move_some`
        match root.next(guard) {
            Some(next) if is_moved => next,
            _ => root,
        }
    }

    /// Returns whether a scan at `horizon` is ordered by the keyed hash.
    pub(crate) fn is_keyed(&self, horizon: impl Horizon, guard: &Guard<'_>) -> bool {
        self.root_to_scan(horizon, guard).is_keyed
    }

    /// Returns the hash by which a scan orders `key`.
    pub(crate) fn scan_hash(&self, key: &[u8], is_keyed: bool) -> u64 {
        self.hashing.hash_for(self.hash(key), is_keyed)
    }

    /// Returns the right shift that turns a hash into a directory index. Used only by an injected bug.
    pub(crate) fn directory_shift(&self, guard: &Guard<'_>) -> u32 {
        u64::BITS - self.newest(guard).table.entries(guard).1.max(1)
    }

    /// Appends the versions visible at `horizon` in the bucket of `from`, in hash order and starting at `from`. Returns
    /// the hash at which to continue, or `None` at the end.
    ///
    /// A key that exists throughout a scan is returned exactly once, because resizing preserves the hash order. Fails
    /// if a rehash has moved keys out of the order given by `is_keyed`.
    pub(crate) fn scan<'g>(
        &self,
        from: u64,
        is_keyed: bool,
        horizon: impl Horizon,
        found: &mut Vec<(u64, Version<'g>)>,
        guard: &'g Guard<'_>,
    ) -> Result<Option<u64>, Reordered> {
        let root = self.root_to_scan(horizon, guard);
        if root.is_keyed != is_keyed {
            return Err(Reordered);
        }

        let (segment, bucket) = root.table.locate(from, guard).ok_or(Reordered)?;
        let start = found.len();
        if !cfg!(any(kvd_loom, kvd_shuttle)) {
            // Prefetch all records first, so that their cache misses overlap.
            bucket.for_each_word(guard, Word::prefetch);
        }

        bucket.for_each_word(guard, |word| {
            if let Some(version) = version::resolve(word, horizon, guard) {
                let hash = self.hashing.hash_for(self.hash(version.record.key()), is_keyed);
                if hash >= from {
                    found.push((hash, version));
                }
            }
        });

        found[start..].sort_unstable_by_key(|(hash, version)| (*hash, version.record.key()));
        Ok(segment.next_hash(segment.index_of(from), guard))
    }

    /// Appends the expired keys in the segment of `from`. Returns the first hash of the next segment and the longest
    /// time since an expiry, in milliseconds.
    ///
    /// A segment is skipped if its expiry bound is in the future. During a rehash, some keys may only be found by a
    /// later sweep.
    pub(crate) fn expired(&self, from: u64, now: Now, expired: &mut Expired, guard: &Guard<'_>) -> (Option<u64>, u64) {
        let segment = self.root_to_scan(version::Newest, guard).table.segment(from, guard);
        if !segment.header(guard).earliest.is_past(now) {
            return (hash_after(segment, guard), 0);
        }

        let mut lag_ms = 0;
        let segment = self.recompute_expiry_bound(from, guard, |record| {
            if record.first_field_expiry().is_some_and(|expiry| now.is_past(expiry)) {
                expired.hashes.push(record.key().to_vec());
            }
            if let Some(expiry) = record.expiry().filter(|expiry| now.is_past(*expiry)) {
                lag_ms = lag_ms.max(now.wall_ms().saturating_sub(now.wall_ms_at(expiry)));
                expired.keys.push(record.key().to_vec());
            }
        });
        (hash_after(segment, guard), lag_ms)
    }

    /// Lowers `earliest` to the expiry bound of every segment. Returns `None` if the bounds may omit a key, because of a
    /// rehash or because a bound is being recomputed.
    pub(crate) fn add_expiry_bounds(&self, earliest: &Earliest, guard: &Guard<'_>) -> Option<()> {
        let _exclusive = self.recomputing.try_write().ok()?;
        let root = self.newest(guard);

        let mut next = Some(0);
        while let Some(from) = next {
            let segment = root.table.segment(from, guard);
            earliest.lower_by(&segment.header(guard).earliest);
            next = hash_after(segment, guard);
        }
        root.next(guard).is_none().then_some(())
    }

    /// Skips the segment of `from`, unless it may have a key with an expiry.
    pub(crate) fn skip_segment_without_expiries(&self, from: u64, guard: &Guard<'_>) -> Option<Skipped> {
        let mut segment = self.root_to_scan(version::Newest, guard).table.segment(from, guard);
        // The bound still includes deleted keys, so recompute it when a scan enters the segment.
        if !segment.header(guard).earliest.is_never() && segment.index_of(from) == 0 {
            segment = self.recompute_expiry_bound(from, guard, |_| {});
        }
        segment.header(guard).earliest.is_never().then(|| Skipped { next: hash_after(segment, guard) })
    }

    /// Recomputes the expiry bound of the segment of `from`, and calls `visit` with each of its records. Returns the segment.
    fn recompute_expiry_bound(&self, from: u64, guard: &Guard<'_>, mut visit: impl FnMut(Record<'_>)) -> SegmentWord {
        let _shared = self.recomputing.read().unwrap_or_else(PoisonError::into_inner);
        let table = &self.root_to_scan(version::Newest, guard).table;
        // Holding one bucket lock prevents a resize, which would copy the expiry bound while it is being recomputed.
        let Some((segment, _locked)) = table.lock(from, guard) else { return table.locate_newest(from, guard).0 };
        let earliest = &segment.header(guard).earliest;
        earliest.reset();

        for index in 0..segment.buckets() {
            let bucket = segment.bucket_at(index, guard);
            if bucket.is_moved() {
                continue; // the slots of a moved bucket are stale and may point to freed memory
            }
            bucket.for_each_word(guard, |word| {
                let Some(version) = version::resolve(word, version::Newest, guard) else { return };
                // Include expired keys in the bound, so that the next sweep finds them if their removal fails.
                earliest.include(version.record);
                visit(version.record);
            });
        }
        segment
    }
}

/// Returns the first hash of the segment after `segment`, or `None` if it is the last one.
fn hash_after(segment: SegmentWord, guard: &Guard<'_>) -> Option<u64> {
    segment.next_hash(segment.buckets() - 1, guard)
}
