//! Resizes the index one segment at a time. A segment is copied into a larger or smaller one, split in two, or merged
//! with its sibling:
//!
//! 1. Lock all buckets of the old segments, in address order. This excludes commits but not readers.
//! 2. Copy every word, including version nodes, into the new segments.
//! 3. Lock the directory, so that only one resize changes it at a time.
//! 4. Set the forwarding pointers, then mark every old bucket as moved. A reader that sees the mark follows the
//!    pointer.
//! 5. Update the directory, so that later readers reach the new segments directly.
//! 6. Unlock and retire the old segments. Readers still in them see the state from when they arrived.
//!
//! Segments grow by at most a quarter instead of doubling. This keeps the index 58% to 71% full, and each step copies
//! at most 63 buckets.

use std::ops::Range;

use super::bucket::{self, Locked};
use super::record::Record;
use super::segment::SegmentWord;
use super::table::{Growth, SegmentLimits, Table};
use super::version;
use super::word::Word;
use crate::memory::reclaim::{Guard, Trash};
use crate::sync::{AtomicU64, MutexGuard, Ordering, injectable, lock};

/// The average number of keys per bucket above which a segment grows. At this load, about one bucket in eight
/// overflows.
const KEYS_PER_BUCKET_MAX: u64 = if cfg!(kvd_loom) { 1 } else { 5 };

/// The maximum average number of keys per bucket just after a resize, in hundredths.
const KEYS_PER_BUCKET_GROWN_CENTI: u64 = if cfg!(kvd_loom) { 70 } else { 440 };

/// The target number of keys per bucket during recovery, in hundredths. The lower load trades index memory for fewer
/// copies.
const KEYS_PER_BUCKET_LOADING_CENTI: u64 = if cfg!(kvd_loom) { 70 } else { 330 };

/// The approximate index size per key in normal operation, in bytes.
pub(crate) const KEY_BYTES: u64 = 64 * 100 / KEYS_PER_BUCKET_GROWN_CENTI;

/// The average number of keys per bucket below which a segment shrinks.
const KEYS_PER_BUCKET_MIN: u64 = 2;

/// The maximum ratio of directory entries to segments. Only crafted keys or mass deletions produce such an unbalanced
/// table.
const ENTRIES_PER_SEGMENT_MAX: u64 = 64;

/// The lowest bucket count above which a segment splits, unless `SegmentLimits::buckets_max` is lower.
const BUCKETS_OF_SMALLEST_SPLIT: usize = 39;

/// The number of keys in one bucket above which hash flooding is assumed.
const FLOODED_KEYS: usize = 48;

/// The most keys that shrinking may put in one bucket. Deleting in hash order leaves the remaining keys clustered.
const CROWDED_KEYS: usize = 21;

/// Returns the range of key counts in which a segment needs no resizing.
pub(super) fn bounds(buckets: usize, depth: u32, limits: SegmentLimits) -> Range<u64> {
    if limits.spreads_few_keys && depth == 0 {
        return 0..if buckets < limits.buckets_max { 1 } else { buckets as u64 * KEYS_PER_BUCKET_MAX };
    }
    let is_smallest = buckets == 1 && depth == 0;
    let keys_min = if is_smallest { 0 } else { buckets as u64 * KEYS_PER_BUCKET_MIN };
    keys_min..buckets as u64 * KEYS_PER_BUCKET_MAX
}

fn has_too_few(segment: SegmentWord, keys: u64, guard: &Guard<'_>) -> bool {
    keys < segment.header(guard).shrink_below.load(Ordering::Relaxed) // Relaxed: a stale value is harmless
}

/// Returns the bucket count for `keys` keys. With its header, a segment has 4 to 7 times a power of two cache lines.
/// These sizes match allocator size classes, so freed segments can be reused.
fn buckets_for(keys: u64, keys_per_bucket_centi: u64) -> usize {
    let lines = (keys * 100).div_ceil(keys_per_bucket_centi).max(1) as usize + 1;
    lines.next_multiple_of((lines.next_power_of_two() / 8).max(1)) - 1
}

