//! The extendible hashing directory, which maps hash prefixes to segments. `resize` grows and shrinks it.

use super::bucket::{Bucket, Locked};
use super::resize::{bounds, sized_for};
use super::segment::{BUCKETS_MAX, SegmentWord};
use crate::memory::reclaim::{Garbage, Guard};
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering};

/// The number of segments freed per step, about 2,000 keys. This bounds the pause for a thread that serves requests.
const FREED_SEGMENTS: usize = 8;

const BITS_SHIFT: u32 = 58;
const ADDRESS_MASK: u64 = (1 << 48) - 1;

/// A hash table whose keys are ordered by one hash function.
pub(crate) struct Table {
    /// The address of the entries, packed with the log2 of their count. Stored with Release under `growth`, and loaded
    /// with Acquire.
    directory: AtomicU64,
    /// The lock for changing the directory.
    pub(super) growth: Mutex<Growth>,
    /// The size of the directory, segments and overflow lines, in bytes.
    pub(super) bytes: AtomicU64,
    pub(super) limits: SegmentLimits,
    /// Whether the table is being bulk-loaded and has no readers yet.
    pub(super) is_loading: AtomicBool,
}

/// Size limits for segments. Tests use small limits to trigger splits early.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentLimits {
    /// The maximum number of buckets per segment, from 1 to 63.
    pub(crate) buckets_max: usize,
    /// Whether a table's only segment grows to `buckets_max` buckets at its second key, and then keeps that size.
    pub(crate) spreads_few_keys: bool,
}

/// Segment counts, protected by the directory lock.
pub(super) struct Growth {
    pub(super) segments: u64,
    /// The number of segments at the directory's full depth. At 0, the directory can be halved.
    pub(super) deepest: u64,
}

impl Table {
    pub(crate) fn new(limits: SegmentLimits) -> Table {
        Table::with_capacity(limits, 0)
    }

    /// Creates a table presized for loading `keys` keys. Its segments do not shrink until `end_loading`.
    pub(super) fn to_load(limits: SegmentLimits, keys: u64) -> Table {
        Table { is_loading: AtomicBool::new(true), ..Table::with_capacity(limits, keys) }
    }

    fn with_capacity(limits: SegmentLimits, keys: u64) -> Table {
        assert!((1..=BUCKETS_MAX).contains(&limits.buckets_max), "a segment has 1 to {BUCKETS_MAX} buckets");

        let (bits, buckets) = sized_for(keys, limits);
        let segments = 1_u64 << bits;
        let keys_max = bounds(buckets, bits, limits).end;
        // Shift twice, because a shift by 64 overflows.
        let segment = |index: u64| SegmentWord::new(index << (63 - bits) << 1, bits, buckets, 0..keys_max);
        let entries: Vec<AtomicU64> = (0..segments).map(|index| AtomicU64::new(segment(index).0)).collect();
        let first = SegmentWord(entries[0].load(Ordering::Relaxed)); // the table is not shared yet

        Table {
            bytes: AtomicU64::new(segments * (first.bytes() + 8)),
            directory: AtomicU64::new(publishable(entries)),
            growth: Mutex::new(Growth { segments, deepest: segments }),
            limits,
            is_loading: AtomicBool::new(false),
        }
    }

