//! The root of the index. It holds the current table, and links to cleared tables while readers still need them.
//!
//! ```text
//!  steady state       root -> R1
//!  clear in flight    root -> R2 { since: 0, before: R1 }          readers use R1
//!  cleared at 8       root -> R2 { since: 8, before: R1 }          readers at 8 and later use R2
//!  pruned             root -> R2                                   no reader is below 8; R1 is retired
//!
//!  rehashing          root -> R1 { next: K }                       the keys of moved buckets are in K
//!  rehashed           root -> K                                    R1 is retired, its records remain
//! ```
//!
//! Roots version the entire table in the way that nodes version one key (see `version`). The chain only changes under
//! the index's `change` lock. Storing `since` is the commit point of a clear.

use std::ptr::null_mut;
use std::sync::Arc;

use kvd_types::Revision;

use super::bucket::Bucket;
use super::hash::{Hashed, Hashing};
use super::ordered::OrderedIndex;
use super::rehash;
use super::segment::SegmentWord;
use super::table::{SegmentLimits, Table};
use super::version::{Horizon, Newest, ReadPoints};
use crate::memory::reclaim::{Garbage, Guard};
use crate::stats::Totals;
use crate::sync::{AtomicPtr, AtomicU64, Ordering, injectable};

/// The table of all keys written since a clear.
#[repr(align(64))]
pub(crate) struct Root {
    /// The root that the clear replaced, or null once no reader needs it. It is written with Release and read with
    /// Acquire.
    before: AtomicPtr<Root>,
    /// The revision of the clear that created this root, or 0. Stored with Release under the sequencer lock, and loaded
    /// with Acquire.
    since: AtomicU64,
    pub(super) table: Table,
    /// Whether the table uses the keyed hash.
    pub(super) is_keyed: bool,
    /// The destination of a running rehash, or null. Stored with Release and loaded with Acquire.
    next: AtomicPtr<Root>,
    /// All buckets below this hash have moved to `next`; `u64::MAX` means all buckets. Release and Acquire ensure that
    /// a thread that reads the bound also sees the moves.
    pub(super) moved_below: AtomicU64,
    /// A hash in the most recently flooded bucket, which is migrated first.
    pub(super) flooded: AtomicU64,
    /// The bytes used by older versions. The counter is shared with `next`, because a version counted in one root may
    /// be freed in the other.
    held: Arc<AtomicU64>,
    /// The table's keys in byte order. It is shared with `next`, because a rehash does not change the keys.
    pub(super) ordered: Arc<OrderedIndex>,
    /// The data sizes at the time when this root was cleared. It is a standard mutex even in model checker builds,
    /// because it synchronizes no other data.
    cleared: std::sync::Mutex<Totals>,
}

/// The location of a key in the index.
#[derive(Clone, Copy)]
pub(super) struct Location<'g> {
    pub(super) root: &'g Root,
    /// The key's hash in this root.
    pub(super) hash: u64,
    pub(super) segment: SegmentWord,
    pub(super) bucket: &'g Bucket,
}

impl Root {
    pub(super) fn new(limits: SegmentLimits, is_keyed: bool) -> Box<Root> {
        Root::counting(Table::new(limits), is_keyed, Arc::new(AtomicU64::new(0)), Arc::default())
    }

    /// Creates a root presized for loading at least `keys` keys.
    pub(super) fn to_load(limits: SegmentLimits, keys: u64) -> Box<Root> {
        Root::counting(Table::to_load(limits, keys), false, Arc::new(AtomicU64::new(0)), Arc::default())
    }

    /// Creates the destination root for a rehash. It inherits `since`, which is final because keys only move after the
    /// clear has committed.
    pub(super) fn successor(&self, limits: SegmentLimits) -> Box<Root> {
        let next = Root::counting(Table::new(limits), true, Arc::clone(&self.held), Arc::clone(&self.ordered));
        // Relaxed: the new root is published by the store in `set_next`.
        next.since.store(self.since.load(Ordering::Relaxed), Ordering::Relaxed);
        next
    }

    fn counting(table: Table, is_keyed: bool, held: Arc<AtomicU64>, ordered: Arc<OrderedIndex>) -> Box<Root> {
        Box::new(Root {
            before: AtomicPtr::new(null_mut()),
            since: AtomicU64::new(0),
            table,
            is_keyed,
            next: AtomicPtr::new(null_mut()),
            moved_below: AtomicU64::new(0),
            flooded: AtomicU64::new(rehash::NONE),
            held,
            ordered,
            cleared: std::sync::Mutex::default(),
        })
    }