/// Returns the directory depth and the buckets per segment for `keys` keys, chosen so that even the fullest segments do
/// not split soon.
pub(super) fn sized_for(keys: u64, limits: SegmentLimits) -> (u32, usize) {
    let buckets_max = limits.buckets_max.min(BUCKETS_OF_SMALLEST_SPLIT);
    let keys_max = (buckets_max as u64 * KEYS_PER_BUCKET_GROWN_CENTI / 100).max(1);
    let mut bits = 0;
    while keys >> bits > keys_max {
        bits += 1;
    }

    // Aim for the average load, not the load just after growth, so that presizing does not enlarge the index.
    let segment_keys = (keys >> bits) * (KEYS_PER_BUCKET_GROWN_CENTI + KEYS_PER_BUCKET_MAX * 100) / 2;
    let segment_keys = segment_keys.div_ceil(KEYS_PER_BUCKET_MAX * 100);
    (bits, buckets_for(segment_keys, KEYS_PER_BUCKET_GROWN_CENTI).min(limits.buckets_max))
}

/// The result of one resize step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Another step may be needed.
    Again,
    Done,
    /// A bucket holds too many keys to be explained by chance.
    Flooded,
}

/// Returns whether a segment that is within its capacity has an overfull bucket. About five keys are expected, and the
/// probability of more than 48 is below 10^-30.
fn is_flooded(segment: SegmentWord, guard: &Guard<'_>) -> bool {
    let header = segment.header(guard);
    // Relaxed: the bucket locks need not be held, because an approximate count is enough.
    let has_capacity = header.keys.load(Ordering::Relaxed) <= header.grow_above.load(Ordering::Relaxed);
    has_capacity && most_keys(segment, guard) > FLOODED_KEYS
}

/// Returns the number of keys in the fullest bucket.
fn most_keys(segment: SegmentWord, guard: &Guard<'_>) -> usize {
    let keys = |index: usize| {
        let mut keys = 0;
        segment.bucket_at(index, guard).for_each_word(guard, |_| keys += 1);
        keys
    };
    (0..segment.buckets()).map(keys).max().unwrap_or(0)
}

/// A key's hash and its slot word.
type HashedRecord = (u64, Word);

impl Table {
    /// Returns whether the segment's key count is outside its bounds.
    #[inline]
    pub(super) fn is_resize_due(&self, segment: SegmentWord, guard: &Guard<'_>) -> bool {
        let header = segment.header(guard);
        // Relaxed: stale values are harmless, because a resize counts the keys again under the bucket locks.
        let keys = header.keys.load(Ordering::Relaxed);
        keys > header.grow_above.load(Ordering::Relaxed) || has_too_few(segment, keys, guard)
    }