    /// Returns the size of the table in bytes, excluding records.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) // Relaxed: the value is only a statistic
    }

    #[inline]
    fn entry_of(directory: u64, hash: u64) -> usize {
        // Shift twice, because a shift by 64 overflows.
        (hash >> 1 >> (63 - (directory >> BITS_SHIFT))) as usize
    }

    /// Returns the directory's entries and its depth. They are only guaranteed to be current while `growth` is held.
    pub(super) fn entries<'g>(&self, _guard: &'g Guard<'_>) -> (&'g [AtomicU64], u32) {
        let directory = self.directory.load(Ordering::Acquire); // Acquire: pairs with the store in `replace_directory`
        let bits = (directory >> BITS_SHIFT) as u32;
        let pointer = std::ptr::with_exposed_provenance((directory & ADDRESS_MASK) as usize);
        // SAFETY: `publishable` leaked a slice of this length. A replaced slice is retired, so the guard keeps it
        // allocated.
        (unsafe { std::slice::from_raw_parts(pointer, 1 << bits) }, bits)
    }

    /// Publishes a new directory and returns the old one for retirement. Requires the `growth` lock.
    pub(super) fn replace_directory(&self, entries: Vec<AtomicU64>) -> Garbage {
        let old = self.directory.swap(publishable(entries), Ordering::AcqRel); // AcqRel: pairs with the load in `entries`
        let boxed = Box::into_raw(Box::new(old)).cast();
        // SAFETY: the swap unlinked the old directory, so it is freed only once.
        unsafe { Garbage::new(boxed, free_directory, 8 << (old >> BITS_SHIFT)) }
    }

    /// Returns the directory's segment for `hash`, which a concurrent resize may already have replaced.
    #[inline]
    pub(super) fn segment(&self, hash: u64, _guard: &Guard<'_>) -> SegmentWord {
        let directory = self.directory.load(Ordering::Acquire); // Acquire: pairs with the store in `replace_directory`
        let pointer: *const AtomicU64 = std::ptr::with_exposed_provenance((directory & ADDRESS_MASK) as usize);
        let index = Table::entry_of(directory, hash);
        // SAFETY: the guard keeps the directory allocated, and `index` has only as many bits as the directory's depth.
        let entry = unsafe { &*pointer.add(index) };
        SegmentWord(entry.load(Ordering::Acquire)) // Acquire: pairs with the atomic store in `resize`
    }

    /// Returns the current bucket for `hash`, following the forwarding pointers of resized segments, or `None` if it
    /// was rehashed into another table. It never waits or retries, because each step leads to a newer segment.
    pub(super) fn locate<'g>(&self, hash: u64, guard: &'g Guard<'_>) -> Option<(SegmentWord, &'g Bucket)> {
        let (mut segment, mut bucket) = self.locate_in_directory(hash, guard);
        while bucket.is_moved() {
            segment = segment.forward(hash, guard)?;
            bucket = segment.bucket_at(segment.index_of(hash), guard);
        }
        Some((segment, bucket))
    }

    /// Returns the directory's bucket for `hash`, without checking whether it has moved.
    #[inline]
    pub(super) fn locate_in_directory<'g>(&self, hash: u64, guard: &'g Guard<'_>) -> (SegmentWord, &'g Bucket) {
        let segment = self.segment(hash, guard);
        (segment, segment.bucket_at(segment.index_of(hash), guard))
    }

    /// Returns this table's newest bucket for `hash`, even if it was rehashed into another table.
    pub(super) fn locate_newest<'g>(&self, hash: u64, guard: &'g Guard<'_>) -> (SegmentWord, &'g Bucket) {
        let mut segment = self.segment(hash, guard);
        while let Some(newer) = segment.forward(hash, guard) {
            segment = newer;
        }
        (segment, segment.bucket_at(segment.index_of(hash), guard))
    }

    /// Locks the bucket for `hash`. Returns `None` if it was rehashed into another table, or instead of parking a request thread.
    pub(super) fn lock<'g>(&self, hash: u64, guard: &'g Guard<'_>) -> Option<(SegmentWord, Locked<'g>)> {
        loop {
            let (segment, bucket) = self.locate(hash, guard)?;
            let locked = bucket.lock()?;
            if !bucket.is_moved() {
                return Some((segment, locked));
            }
        }
    }

    /// Prefetches the bucket for `hash`.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u64, guard: &Guard<'_>) {
        super::prefetch(std::ptr::from_ref(self.locate_in_directory(hash, guard).1).cast());
    }

    /// Frees a few segments and their records, starting at directory entry `from`. Returns the next entry and the bytes
    /// freed. When no segment is left, frees the directory and returns `None`.
    ///
    /// # Safety
    /// The table must be unreachable, and must not be used after `None` is returned.
    pub(super) unsafe fn free_piece(&mut self, from: usize) -> Option<(usize, u64)> {
        let mut at = from;
        let mut bytes = 0;
        let is_end = Guard::unprotected(|guard| {
            let (entries, bits) = self.entries(guard);
            for _ in 0..FREED_SEGMENTS {
                if at == entries.len() {
                    break;
                }
                let segment = SegmentWord(entries[at].load(Ordering::Acquire)); // there are no concurrent writers
                at += 1 << (bits - segment.depth());
                // SAFETY: the caller guarantees that the table is unreachable. Each segment is visited once, at its
                // first entry.
                bytes += unsafe { segment.free_all(guard) };
            }
            at == from
        });
        if !is_end {
            return Some((at, bytes));
        }

        // there are no concurrent writers
        let directory = Box::into_raw(Box::new(self.directory.load(Ordering::Acquire))).cast();
        // SAFETY: the caller guarantees that the table is unreachable.
        unsafe { free_directory(directory) };
        None
    }
}

/// Leaks `entries` and packs their address and depth into a directory word.
fn publishable(entries: Vec<AtomicU64>) -> u64 {
    let bits = entries.len().ilog2();
    assert_eq!(entries.len(), 1 << bits, "a directory's size is a power of 2");
    let address = Box::into_raw(entries.into_boxed_slice()).cast::<AtomicU64>().expose_provenance() as u64;
    assert_eq!(address & !ADDRESS_MASK, 0, "an address is below 2^48");
    address | u64::from(bits) << BITS_SHIFT
}

/// # Safety
/// `pointer` must be the boxed word of an unreachable directory.
unsafe fn free_directory(pointer: *mut ()) -> Option<u64> {
    // SAFETY: the caller passes a boxed directory word.
    let directory = *unsafe { Box::from_raw(pointer.cast::<u64>()) };
    let entries: *mut AtomicU64 = std::ptr::with_exposed_provenance_mut((directory & ADDRESS_MASK) as usize);
    let entries = std::ptr::slice_from_raw_parts_mut(entries, 1 << (directory >> BITS_SHIFT));
    // SAFETY: `publishable` leaked this slice from a `Box`.
    drop(unsafe { Box::from_raw(entries) });
    None
}
