//! A hash bucket: one cache line with a header and seven slots, plus overflow lines chained to it.
//!
//! ```text
//!  header: changes (61 bits) | moved | waiters | locked      slot 0 .. slot 6, the last may be a link to seven more
//! ```
//!
//! Writers lock a key's home bucket, and all versions of the key stay in one slot. Readers ignore the lock, because a
//! slot only ever points to fully initialized data.

use super::record::Record;
use super::word::{DecodedWord, Word};
use super::{search, version};
use crate::memory::reclaim::Guard;
use crate::request_thread;
use crate::sync::{AtomicU64, Ordering, injectable, yield_now};

pub(super) const SLOTS: usize = if cfg!(kvd_loom) { 2 } else { 7 };

const LOCKED: u64 = 1 << 0;
const WAITERS: u64 = 1 << 1;
const MOVED: u64 = 1 << 2;
const CHANGE: u64 = 1 << 3;

/// The number of spins before a waiting writer parks, and before a request thread gives up, which costs more.
const SPINS: usize = 64;
const REQUEST_THREAD_SPINS: usize = 512;

#[repr(C, align(64))]
pub(crate) struct Bucket {
    header: AtomicU64,
    pub(super) slots: [AtomicU64; SLOTS],
}

// The assembly code in `search` relies on this layout.
#[cfg(not(any(kvd_loom, kvd_shuttle)))]
const _: () = assert!(std::mem::offset_of!(Bucket, slots) == 8 && size_of::<Bucket>() == 64);

/// A guard that unlocks its bucket when dropped.
pub(crate) struct Locked<'g> {
    pub(super) bucket: &'g Bucket,
}

/// Locks each distinct bucket in address order. Returns `None` if any bucket has moved, or if [`Bucket::lock`] does.
pub(super) fn lock_all(mut buckets: Vec<&Bucket>) -> Option<Vec<Locked<'_>>> {
    buckets.sort_unstable_by_key(|bucket| bucket.address());
    buckets.dedup_by_key(|bucket| bucket.address());

    let mut locks = Vec::with_capacity(buckets.len());
    for bucket in buckets {
        let locked = bucket.lock()?;
        if bucket.is_moved() {
            return None;
        }
        locks.push(locked);
    }
    Some(locks)
}

/// A slot of a locked bucket.
#[derive(Clone, Copy)]
pub(crate) struct Slot<'g>(&'g AtomicU64);

impl Bucket {
    pub(super) fn new() -> Bucket {
        Bucket { header: AtomicU64::new(0), slots: std::array::from_fn(|_| AtomicU64::new(0)) }
    }

    /// Returns the address, which defines the lock order.
    pub(super) fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Returns whether the bucket's keys have moved elsewhere. The flag is never cleared.
    #[inline]
    pub(super) fn is_moved(&self) -> bool {
        self.header.load(Ordering::Acquire) & MOVED != 0 // Acquire: pairs with the atomic store in `set_moved`
    }

    /// Returns the bucket's change counter together with its lock bit.
    pub(super) fn changes(&self) -> u64 {
        self.header.load(Ordering::Acquire) & !(WAITERS | MOVED) // Acquire: pairs with the unlock
    }

    /// Returns whether two `changes` values prove that no key was added or removed in between. A locked bucket counts
    /// as changed, because a commit that is not visible yet may already have emptied a slot.
    pub(super) fn is_unchanged(before: u64, after: u64) -> bool {
        before == after && before & LOCKED == 0
    }

    /// Looks up `key` on the fast path: a single-version record in the first slot with a matching tag. `None` does not
    /// mean that the key is absent.
    #[inline]
    pub(super) fn find_plain<'g>(&self, tag: u16, key: &[u8], guard: &'g Guard<'_>) -> Option<Record<'g>> {
        // Compare all slots without branching. An early exit would usually be mispredicted, and the CPU could not
        // overlap this cache miss with the next lookup.
        let candidates = search::slots_with_tag(self, tag);
        let slot = self.slots.get(candidates.trailing_zeros() as usize)?;
        let word = Word(slot.load(Ordering::Acquire)); // Acquire: pairs with the atomic store in `Slot::store`
        word.prefetch_rest();
        word.plain_record(tag, guard).filter(|record| record.has_key(key))
    }

    /// Returns the word of the slot that holds `key`, or an empty word. Takes no lock.
    pub(super) fn find(&self, tag: u16, key: &[u8], guard: &Guard<'_>) -> Word {
        let mut bucket = self;
        loop {
            let mut candidates = search::slots_with_tag(bucket, tag);
            while candidates != 0 {
                let slot = &bucket.slots[candidates.trailing_zeros() as usize];
                let word = Word(slot.load(Ordering::Acquire)); // Acquire: pairs with the atomic store in `Slot::store`
                if word.tag() == tag && version::has_key(word, key, guard) {
                    return word;
                }
                candidates &= candidates - 1;
            }

            let Some(next) = bucket.chained(guard) else { return Word::EMPTY };
            bucket = next;
        }
    }

