//! A segment holds all keys whose hashes share a prefix. It is one allocation with a header line and 1 to 63 buckets.
//!
//! ```text
//!  hash  = [ depth bits: the segment ][ the rest, as a fraction: the bucket ]
//!  word  = [ depth (6) | buckets - 1 (6) | - (3) | aligned (1) ][ address (48) ]
//! ```
//!
//! Buckets are in hash order, so a scan can use the next hash as its cursor.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ops::Range;
use std::ptr::NonNull;

use super::bucket::Bucket;
use super::earliest::Earliest;
use super::version;
use super::word::Word;
use crate::memory::reclaim::{Garbage, Guard};
use crate::sync::{AtomicU64, Ordering};

/// The maximum number of buckets per segment. It bounds the copy in a resize to 4 KiB, including the header.
pub(super) const BUCKETS_MAX: usize = 63;

const DEPTH_SHIFT: u32 = 58;
const BUCKETS_SHIFT: u32 = 52;
/// Set if the segment was allocated with explicit cache line alignment.
const ALIGNED: u64 = 1 << 48;
const ADDRESS_MASK: u64 = (1 << 48) - 1;

/// A directory entry: a segment's address, depth and bucket count, packed into one word.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentWord(pub(super) u64);

/// Segment metadata used by writers and resizes.
#[repr(C, align(64))]
pub(super) struct Header {
    /// The hash prefix of the segment, left-aligned and padded with zeros.
    pub(super) prefix: u64,
    /// The number of occupied slots. Writers update it under their bucket lock.
    pub(super) keys: AtomicU64,
    /// The key count above which the segment grows. It is raised when a split would not help.
    pub(super) grow_above: AtomicU64,
    /// The key count below which the segment shrinks. It is lowered when shrinking would overfill a bucket.
    pub(super) shrink_below: AtomicU64,
    pub(super) earliest: Earliest,
    /// The replacement segments, indexed by the next hash bit. They are stored once, before the buckets are marked as
    /// moved. Both are 0 while the segment is in use, and stay 0 after a rehash.
    forward: [AtomicU64; 2],
}

impl SegmentWord {
    /// Allocates an empty segment that is resized when its key count leaves `bounds`.
    pub(super) fn new(prefix: u64, depth: u32, buckets: usize, bounds: Range<u64>) -> SegmentWord {
        assert!((1..=BUCKETS_MAX).contains(&buckets) && depth < 48, "a segment of {buckets} buckets at depth {depth}");

        let (pointer, align) = allocate(buckets);
        let header = Header {
            prefix,
            keys: AtomicU64::new(0),
            grow_above: AtomicU64::new(bounds.end),
            shrink_below: AtomicU64::new(bounds.start),
            earliest: Earliest::never(),
            forward: [AtomicU64::new(0), AtomicU64::new(0)],
        };
        // SAFETY: the header is at the start of the allocation.
        unsafe { pointer.cast::<Header>().write(header) };

        let dimensions = u64::from(depth) << DEPTH_SHIFT | (buckets as u64 - 1) << BUCKETS_SHIFT;
        let aligned = if align == align_of::<Header>() { ALIGNED } else { 0 };
        let word = SegmentWord(dimensions | aligned | expose(pointer.as_ptr()));
        for index in 0..buckets {
            // SAFETY: the buckets follow the header, and `index` is within the allocation.
            unsafe { word.bucket_pointer(index).write(Bucket::new()) };
        }
        word
    }

    pub(super) fn depth(self) -> u32 {
        (self.0 >> DEPTH_SHIFT) as u32
    }

    pub(super) fn buckets(self) -> usize {
        (self.0 >> BUCKETS_SHIFT & 0x3f) as usize + 1
    }

    /// Returns the size of the allocation in bytes, excluding overflow lines.
    pub(super) fn bytes(self) -> u64 {
        bytes(self.buckets()) as u64
    }

    fn pointer(self) -> *mut u8 {
        std::ptr::with_exposed_provenance_mut((self.0 & ADDRESS_MASK) as usize)
    }

    fn bucket_pointer(self, index: usize) -> *mut Bucket {
        // The header's size is a multiple of the bucket alignment; see `bytes`.
        self.pointer().wrapping_add(size_of::<Header>()).cast::<Bucket>().wrapping_add(index)
    }

    pub(super) fn header<'g>(self, _guard: &'g Guard<'_>) -> &'g Header {
        // SAFETY: a segment is retired, not freed, when it leaves the directory; the guard keeps it allocated.
        unsafe { &*self.pointer().cast() }
    }

    #[inline]
    pub(super) fn bucket_at<'g>(self, index: usize, _guard: &'g Guard<'_>) -> &'g Bucket {
        debug_assert!(index < self.buckets(), "the bucket index is in range");
        // SAFETY: the guard keeps the segment allocated, and `index` is below the number of buckets that `new`
        // initialized.
        unsafe { &*self.bucket_pointer(index) }
    }

    /// Returns the bucket index for `hash`, by scaling the bits after the prefix to the number of buckets.
    #[inline]
    pub(super) fn index_of(self, hash: u64) -> usize {
        let fraction = hash << self.depth();
        ((u128::from(fraction) * self.buckets() as u128) >> 64) as usize
    }