    /// Performs one resize step on the segment of `hash`, if its key count is outside its bounds.
    pub(super) fn resize(
        &self,
        hash: u64,
        hash_of: &impl Fn(Record<'_>) -> u64,
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) -> Step {
        let Some((segment, _)) = self.locate(hash, guard) else { return Step::Done };
        if !self.is_resize_due(segment, guard) {
            return Step::Done;
        }

        let keys = segment.header(guard).keys.load(Ordering::Relaxed); // Relaxed: a stale value is harmless
        let is_growing = !has_too_few(segment, keys, guard);
        let sibling = self.sibling_to_merge(segment, guard);
        if sibling.is_none() && !is_growing && self.buckets_for(keys) >= segment.buckets() {
            return Step::Done;
        }

        let mut old = vec![segment];
        old.extend(sibling);
        let Some(locks) = lock_segments(&old, guard) else { return Step::Done };
        let new = self.copy(&old, hash_of, guard);
        let header = segment.header(guard);
        let keys = header.keys.load(Ordering::Relaxed); // Relaxed: all buckets of the segment are locked
        if !is_growing && new.iter().any(|segment| most_keys(*segment, guard) > CROWDED_KEYS) {
            for segment in new {
                self.discard(segment, guard, trash);
            }
            header.shrink_below.store(keys / 2, Ordering::Relaxed); // Relaxed: a stale value is harmless
            return Step::Done;
        }

        let mut growth = lock(&self.growth);
        if new.iter().any(|segment| !self.ensure_depth(segment.depth(), &mut growth, guard, trash)) {
            // The directory would grow for only a few segments. Let the keys overflow, and retry after 25% more keys.
            drop(growth);
            for segment in new {
                self.discard(segment, guard, trash);
            }
            header.grow_above.store(keys + keys / 4 + 1, Ordering::Relaxed); // Relaxed: a stale value is harmless
            return if most_keys(segment, guard) > FLOODED_KEYS { Step::Flooded } else { Step::Done };
        }

        self.publish(&old, &new, &mut growth, &locks, guard, trash);
        self.maybe_halve(&mut growth, guard, trash);
        if is_growing && new.iter().any(|segment| is_flooded(*segment, guard)) { Step::Flooded } else { Step::Again }
    }

    fn buckets_for(&self, keys: u64) -> usize {
        let is_loading = self.is_loading.load(Ordering::Relaxed); // Relaxed: the flag only affects spare capacity
        buckets_for(keys, if is_loading { KEYS_PER_BUCKET_LOADING_CENTI } else { KEYS_PER_BUCKET_GROWN_CENTI })
    }

    /// Ends bulk loading, which allows presized segments to shrink.
    pub(super) fn end_loading(&self, guard: &Guard<'_>) {
        self.is_loading.store(false, Ordering::Relaxed); // Relaxed: the flag only affects spare capacity
        let (entries, bits) = self.entries(guard);
        let mut at = 0;
        while at < entries.len() {
            let segment = SegmentWord(entries[at].load(Ordering::Acquire)); // Acquire: pairs with the atomic store in `publish`
            let keys_min = bounds(segment.buckets(), segment.depth(), self.limits).start;
            segment.header(guard).shrink_below.store(keys_min, Ordering::Relaxed); // Relaxed: a stale value is harmless
            at += 1 << (bits - segment.depth());
        }
    }

    /// Returns the segment's sibling if the segment is underfull and both fit comfortably into one.
    fn sibling_to_merge(&self, segment: SegmentWord, guard: &Guard<'_>) -> Option<SegmentWord> {
        // Relaxed: a stale value is harmless
        let keys = |segment: SegmentWord| segment.header(guard).keys.load(Ordering::Relaxed);
        let depth = segment.depth();
        if depth == 0 || !has_too_few(segment, keys(segment), guard) {
            return None;
        }

        let sibling = self.segment(segment.header(guard).prefix ^ bit(depth - 1), guard);
        let fits = self.buckets_for(keys(segment) + keys(sibling)) <= self.limits.buckets_max.div_ceil(2);
        (sibling.depth() == depth && fits).then_some(sibling)
    }

    /// Returns the bucket count above which a segment splits. It varies pseudorandomly, because segments that grew in
    /// lockstep would all free blocks of one size and allocate another.
    fn buckets_max(&self, prefix: u64, depth: u32) -> usize {
        const SIZES: [usize; 4] = [BUCKETS_OF_SMALLEST_SPLIT, 47, 55, 63];
        let choice = (prefix | u64::from(depth)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 62;
        SIZES[choice as usize].min(self.limits.buckets_max)
    }

    /// Splits the segment of `hash` if its depth is `depth`. Each half gets capacity for `spare` more keys, and does not shrink
    /// until [`allow_shrinking`](Table::allow_shrinking) is called. Returns whether the segment was split.
    pub(super) fn split_ahead(
        &self,
        (hash, depth): (u64, u32),
        spare: u64,
        hash_of: &impl Fn(Record<'_>) -> u64,
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) -> bool {
        let (old, locks) = loop {
            let Some((old, _)) = self.locate(hash, guard).filter(|(old, _)| old.depth() == depth) else { return false };
            match lock_segments(&[old], guard) {
                Some(locks) => break (old, locks),
                // Another thread has resized the segment.
                None if old.forward(hash, guard).is_some() => {}
                None => return false,
            }
        };

        let records = records_in(&[old], hash_of, guard);
        let mut growth = lock(&self.growth);
        if !self.ensure_depth(depth + 1, &mut growth, guard, trash) {
            return false;
        }

        let new = self.halves(old, &records, spare, guard);
        for segment in &new {
            // Relaxed: the threshold is published together with the new segment.
            segment.header(guard).shrink_below.store(0, Ordering::Relaxed);
        }
        self.publish(&[old], &new, &mut growth, &locks, guard, trash);
        true
    }

    /// Restores the normal shrink threshold of the segment that contains `hash`.
    pub(super) fn allow_shrinking(&self, hash: u64, guard: &Guard<'_>) {
        let (segment, _) = self.locate_newest(hash, guard);
        let keys_min = bounds(segment.buckets(), segment.depth(), self.limits).start;
        segment.header(guard).shrink_below.store(keys_min, Ordering::Relaxed); // Relaxed: a stale value is harmless
    }

    /// Builds the two segments that replace `old`, each with capacity for `spare` more keys.
    fn halves(&self, old: SegmentWord, records: &[HashedRecord], spare: u64, guard: &Guard<'_>) -> [SegmentWord; 2] {
        let depth = old.depth();
        let prefix = old.header(guard).prefix;
        let (upper, lower): (Vec<HashedRecord>, Vec<HashedRecord>) =
            records.iter().partition(|(hash, _)| hash & bit(depth) != 0);
        [(prefix, lower), (prefix | bit(depth), upper)]
            .map(|(prefix, records)| self.fill(prefix, depth + 1, &records, spare, guard))
    }

    /// Builds a segment that holds `records`, with capacity for `spare` more keys.
    fn fill(&self, prefix: u64, depth: u32, records: &[HashedRecord], spare: u64, guard: &Guard<'_>) -> SegmentWord {
        let buckets = if self.limits.spreads_few_keys && depth == 0 {
            self.limits.buckets_max
        } else {
            self.buckets_for(records.len() as u64 + spare).min(self.limits.buckets_max)
        };
        let segment = SegmentWord::new(prefix, depth, buckets, bounds(buckets, depth, self.limits));

        let mut bytes = segment.bytes();
        for (hash, word) in records {
            bytes += segment.bucket_at(segment.index_of(*hash), guard).fill(*word, guard);
        }

        // Relaxed: `keys` is published with the segment, and `bytes` is only a statistic.
        segment.header(guard).keys.store(records.len() as u64, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        segment
    }

    /// Copies the contents of `old` into one or two new segments. All buckets of `old` must be locked.
    fn copy(&self, old: &[SegmentWord], hash_of: &impl Fn(Record<'_>) -> u64, guard: &Guard<'_>) -> Vec<SegmentWord> {
        let records = records_in(old, hash_of, guard);
        let depth = old[0].depth();
        let prefix = old[0].header(guard).prefix;

        if old.len() == 2 {
            vec![self.fill(prefix & !bit(depth - 1), depth - 1, &records, 0, guard)]
        } else if self.buckets_for(records.len() as u64) <= self.buckets_max(prefix, depth) {
            vec![self.fill(prefix, depth, &records, 0, guard)]
        } else {
            self.halves(old[0], &records, 0, guard).into()
        }
    }

    /// Ensures that the directory can address segments of `depth`, doubling it if needed. Returns false if it is
    /// already too large for its number of segments.
    fn ensure_depth(
        &self,
        depth: u32,
        growth: &mut MutexGuard<'_, Growth>,
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) -> bool {
        let (entries, bits) = self.entries(guard);
        if depth <= bits {
            return true;
        }
        if entries.len() as u64 * 2 > growth.segments * ENTRIES_PER_SEGMENT_MAX {
            return false;
        }

        // Allocate once, because the directory can be megabytes and other threads may be waiting.
        let mut doubled = Vec::with_capacity(2 * entries.len());
        for entry in entries {
            let segment = entry.load(Ordering::Relaxed); // the directory only changes under `growth`, which is held
            doubled.extend([AtomicU64::new(segment), AtomicU64::new(segment)]);
        }

        self.bytes.fetch_add(8 * entries.len() as u64, Ordering::Relaxed); // Relaxed: the value is only a statistic
        trash.retire(self.replace_directory(doubled));
        growth.deepest = 0;
        true
    }

    /// Redirects readers and writers from the segments `old` to `new`, and retires `old`.
    fn publish(
        &self,
        old: &[SegmentWord],
        new: &[SegmentWord],
        growth: &mut MutexGuard<'_, Growth>,
        locks: &[Locked<'_>],
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) {
        for segment in new {
            let earliest = &segment.header(guard).earliest;
            for replaced in old {
                earliest.lower_by(&replaced.header(guard).earliest);
            }
        }

        for segment in old {
            segment.set_forward([new[0], *new.last().expect("a resize creates at least one segment")], guard);
        }
        for locked in locks {
            locked.set_moved();
        }

        let (entries, bits) = self.entries(guard);
        for segment in new {
            let first = (segment.header(guard).prefix >> 1 >> (63 - bits)) as usize;
            for entry in &entries[first..first + (1 << (bits - segment.depth()))] {
                entry.store(segment.0, injectable(Ordering::Release)); // Release: pairs with the load in `Table::segment`
            }
        }

        let deepest =
            |segments: &[SegmentWord]| segments.iter().filter(|segment| segment.depth() == bits).count() as u64;
        growth.segments = growth.segments + new.len() as u64 - old.len() as u64;
        growth.deepest = growth.deepest + deepest(new) - deepest(old);

        for segment in old {
            self.discard(*segment, guard, trash);
        }
    }

    /// Retires a segment that was replaced or never published. Its records are not freed.
    fn discard(&self, segment: SegmentWord, guard: &Guard<'_>, trash: &mut Trash) {
        let mut bytes = segment.bytes();
        for index in 0..segment.buckets() {
            let mut chained = segment.bucket_at(index, guard).chained(guard);
            while let Some(bucket) = chained {
                bytes += size_of_val(bucket) as u64;
                chained = bucket.chained(guard);
            }
        }

        self.bytes.fetch_sub(bytes, Ordering::Relaxed); // Relaxed: the value is only a statistic
        trash.retire(segment.into_garbage(bytes));
    }

    /// Halves the directory for as long as no segment needs its full depth.
    fn maybe_halve(&self, growth: &mut MutexGuard<'_, Growth>, guard: &Guard<'_>, trash: &mut Trash) {
        while growth.deepest == 0 {
            let (entries, bits) = self.entries(guard);
            if bits == 0 {
                return;
            }

            // Relaxed: the directory only changes under `growth`, which is held.
            let every_other = entries.iter().step_by(2).map(|entry| entry.load(Ordering::Relaxed));
            let halved: Vec<u64> = every_other.collect();
            self.bytes.fetch_sub(4 * entries.len() as u64, Ordering::Relaxed); // Relaxed: the value is only a statistic

            let mut at = 0;
            while at < halved.len() {
                let depth = SegmentWord(halved[at]).depth();
                growth.deepest += u64::from(depth == bits - 1);
                at += 1 << (bits - 1 - depth);
            }
            trash.retire(self.replace_directory(halved.into_iter().map(AtomicU64::new).collect()));
        }
    }
}

/// Returns the hash bit on which a segment of `depth` splits.
fn bit(depth: u32) -> u64 {
    1 << (63 - depth)
}

/// Locks all buckets of `segments`. Returns `None` if any bucket has moved, or instead of parking a request thread.
fn lock_segments<'g>(segments: &[SegmentWord], guard: &'g Guard<'_>) -> Option<Vec<Locked<'g>>> {
    let buckets = |segment: &SegmentWord| {
        let segment = *segment;
        (0..segment.buckets()).map(move |index| segment.bucket_at(index, guard))
    };
    bucket::lock_all(segments.iter().flat_map(buckets).collect())
}

/// Returns the words in these locked segments, with their hashes.
fn records_in(segments: &[SegmentWord], hash_of: &impl Fn(Record<'_>) -> u64, guard: &Guard<'_>) -> Vec<HashedRecord> {
    let mut records = Vec::new();
    for segment in segments {
        for index in 0..segment.buckets() {
            segment.bucket_at(index, guard).for_each_word(guard, |word| records.push((0, word)));
        }
    }
    hash_all(&mut records, hash_of, guard);
    records
}

/// Computes the hash of each word's key. Prefetches the records first, so that their cache misses overlap.
fn hash_all(records: &mut [HashedRecord], hash_of: &impl Fn(Record<'_>) -> u64, guard: &Guard<'_>) {
    for (_, word) in records.iter() {
        if word.is_record() {
            word.prefetch();
        }
    }
    for (hash, word) in records {
        *hash = hash_of(version::any_record(*word, guard).expect("an occupied slot has a record"));
    }
}