    /// Visits the word of every occupied slot, including those in overflow lines.
    pub(super) fn for_each_word(&self, guard: &Guard<'_>, mut visit: impl FnMut(Word)) {
        let mut next = Some(self);
        while let Some(bucket) = next.take() {
            for slot in &bucket.slots {
                let word = Word(slot.load(Ordering::Acquire)); // Acquire: pairs with the atomic store in `Slot::store`
                match word.view(guard) {
                    DecodedWord::Link(link) => next = Some(link),
                    DecodedWord::Empty => {}
                    _ => visit(word),
                }
            }
        }
    }

    /// Locks the bucket. Multiple buckets must be locked in ascending address order. On a request thread, returns `None` instead
    /// of parking.
    pub(super) fn lock(&self) -> Option<Locked<'_>> {
        let mut spins = 0;
        loop {
            let header = self.header.load(Ordering::Relaxed); // Relaxed: the compare-exchange validates this value
            let unlocked = header & !LOCKED;
            // Acquire: pairs with the unlock. Relaxed on failure, because the loop retries.
            let exchange =
                self.header.compare_exchange_weak(unlocked, header | LOCKED, Ordering::Acquire, Ordering::Relaxed);
            if exchange.is_ok() {
                return Some(Locked { bucket: self });
            }

            if cfg!(any(kvd_loom, kvd_shuttle)) {
                yield_now();
            } else if header & LOCKED != 0 {
                spins += 1;
                if spins >= SPINS && !request_thread::is_current() {
                    self.wait();
                } else if spins < REQUEST_THREAD_SPINS {
                    std::hint::spin_loop();
                } else {
                    return None;
                }
            }
        }
    }

    /// Locks the bucket if it is not locked.
    #[inline]
    pub(super) fn try_lock(&self) -> Option<Locked<'_>> {
        // Acquire: pairs with the unlock. The guard is built lazily, because dropping one unlocks the bucket.
        (self.header.fetch_or(LOCKED, Ordering::Acquire) & LOCKED == 0).then(|| Locked { bucket: self })
    }

    /// Parks the thread until the lock is released, if it is still held.
    #[cold]
    fn wait(&self) {
        // Relaxed: the compare-exchange in `lock` synchronizes the bucket's data, and the parking lot's own lock orders
        // parking and waking.
        let marked = self.header.fetch_or(WAITERS, Ordering::Relaxed);
        if marked & LOCKED == 0 {
            return;
        }

        let still_held = || {
            let header = self.header.load(Ordering::Relaxed); // ordered by the parking lot's lock
            header & (LOCKED | WAITERS) == LOCKED | WAITERS
        };
        // SAFETY: only this function parks on the address of the bucket's header, and the callbacks neither park nor
        // panic.
        unsafe {
            parking_lot_core::park(
                &raw const self.header as usize,
                still_held,
                || {},
                |_, _| {},
                parking_lot_core::DEFAULT_PARK_TOKEN,
                None,
            );
        }
    }

    #[cold]
    fn wake(&self) {
        // SAFETY: the address is only used by this bucket's lock. All waiters are woken and compete for the lock again.
        unsafe {
            parking_lot_core::unpark_all(&raw const self.header as usize, parking_lot_core::DEFAULT_UNPARK_TOKEN);
        }
    }

    /// Prefetches the record in the first slot with this tag.
    #[inline]
    pub(super) fn prefetch(&self, tag: u16) {
        let candidates = search::slots_with_tag(self, tag);
        if let Some(slot) = self.slots.get(candidates.trailing_zeros() as usize) {
            Word(slot.load(Ordering::Relaxed)).prefetch(); // the pointer is only prefetched, never dereferenced
        } else {
            // The key is either absent or in the overflow line that the last slot links to.
            Word(self.slots[SLOTS - 1].load(Ordering::Relaxed)).prefetch(); // Relaxed: the pointer is only prefetched
        }
    }

    /// Returns the next overflow line.
    pub(super) fn chained<'g>(&self, guard: &'g Guard<'_>) -> Option<&'g Bucket> {
        let word = Word(self.slots[SLOTS - 1].load(Ordering::Acquire)); // Acquire: pairs with the atomic store in `Slot::store`
        match word.view(guard) {
            DecodedWord::Link(bucket) => Some(bucket),
            _ => None,
        }
    }

    /// Returns the next overflow line as a raw pointer, so that its segment can free it.
    pub(super) fn link(&self, guard: &Guard<'_>) -> Option<*mut Bucket> {
        self.chained(guard).map(|bucket| std::ptr::from_ref(bucket).cast_mut())
    }

    /// Inserts `word` into a bucket that is not published yet. Returns the number of bytes allocated.
    pub(super) fn fill(&self, word: Word, guard: &Guard<'_>) -> u64 {
        let bytes = self.reserve(1, guard);
        self.vacant(guard).store(word);
        bytes
    }

    /// Adds overflow lines until `slots` slots are empty, and returns the number of bytes allocated. This can move
    /// words, so it invalidates slots found earlier.
    fn reserve(&self, slots: usize, guard: &Guard<'_>) -> u64 {
        let mut empty = 0;
        let mut bytes = 0;
        let mut bucket = self;
        loop {
            empty += bucket.slots.iter().filter(|slot| Slot(slot).word().is_empty()).count();
            if empty >= slots {
                return bytes;
            }

            bucket = bucket.chained(guard).unwrap_or_else(|| {
                let last = Slot(&bucket.slots[SLOTS - 1]);
                empty -= usize::from(last.word().is_empty());
                let overflow = Bucket::new();
                // Copy the last slot's content to the new overflow line before replacing it with the link, so that a
                // concurrent reader always finds that key.
                overflow.slots[0].store(last.word().0, Ordering::Relaxed); // Relaxed: published by writing the link
                last.store(Word::link(Box::into_raw(Box::new(overflow))));
                bytes += size_of::<Bucket>() as u64;
                bucket.chained(guard).expect("the overflow line was just linked")
            });
        }
    }

    /// Returns an empty slot, which must have been reserved.
    fn vacant<'g>(&'g self, guard: &'g Guard<'_>) -> Slot<'g> {
        let mut bucket = self;
        loop {
            if let Some(slot) = bucket.slots.iter().find(|slot| Slot(slot).word().is_empty()) {
                return Slot(slot);
            }
            bucket = bucket.chained(guard).expect("an empty slot was reserved");
        }
    }
}