    /// Locates `key` in this root, or in the next root if its bucket was rehashed. Performs only loads.
    #[inline]
    pub(super) fn locate<'g>(&'g self, key: Hashed<'_>, hashing: &Hashing, guard: &'g Guard<'_>) -> Location<'g> {
        let location = self.locate_in_directory(key, hashing, guard);
        if location.bucket.is_moved() { self.locate_moved(key, location.hash, hashing, guard) } else { location }
    }

    /// Locates `key` in this root's directory, without checking whether its bucket has moved.
    #[inline(always)]
    pub(super) fn locate_in_directory<'g>(
        &'g self,
        key: Hashed<'_>,
        hashing: &Hashing,
        guard: &'g Guard<'_>,
    ) -> Location<'g> {
        let hash = hashing.hash_for(key, self.is_keyed);
        let (segment, bucket) = self.table.locate_in_directory(hash, guard);
        Location { root: self, hash, segment, bucket }
    }

    /// Locates a key whose bucket has moved.
    #[cold]
    fn locate_moved<'g>(&'g self, key: Hashed<'_>, hash: u64, hashing: &Hashing, guard: &'g Guard<'_>) -> Location<'g> {
        match self.table.locate(hash, guard) {
            Some((segment, bucket)) => Location { root: self, hash, segment, bucket },
            None => {
                let next = self.next(guard).expect("a bucket moves only once there is a next root");
                next.locate(key, hashing, guard)
            }
        }
    }

    /// Returns the destination of the running rehash, if any.
    #[inline]
    pub(super) fn next<'g>(&'g self, _guard: &'g Guard<'_>) -> Option<&'g Root> {
        // SAFETY: the pointer is null or a live root that is not retired before `self`, which the guard protects.
        // Acquire: pairs with the atomic store in `set_next`.
        unsafe { self.next.load(Ordering::Acquire).as_ref() }
    }

    /// Publishes the destination of a rehash. May be called only once.
    pub(super) fn set_next(&self, next: Box<Root>) {
        self.next.store(Box::into_raw(next), Ordering::Release); // Release: pairs with the load in `next`
    }

    /// Returns the root that the last clear replaced, if readers may still need it.
    #[inline]
    fn before<'g>(&'g self, _guard: &'g Guard<'_>) -> Option<&'g Root> {
        // SAFETY: the pointer is null or a root that the guard keeps allocated. Acquire: pairs with the atomic stores
        // in `install` and `prune`.
        unsafe { self.before.load(Ordering::Acquire).as_ref() }
    }

    /// Returns whether a cleared root is still kept for readers.
    pub(super) fn has_before(&self) -> bool {
        !self.before.load(Ordering::Relaxed).is_null() // Relaxed: a stale value is harmless
    }

    /// Commits the clear that created this root, and records the sizes of the cleared root. Requires the sequencer
    /// lock.
    pub(crate) fn set_since(&self, revision: Revision, sizes: Totals, guard: &Guard<'_>) {
        if let Some(before) = self.before(guard) {
            *before.cleared() = sizes;
        }
        self.since.store(revision.0, injectable(Ordering::Release)); // Release: pairs with the load in `resolve`
    }

    /// Returns the revision of the clear that created this root, or 0 if there was none.
    pub(crate) fn since(&self) -> Revision {
        Revision(self.since.load(Ordering::Acquire)) // Acquire: pairs with the atomic store in `set_since`
    }

    /// Returns the revision of the clear that created this root, as long as the cleared root is kept. The cleared root is pruned
    /// only after that clear has left the sequencer.
    #[inline]
    pub(crate) fn recent_clear(&self, guard: &Guard<'_>) -> Option<Revision> {
        self.before(guard).map(|_| self.since())
    }

    /// Returns the size of the table in bytes, including its ordered index and the destination of a running rehash.
    pub(super) fn index_bytes(&self, guard: &Guard<'_>) -> u64 {
        self.table.bytes() + self.ordered.bytes() + self.next(guard).map_or(0, |next| next.table.bytes())
    }

    /// Adds `kept` bytes to, and subtracts `freed` bytes from, the size of older versions.
    pub(super) fn count_held(&self, kept: u64, freed: u64) {
        // The old version is usually freed immediately. Skip the write then, because all writers share this cache line.
        if kept != freed {
            self.held.fetch_add(kept.wrapping_sub(freed), Ordering::Relaxed); // Relaxed: the value is only a statistic
        }
    }

    /// Returns the bytes used by older versions and by cleared roots that are still kept.
    pub(super) fn held_bytes(&self, guard: &Guard<'_>) -> u64 {
        let mut bytes = self.held.load(Ordering::Relaxed); // Relaxed: the value is only a statistic
        let mut root = self;
        while let Some(before) = root.before(guard) {
            bytes += before.all_bytes(guard);
            root = before;
        }
        bytes
    }

    /// Returns the number of bytes that freeing this cleared root releases.
    fn all_bytes(&self, guard: &Guard<'_>) -> u64 {
        // Read the data size in its own statement, so that the mutex is released before the atomic loads.
        let data_bytes = self.cleared().data_bytes();
        data_bytes + self.index_bytes(guard) + self.held.load(Ordering::Relaxed) // Relaxed: the value is only a statistic
    }

    fn cleared(&self) -> std::sync::MutexGuard<'_, Totals> {
        self.cleared.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Prepares `next` to replace this fully migrated root by giving it the chain of cleared roots, and returns it.
    pub(super) fn promote_next(&self, guard: &Guard<'_>) -> *mut Root {
        let next = self.next(guard).expect("a rehashed root has a successor");
        // Relaxed: these pointers only change under the `change` lock, and storing the root publishes them.
        next.before.store(self.before.load(Ordering::Relaxed), Ordering::Relaxed);
        self.next.load(Ordering::Relaxed) // Relaxed: the `change` lock protects this pointer
    }

    /// Unlinks the cleared roots that no read point needs, as `version::prune` does with nodes, and hands them to `retire`.
    pub(super) fn prune(&self, points: &ReadPoints, guard: &Guard<'_>, mut retire: impl FnMut(Garbage)) {
        let mut successor = self;
        while let Some(before) = successor.before(guard) {
            // Acquire: pairs with the atomic store in `set_since`.
            let from = before.since.load(Ordering::Acquire);
            let to = successor.since.load(Ordering::Acquire); // Acquire: pairs with `set_since`
            if points.need(from, to) {
                successor = before;
                continue;
            }

            let bytes = before.all_bytes(guard);
            let older = before.before.load(Ordering::Relaxed); // Relaxed: the `change` lock protects this pointer
            let unlinked = successor.before.swap(older, Ordering::AcqRel); // AcqRel: pairs with the load in `before`
            let next = before.next.load(Ordering::Relaxed); // no rehash starts in a cleared root
            retire(RetiredRoots::garbage([unlinked, next].into_iter().filter(|root| !root.is_null()).collect(), bytes));
        }
    }

    /// Converts an unlinked root to garbage. Its `before` and `next` roots are not freed, because they are owned
    /// elsewhere.
    pub(super) fn into_garbage(root: *mut Root, bytes: u64) -> Garbage {
        RetiredRoots::garbage(vec![root], bytes)
    }

    /// Frees a root, all roots linked from it, and all their records.
    ///
    /// # Safety
    /// The root must be unreachable.
    pub(super) unsafe fn free_all(root: *mut Root) {
        let mut roots = Vec::new();
        let mut last = root;
        // SAFETY: the caller has exclusive access, and every link is null or points to a live root.
        while let Some(root) = unsafe { last.as_ref() } {
            let next = root.next.load(Ordering::Acquire); // Acquire: pairs with the atomic store in `set_next`
            roots.extend([last, next].iter().filter(|root| !root.is_null()));
            last = root.before.load(Ordering::Acquire); // Acquire: pairs with the atomic stores in `install` and `prune`
        }

        let mut retired = RetiredRoots { roots, from: 0 };
        while retired.free_piece().is_some() {}
    }
}

