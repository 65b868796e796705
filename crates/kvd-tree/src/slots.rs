//! The pointers of a branch, which can be copied without changing their reference counts.
//!
//! A write copies a branch, and the original is usually dropped soon afterwards. The copy would increment the count of each
//! child and the drop would decrement it again, with one locked instruction on another cache line each time. Instead, the copy
//! and the original are joined by a *link*, and hold one counted reference to each child together. The first of the two to leave
//! the link releases nothing, and the second inherits the references.
//!
//! ```text
//!   oldest      link       array      link      newest
//!  [ a b c ] -- 1 0 1 -- [ a B c ] -- 1 1 0 -- [ a B C ]      All five children have a count of 1.
//! ```
//!
//! An array has at most one link to an older array and one to a newer array. Further copies count their references. A link does
//! not point to its arrays, so it keeps no node alive, and arrays can be edited and dropped in any order and on any thread.
//!
//! # Invariants
//!
//! 1. While a link has the bit of a slot, both of its arrays exist and have the same pointer in that slot.
//! 2. For each slot, the arrays that such bits connect form a *run*. Each run owns one counted reference. An array without a
//!    bit for the slot is a run by itself, and owns its pointer in the ordinary way.
//! 3. Bits are never set after a link has been created. Clearing a bit divides a run in two. The array that clears it must have
//!    counted another reference first, unless it has no other bit for the slot and forgets its pointer.
//! 4. A slot is changed, moved or released only by an array that has no bit for it. Other slots are only lent as `&T`, so a
//!    count of 1 never makes a pointer that a run shares look unique to its owner.
//! 5. A link's word is 0 exactly when one of its arrays has left it. The other array frees the link.

#[cfg(all(test, kvd_loom))]
mod interleavings;
#[cfg(test)]
mod tests;

use std::mem::{self, ManuallyDrop};
use std::ops::{Deref, Range};
#[cfg(not(all(test, kvd_loom)))]
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};
use std::{iter, ptr};

#[cfg(all(test, kvd_loom))]
use loom::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

use crate::leaf::Leaf;
use crate::separators::{SEPARATORS_MAX, Separators};

pub(crate) const SLOTS: usize = SEPARATORS_MAX + 1;

/// The most memory that the links of one array use. It has at most two, and each takes the allocator's smallest block.
pub(crate) const LINK_BYTES_MAX: usize = 2 * 8;

/// The index of the extra slot's bit in a link.
const EXTRA: usize = SLOTS;

/// The bits of a link's word that stand for slots, including the extra one.
const ALL_SLOTS: u32 = (2 << EXTRA) - 1;

/// The bit that keeps a link's word from being 0 while both arrays use the link.
const HAS_BOTH_ENDS: u32 = 2 << EXTRA;

/// A reference-counted pointer.
///
/// # Safety
/// `clone` must count one more reference, must not unwind, and must return a value that is interchangeable with a bitwise copy.
/// No method that takes `&self` may change the pointer itself, or rely on being called through the only reference.
// SAFETY: the trait is private to this crate, and all its implementations are below.
pub(crate) unsafe trait Counted: Clone {}

// SAFETY: an `Arc` is one pointer. Its `clone` increments the count, and aborts if the count overflows.
unsafe impl<T> Counted for triomphe::Arc<T> {}

// SAFETY: a leaf is a `ThinArc`, which behaves like an `Arc`.
unsafe impl Counted for Leaf {}

// SAFETY: separators are a `ThinArc` too.
unsafe impl Counted for Separators {}

// SAFETY: loom's `Arc` consists of two standard `Arc`s, and its `clone` clones both.
#[cfg(all(test, kvd_loom))]
unsafe impl<T> Counted for loom::sync::Arc<T> {}

/// An array of optional pointers, and one extra slot for a pointer of another type. Apart from the reference counts, it behaves
/// like `([Option<T>; SLOTS], Option<E>)`.
// The small fields come first, so that they share a cache line with those of the branch.
#[repr(C)]
pub(crate) struct Slots<T: Counted, E: Counted> {
    older: LinkEnd,
    newer: LinkEnd,
    extra: ManuallyDrop<Option<E>>,
    pointers: ManuallyDrop<[Option<T>; SLOTS]>,
}