impl<'g> Locked<'g> {
    /// Returns the slot that holds `key`, if any.
    pub(crate) fn find(&self, tag: u16, key: &[u8], guard: &'g Guard<'_>) -> Option<Slot<'g>> {
        let mut bucket = self.bucket;
        loop {
            let mut candidates = search::slots_with_tag(bucket, tag);
            while candidates != 0 {
                let slot = Slot(&bucket.slots[candidates.trailing_zeros() as usize]);
                let word = slot.word();
                let has_key = match word.plain_record(tag, guard) {
                    Some(record) => record.has_key(key),
                    None => version::has_key(word, key, guard),
                };
                if has_key {
                    return Some(slot);
                }
                candidates &= candidates - 1;
            }

            bucket = bucket.chained(guard)?;
        }
    }

    /// Ensures that `slots` slots are empty, and returns the number of bytes allocated. Call it before looking up
    /// slots, because it can move words.
    pub(super) fn reserve(&self, slots: usize, guard: &Guard<'_>) -> u64 {
        self.bucket.reserve(slots, guard)
    }

    /// Returns a reserved empty slot for a new key.
    pub(super) fn vacant(&self, guard: &'g Guard<'_>) -> Slot<'g> {
        self.bucket.vacant(guard)
    }

    /// Visits the slots that hold version nodes with this tag.
    pub(super) fn nodes(&self, tag: u16, guard: &'g Guard<'_>, mut visit: impl FnMut(Slot<'g>)) {
        self.for_each_slot(guard, |slot, word| {
            if word.is_node() && word.tag() == tag {
                visit(slot);
            }
        });
    }

    /// Visits every occupied slot with its word, including those in overflow lines.
    pub(super) fn for_each_slot(&self, guard: &'g Guard<'_>, mut visit: impl FnMut(Slot<'g>, Word)) {
        let mut next = Some(self.bucket);
        while let Some(bucket) = next.take() {
            for slot in &bucket.slots {
                let word = Slot(slot).word();
                match word.view(guard) {
                    DecodedWord::Link(link) => next = Some(link),
                    DecodedWord::Node(_) | DecodedWord::Record(_) => visit(Slot(slot), word),
                    _ => {}
                }
            }
        }
    }

    /// Marks the bucket as moved. The copy must be complete and its location published.
    pub(super) fn set_moved(&self) {
        self.bucket.header.fetch_or(MOVED, injectable(Ordering::Release)); // Release: pairs with the load in `is_moved`
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        // Release: pairs with the exchange in `lock` and the load in `changes`. The addition clears LOCKED and counts
        // one change.
        let header = self.bucket.header.fetch_add(CHANGE - LOCKED, Ordering::Release);
        if header & WAITERS != 0 {
            // Relaxed: a thread that sets `WAITERS` again either finds the lock free or is woken by the next lock
            // holder.
            self.bucket.header.fetch_and(!WAITERS, Ordering::Relaxed);
            self.bucket.wake();
        }
    }
}

impl Slot<'_> {
    /// Loads the slot's word, which only the holder of the bucket lock can change.
    pub(crate) fn word(self) -> Word {
        Word(self.0.load(Ordering::Acquire)) // Acquire: pairs with the atomic stores of earlier lock holders
    }

    pub(super) fn store(self, word: Word) {
        self.0.store(word.0, injectable(Ordering::Release)); // Release: pairs with the loads in `find` and `for_each_word`
    }
}