/// Returns the root that is visible at `horizon`. Wait-free.
#[inline]
pub(super) fn resolve<'g>(slot: &AtomicPtr<Root>, horizon: impl Horizon, guard: &'g Guard<'_>) -> &'g Root {
    // SAFETY: the pointer is never null. An unlinked root is retired, not freed, so the guard keeps it allocated.
    // Acquire: pairs with the atomic stores in `install` and `replace`.
    let root: &'g Root = unsafe { &*slot.load(Ordering::Acquire) };
    match root.before(guard) {
        None => root,
        Some(before) => resolve_cleared(root, before, horizon, guard),
    }
}

/// Resolves the visible root while cleared roots are still linked.
#[cold]
fn resolve_cleared<'g>(
    mut root: &'g Root,
    mut before: &'g Root,
    horizon: impl Horizon,
    guard: &'g Guard<'_>,
) -> &'g Root {
    loop {
        // Load `since` after `before`. The pointer to the older root is only valid for this reader if the clear is
        // still invisible after it was loaded.
        let since = root.since.load(Ordering::Acquire); // Acquire: pairs with the atomic store in `set_since`
        if since != 0 && horizon.sees(since) {
            return root;
        }
        root = before;
        match root.before(guard) {
            None => return root,
            Some(older) => before = older,
        }
    }
}