impl<T: Counted, E: Counted> Slots<T, E> {
    #[inline]
    pub(crate) fn new(pointers: [Option<T>; SLOTS], extra: Option<E>) -> Self {
        let pointers = ManuallyDrop::new(pointers);
        Slots { older: LinkEnd::none(), newer: LinkEnd::none(), extra: ManuallyDrop::new(extra), pointers }
    }

    #[inline]
    pub(crate) fn extra(&self) -> Option<&E> {
        self.extra.as_ref()
    }

    /// Returns whether a linked array also holds the pointer in a slot, which its reference count does not show.
    pub(crate) fn is_linked(&self, at: usize) -> bool {
        (self.older.slots() | self.newer.slots()) >> at & 1 == 1
    }

    /// Returns a copy that has another pointer in one slot. The first such copy is linked to this array.
    #[inline]
    pub(crate) fn replacing(&self, at: usize, pointer: Option<T>) -> Self {
        assert!(at < SLOTS, "expected the index of a slot");
        let Some(older) = self.newer.attach(ALL_SLOTS & !(1 << at)) else { return self.clone_replacing(at, pointer) };

        // SAFETY: the new link adds the copy to this array's run in the extra slot.
        let extra = unsafe { ptr::read(&self.extra) };
        // SAFETY: it does the same in all other slots but `at`, whose duplicate is forgotten.
        let mut pointers = unsafe { ptr::read(&self.pointers) };
        mem::forget(mem::replace(&mut pointers[at], pointer));
        Slots { older, newer: LinkEnd::none(), extra, pointers }
    }

    #[cold]
    fn clone_replacing(&self, at: usize, pointer: Option<T>) -> Self {
        let mut copy = self.clone();
        copy.pointers[at] = pointer;
        copy
    }

    /// Returns a range of slots for editing.
    #[inline]
    pub(crate) fn edit(&mut self, range: Range<usize>) -> &mut [Option<T>] {
        assert!(range.start <= range.end && range.end <= SLOTS, "expected a range of slots");
        self.unlink((1 << range.end) - (1 << range.start));
        &mut self.pointers[range]
    }

    #[inline]
    pub(crate) fn edit_one(&mut self, at: usize) -> &mut Option<T> {
        &mut self.edit(at..at + 1)[0]
    }

    pub(crate) fn edit_extra(&mut self) -> &mut Option<E> {
        self.unlink(1 << EXTRA);
        &mut self.extra
    }

    /// Makes this array a run by itself in these slots.
    #[inline]
    fn unlink(&mut self, slots: u32) {
        for link in [&self.older, &self.newer] {
            let linked = link.slots() & slots;
            if linked != 0 {
                self.divide_runs(link, linked);
            }
        }
    }

    /// Clears bits of one of this array's links, and gives the new runs their own references.
    #[inline(never)]
    fn divide_runs(&self, link: &LinkEnd, slots: u32) {
        // Count first, because the other array can release its run's reference as soon as a bit is clear.
        for at in indexes(slots) {
            if at == EXTRA { mem::forget((*self.extra).clone()) } else { mem::forget(self.pointers[at].clone()) }
        }

        for at in indexes(slots & !link.clear(slots)) {
            // SAFETY: the other array has cleared this bit in the meantime, so no run owns the reference that was counted above.
            unsafe { if at == EXTRA { drop(ptr::read(&*self.extra)) } else { drop(ptr::read(&self.pointers[at])) } }
        }
    }

    /// Drops the array, and passes the pointers that no linked array inherits to `release`. It drops the extra pointer itself.
    #[inline]
    pub(crate) fn dispose(self, release: impl FnMut(T)) {
        ManuallyDrop::new(self).leave_runs(release);
    }