    /// Returns the first hash after bucket `index`, or `None` for the table's last bucket.
    pub(super) fn next_hash(self, index: usize, guard: &Guard<'_>) -> Option<u64> {
        let prefix = self.header(guard).prefix;
        if index + 1 < self.buckets() {
            let fraction = ((index as u128 + 1) << 64).div_ceil(self.buckets() as u128) as u64;
            let step = 1u64 << self.depth();
            return Some(prefix + fraction.div_ceil(step));
        }
        match self.depth() {
            0 => None,
            depth => prefix.checked_add(1 << (u64::BITS - depth)),
        }
    }

    /// Records the replacement segments, indexed by the hash bit after this segment's prefix.
    pub(super) fn set_forward(self, segments: [SegmentWord; 2], guard: &Guard<'_>) {
        for (forward, segment) in self.header(guard).forward.iter().zip(segments) {
            forward.store(segment.0, Ordering::Release); // Release: pairs with the load in `forward`
        }
    }

    /// Returns the replacement segment for `hash`, or `None` if the segment was not resized.
    pub(super) fn forward(self, hash: u64, guard: &Guard<'_>) -> Option<SegmentWord> {
        let bit = (hash << self.depth() >> 63) as usize;
        // Acquire: pairs with the atomic store in `set_forward`, which came before the bucket was marked as moved.
        let word = self.header(guard).forward[bit].load(Ordering::Acquire);
        (word != 0).then_some(SegmentWord(word))
    }

    /// Converts an unlinked segment to garbage. Its records are not freed with it.
    pub(super) fn into_garbage(self, bytes: u64) -> Garbage {
        let boxed = Box::into_raw(Box::new(self)).cast();
        // SAFETY: the caller has unlinked the segment, so it is freed only once.
        unsafe { Garbage::new(boxed, free, bytes) }
    }

    /// Frees the segment and the records of all buckets that have not moved. Returns the approximate number of bytes
    /// freed.
    ///
    /// # Safety
    /// The segment must be unreachable. `guard` may be any guard.
    pub(super) unsafe fn free_all(self, guard: &Guard<'_>) -> u64 {
        let mut bytes = self.bytes();
        for index in 0..self.buckets() {
            let bucket = self.bucket_at(index, guard);
            if !bucket.is_moved() {
                bucket.for_each_word(guard, |word: Word| {
                    bytes += version::newest_bytes(word, guard);
                    // SAFETY: the caller guarantees that the segment and its records are unreachable.
                    unsafe { version::free_chain(word, guard) };
                });
            }
        }

        // SAFETY: the caller guarantees that the segment is unreachable.
        unsafe { free_memory(self, guard) };
        bytes
    }
}

fn expose(pointer: *mut u8) -> u64 {
    let address = pointer.expose_provenance() as u64;
    assert_eq!(address & !ADDRESS_MASK, 0, "an address is below 2^48");
    address
}

/// Returns the size in bytes of a segment with `buckets` buckets, including the header.
fn bytes(buckets: usize) -> usize {
    const { assert!(size_of::<Header>().is_multiple_of(align_of::<Bucket>())) };
    size_of::<Header>() + buckets * size_of::<Bucket>()
}

fn layout(buckets: usize, align: usize) -> Layout {
    Layout::from_size_align(bytes(buckets), align).expect("63 buckets are small")
}

/// Allocates cache-line-aligned memory for a segment, and returns it with the alignment that was requested.
///
/// The first attempt requests no special alignment. Allocators usually align blocks of these sizes anyway, and an
/// explicit request makes them use a larger block.
fn allocate(buckets: usize) -> (NonNull<u8>, usize) {
    let try_with = |align: usize| {
        let layout = layout(buckets, align);
        // SAFETY: the layout's size is not zero.
        NonNull::new(unsafe { alloc(layout) }).unwrap_or_else(|| handle_alloc_error(layout))
    };
    let pointer = try_with(align_of::<u64>());
    if pointer.addr().get().is_multiple_of(align_of::<Header>()) {
        return (pointer, align_of::<u64>());
    }

    // SAFETY: the block was just allocated with this layout.
    unsafe { dealloc(pointer.as_ptr(), layout(buckets, align_of::<u64>())) };
    (try_with(align_of::<Header>()), align_of::<Header>())
}

/// # Safety
/// `pointer` must be the boxed `SegmentWord` of an unreachable segment whose records are owned elsewhere.
unsafe fn free(pointer: *mut ()) -> Option<u64> {
    // SAFETY: `into_garbage` boxed the word.
    let segment = *unsafe { Box::from_raw(pointer.cast::<SegmentWord>()) };
    Guard::unprotected(|guard| {
        // SAFETY: the caller guarantees that the segment is unreachable.
        unsafe { free_memory(segment, guard) }
    });
    None
}

/// # Safety
/// The segment must be unreachable.
unsafe fn free_memory(segment: SegmentWord, guard: &Guard<'_>) {
    for index in 0..segment.buckets() {
        let mut chained = segment.bucket_at(index, guard).link(guard);
        while let Some(bucket) = chained {
            // SAFETY: each overflow line is a `Box` owned by the preceding line, and is unreachable.
            let bucket = unsafe { Box::from_raw(bucket) };
            chained = bucket.link(guard);
        }
        // SAFETY: `new` initialized the bucket, and it is unreachable.
        unsafe { segment.bucket_pointer(index).drop_in_place() };
    }

    // SAFETY: `new` allocated the segment with this layout.
    unsafe {
        let align = if segment.0 & ALIGNED == 0 { align_of::<u64>() } else { align_of::<Header>() };
        segment.pointer().cast::<Header>().drop_in_place();
        dealloc(segment.pointer(), layout(segment.buckets(), align));
    }
}