/// Returns the root that commits modify.
#[inline]
pub(super) fn newest<'g>(slot: &AtomicPtr<Root>, guard: &'g Guard<'_>) -> &'g Root {
    resolve(slot, Newest, guard)
}

/// Starts a clear by installing the empty root `new` in front of the current root.
pub(super) fn install<'g>(slot: &AtomicPtr<Root>, new: Box<Root>, _guard: &'g Guard<'_>) -> &'g Root {
    // Relaxed: the root pointer only changes under the `change` lock, and the Release write to `slot` publishes
    // `before`.
    new.before.store(slot.load(Ordering::Relaxed), Ordering::Relaxed);
    let new = Box::into_raw(new);
    slot.store(new, injectable(Ordering::Release)); // Release: pairs with the load in `resolve`
    // SAFETY: the root is live. Once unlinked it is retired, not freed, so the guard keeps it allocated.
    unsafe { &*new }
}

/// Replaces the newest root with `new` and returns the old root.
pub(super) fn replace(slot: &AtomicPtr<Root>, new: *mut Root) -> *mut Root {
    slot.swap(new, Ordering::AcqRel) // AcqRel: pairs with the load in `resolve`
}

/// Undoes a clear that was aborted before it got a revision. Returns the unlinked root.
pub(super) fn undo(slot: &AtomicPtr<Root>, installed: &Root) -> *mut Root {
    replace(slot, installed.before.load(Ordering::Relaxed)) // Relaxed: the `change` lock protects this pointer
}

/// Discards the newest clear, which must not be visible. `data_bytes` is the size of the data written since the clear.
/// Returns the sizes of the restored root.
pub(super) fn discard_clear(
    slot: &AtomicPtr<Root>,
    data_bytes: u64,
    guard: &Guard<'_>,
    mut retire: impl FnMut(Garbage),
) -> Totals {
    let cleared = newest(slot, guard);
    let before = cleared.before(guard).expect("the root before an invisible clear is still linked");
    let bytes = data_bytes + cleared.all_bytes(guard);
    let next = cleared.next.load(Ordering::Relaxed); // Relaxed: the `change` lock protects this pointer
    let unlinked = undo(slot, cleared);
    retire(RetiredRoots::garbage([unlinked, next].into_iter().filter(|root| !root.is_null()).collect(), bytes));
    *before.cleared()
}

/// Unreachable roots that are being freed incrementally.
struct RetiredRoots {
    roots: Vec<*mut Root>,
    /// The index of the directory entry, in the last of `roots`, at which freeing resumes.
    from: usize,
}

impl RetiredRoots {
    fn garbage(roots: Vec<*mut Root>, bytes: u64) -> Garbage {
        let boxed = Box::into_raw(Box::new(RetiredRoots { roots, from: 0 })).cast();
        // SAFETY: the caller has unlinked the roots; `free_retired_roots` frees them on any thread.
        unsafe { Garbage::new(boxed, free_retired_roots, bytes) }
    }

    /// Frees a few thousand keys and returns their size in bytes, or `None` when nothing is left.
    fn free_piece(&mut self) -> Option<u64> {
        let root = *self.roots.last()?;
        // SAFETY: the root is unreachable, because it was unlinked and two epochs have passed.
        let retired = unsafe { &mut *root };
        // SAFETY: the table is unreachable, like its root.
        if let Some((from, bytes)) = unsafe { retired.table.free_piece(self.from) } {
            self.from = from;
            return Some(bytes);
        }

        self.roots.pop();
        self.from = 0;
        // SAFETY: the root came from a `Box`, and its table is already freed.
        drop(unsafe { Box::from_raw(root) });
        Some(0)
    }
}

/// # Safety
/// `pointer` must be a boxed `RetiredRoots` whose roots are unreachable.
unsafe fn free_retired_roots(pointer: *mut ()) -> Option<u64> {
    let pointer = pointer.cast::<RetiredRoots>();
    // SAFETY: `garbage` boxed the value, and only this thread has access to it.
    let freed = unsafe { &mut *pointer }.free_piece();
    if freed.is_none() {
        // SAFETY: `garbage` boxed the value, and it is not used again after `None` is returned.
        drop(unsafe { Box::from_raw(pointer) });
    }
    freed
}