    /// Leaves both links, and releases the slots that no other array inherits. The array must not be used or dropped afterwards.
    #[inline]
    fn leave_runs(&mut self, mut release: impl FnMut(T)) {
        // A run that continues on both sides is divided first, so that each slot is left with at most one bit.
        let continuing = self.older.slots() & self.newer.slots();
        if continuing != 0 {
            self.divide_runs(&self.older, continuing);
        }

        let inherited = self.older.leave() | self.newer.leave();
        for at in indexes(ALL_SLOTS & !inherited) {
            if at == EXTRA {
                *self.extra = None;
            } else if let Some(pointer) = self.pointers[at].take() {
                release(pointer);
            }
        }
    }
}

impl<T: Counted, E: Counted> Deref for Slots<T, E> {
    type Target = [Option<T>; SLOTS];

    #[inline]
    fn deref(&self) -> &[Option<T>; SLOTS] {
        &self.pointers
    }
}

/// A clone counts all its references, and is not linked to the original.
impl<T: Counted, E: Counted> Clone for Slots<T, E> {
    fn clone(&self) -> Self {
        Slots::new((*self.pointers).clone(), (*self.extra).clone())
    }
}

impl<T: Counted, E: Counted> Drop for Slots<T, E> {
    fn drop(&mut self) {
        self.leave_runs(drop);
    }
}

/// Returns the indexes of the slots in a set of bits.
#[inline]
fn indexes(mut slots: u32) -> impl Iterator<Item = usize> {
    iter::from_fn(move || {
        let at = (slots != 0).then(|| slots.trailing_zeros())?;
        slots &= slots - 1;
        Some(at as usize)
    })
}

/// One array's pointer to a link, or null. A link is one word on the heap, with a bit for each slot that both arrays share.
struct LinkEnd(AtomicPtr<AtomicU32>);

impl LinkEnd {
    #[inline]
    fn none() -> LinkEnd {
        LinkEnd(AtomicPtr::new(ptr::null_mut()))
    }

    /// Creates a link for these slots, and returns its other end. Returns `None` if this end already has a link.
    #[inline]
    fn attach(&self, slots: u32) -> Option<LinkEnd> {
        let link = Box::into_raw(Box::new(AtomicU32::new(slots | HAS_BOTH_ENDS)));
        // Release: pairs with the load in `word`.
        if self.0.compare_exchange(ptr::null_mut(), link, Ordering::Release, Ordering::Relaxed).is_ok() {
            return Some(LinkEnd(AtomicPtr::new(link)));
        }

        // SAFETY: the link was allocated above, and has not been published.
        drop(unsafe { Box::from_raw(link) });
        None
    }

    #[inline]
    fn word(&self) -> Option<&AtomicU32> {
        // SAFETY: a link is freed only after both ends have called `leave`, which needs `&mut self` and clears the pointer.
        unsafe { self.0.load(Ordering::Acquire).as_ref() } // Acquire: pairs with the exchange in `attach`
    }

    /// Returns the bits of the slots that both arrays share. The other array can clear them at any time.
    #[inline]
    fn slots(&self) -> u32 {
        // Acquire: the other array's uses of a pointer precede this array's edit or release of it.
        self.word().map_or(0, |word| word.load(Ordering::Acquire) & ALL_SLOTS)
    }

    /// Clears the bits of these slots, and returns the previous word.
    fn clear(&self, slots: u32) -> u32 {
        // AcqRel: pairs with the other end's `slots`, `clear` and `leave`, in both directions.
        self.word().map_or(0, |word| word.fetch_and(!slots, Ordering::AcqRel))
    }

    /// Gives up the link, and returns the bits that this has cleared. The other array inherits those slots.
    #[inline]
    fn leave(&mut self) -> u32 {
        let link = self.0.load(Ordering::Relaxed); // Relaxed: the access is exclusive
        let Some(word) = self.word() else { return 0 };
        // Acquire and AcqRel: as in `slots` and `clear`. The load saves a locked instruction if the other array has left.
        let before = if word.load(Ordering::Acquire) == 0 { 0 } else { word.swap(0, Ordering::AcqRel) };
        *self = LinkEnd::none();

        if before == 0 {
            // SAFETY: the link came from `Box::into_raw`. The other array has left it, and this end no longer points to it.
            drop(unsafe { Box::from_raw(link) });
        }
        before & ALL_SLOTS
    }
}
