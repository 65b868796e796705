//! The index: a concurrent extendible hash table made of a directory, segments, buckets and slots.
//!
//! # Lookup
//!
//! | Step | Loads | CPU cache |
//! |---|---|---|
//! | Hash the key | | |
//! | Resolve the root, which holds the table since the last clear | 3 words | Hit |
//! | Load the segment's directory entry | 8 bytes per about 200 keys | Hit |
//! | Compare a 16-bit tag with the bucket's seven slots | One line | Miss |
//! | Compare the key in the record and read the value | One line or more | Miss |
//!
//! Readers only perform loads. Their epoch guard keeps the memory allocated (see `reclaim`), and `version` selects the
//! version that they see.

mod bucket;
mod clear;
mod collection_tail;
mod discard;
mod earliest;
mod expiry_alarm;
mod hash;
mod history;
mod ordered;
mod presize;
mod prune;
mod record;
mod rehash;
mod relocate;
mod resize;
mod root;
mod scan;
mod search;
mod segment;
mod table;
mod target;
mod version;
mod word;

use std::sync::Arc;

use bucket::Bucket;
pub(crate) use collection_tail::sweep_time;
pub(crate) use earliest::Earliest;
pub(crate) use expiry_alarm::ExpiryAlarm;
pub(crate) use hash::Hashed;
use hash::Hashing;
pub(crate) use history::{Content, HistoryLimits, HistoryVersion, KeyHistory};
pub(crate) use ordered::{KeyLog, OrderedIndex};
use presize::ResizeSwitch;
pub(crate) use prune::{HeldBytes, Pruner};
pub(crate) use record::{EXPIRES_AT_MS_MAX, OwnedRecord, Record, SHAREABLE_BYTES_MIN, SHARED_BYTES};
pub(crate) use resize::KEY_BYTES;
use resize::Step;
use root::Location;
pub(crate) use root::Root;
pub(crate) use scan::{Expired, Reordered};
pub(crate) use table::SegmentLimits;
pub(crate) use target::{CompactTarget, HomeBucket, PREFETCH_DISTANCE, Target, prefetch_ahead, prefetch_installed};
pub(crate) use version::{At, Change, Commit, Horizon, NODE_BYTES, Newest, ReadPoints, Version};
pub(crate) use word::{Removal, Word};

use crate::memory::reclaim::{Guard, Trash};
use crate::request_thread;
use crate::sync::{AtomicBool, AtomicPtr, AtomicU64, Mutex, Ordering, Padded, lock};
use kvd_failpoints::failpoint;
use kvd_platform::prefetch;
use kvd_types::{Database, Revision};

/// The hash index of one database.
pub(crate) struct Index {
    pub(crate) database: Database,
    /// The newest root. It is written with Release under the `change` lock, and read with Acquire.
    root: AtomicPtr<Root>,
    /// The lock for changing the root pointer or the links between roots.
    change: Mutex<()>,
    hashing: Hashing,
    limits: SegmentLimits,
    /// Whether any key was ever given an expiry. If not, the sweep has nothing to do.
    expires: AtomicBool,
    /// Shared by the store's indexes.
    expiry_alarm: Arc<ExpiryAlarm>,
    /// Held shared while a segment's expiry bound is recomputed, because the bound is too high meanwhile. It is a standard lock
    /// even in model checker builds, which never take it exclusively.
    recomputing: Padded<std::sync::RwLock<()>>,
    /// The number of rehashes started because of hash flooding.
    rekeyed: AtomicU64,
    /// The oldest read point at the time when cleared roots were last pruned.
    pruned_at: AtomicU64,
    /// The switch that pauses resizing, so that a large commit can lock all its buckets while other writers insert
    /// keys.
    resizing: ResizeSwitch,
}

/// The result of a lookup, with enough state to detect a later change.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'g> {
    pub(crate) version: Option<Version<'g>>,
    bucket: &'g Bucket,
    changes: u64,
}

impl Index {
    /// Creates an empty index. With `to_load`, it stays sized for that many keys until
    /// [`end_loading`](Index::end_loading).
    pub(crate) fn new(
        database: Database,
        limits: SegmentLimits,
        hash_key: [u64; 2],
        to_load: Option<u64>,
        expiry_alarm: Arc<ExpiryAlarm>,
    ) -> Index {
        let root = to_load.map_or_else(|| Root::new(limits, false), |keys| Root::to_load(limits, keys));
        Index {
            database,
            root: AtomicPtr::new(Box::into_raw(root)),
            change: Mutex::new(()),
            // Hash each database differently, so that keys copied in another database's scan order do not cluster here.
            hashing: Hashing::new([hash_key[0], hash_key[1] ^ u64::from(database.number())]),
            limits,
            expires: AtomicBool::new(false),
            expiry_alarm,
            recomputing: Padded::default(),
            rekeyed: AtomicU64::new(0),
            pruned_at: AtomicU64::new(u64::MAX),
            resizing: ResizeSwitch::default(),
        }
    }

    /// Ends bulk loading and restores the normal load factor limits.
    pub(crate) fn end_loading(&self, guard: &Guard<'_>) {
        self.newest(guard).table.end_loading(guard);
    }

    #[inline]
    pub(crate) fn hash<'k>(&self, key: &'k [u8]) -> Hashed<'k> {
        self.hashing.hash(key)
    }

    pub(crate) fn has_expiries(&self) -> bool {
        self.expires.load(Ordering::Relaxed) // Relaxed: a stale value is harmless
    }

    /// Returns the size of the index in bytes, excluding records.
    pub(crate) fn bytes(&self, guard: &Guard<'_>) -> u64 {
        self.newest(guard).index_bytes(guard)
    }

    /// Returns the bytes used by older versions and by cleared data that readers still need.
    pub(crate) fn held_bytes(&self, guard: &Guard<'_>) -> u64 {
        self.newest(guard).held_bytes(guard)
    }

    /// Returns the revision of the latest clear, or 0 if there was none.
    pub(crate) fn cleared_at(&self, guard: &Guard<'_>) -> Revision {
        self.newest(guard).since()
    }

    /// Returns the root that commits modify. A commit must confirm it with `is_newest` under the sequencer lock.
    #[inline]
    pub(crate) fn newest<'g>(&self, guard: &'g Guard<'_>) -> &'g Root {
        root::newest(&self.root, guard)
    }

    #[inline]
    fn locate<'g>(&self, key: Hashed<'_>, horizon: impl Horizon, guard: &'g Guard<'_>) -> Location<'g> {
        let root = root::resolve(&self.root, horizon, guard);
        failpoint!(IgnoreMoved, return root.locate_in_directory(key, &self.hashing, guard));
        root.locate(key, &self.hashing, guard)
    }

    /// Returns the version of `key` that is visible at `horizon`. Performs only loads.
    #[inline(always)]
    pub(crate) fn get<'g>(&self, key: Hashed<'_>, horizon: impl Horizon, guard: &'g Guard<'_>) -> Option<Version<'g>> {
        let Location { root, bucket, hash, .. } = self.locate(key, horizon, guard);
        if failpoint!(MovedTakenForMissing) && root.is_keyed != self.newest(guard).is_keyed {
            return None;
        }
        match bucket.find_plain(Word::tag_of(hash), key.key(), guard) {
            Some(record) => version::plain(record, horizon),
            None => get_slowly(bucket, hash, key, horizon, guard),
        }
    }

    /// Like `get`, but also records the bucket's change counter, so that a second lookup can detect an insert and
    /// delete in between.
    #[inline(always)]
    pub(crate) fn lookup<'g>(&self, key: Hashed<'_>, horizon: impl Horizon, guard: &'g Guard<'_>) -> Lookup<'g> {
        let Location { bucket, hash, .. } = self.locate(key, horizon, guard);
        // Load the counter before the slots. A writer increments it on unlock, after changing the slots.
        let changes = bucket.changes();
        let version = match bucket.find_plain(Word::tag_of(hash), key.key(), guard) {
            Some(record) => version::plain(record, horizon),
            None => get_slowly(bucket, hash, key, horizon, guard),
        };
        Lookup { version, bucket, changes }
    }

    /// Locks the home bucket of `key`.
    pub(crate) fn lock<'g>(&self, root: &'g Root, key: Hashed<'_>, guard: &'g Guard<'_>) -> HomeBucket<'g> {
        request_thread::assert_may_block();
        self.lock_or_give_up(root, key, guard).expect("only a request thread gives up")
    }

    /// Works like [`Index::lock`], but returns `None` instead of parking a request thread.
    pub(crate) fn lock_or_give_up<'g>(
        &self,
        root: &'g Root,
        key: Hashed<'_>,
        guard: &'g Guard<'_>,
    ) -> Option<HomeBucket<'g>> {
        loop {
            let Location { root, segment, bucket, .. } = root.locate(key, &self.hashing, guard);
            let locked = bucket.lock()?;
            if !bucket.is_moved() {
                return Some(HomeBucket { locked, segment, root });
            }
        }
    }

    /// Locks the home bucket of `key`, unless that requires waiting or the bucket has just moved.
    #[inline]
    pub(crate) fn try_lock<'g>(&self, root: &'g Root, key: Hashed<'_>, guard: &'g Guard<'_>) -> Option<HomeBucket<'g>> {
        failpoint!(PassWaitsForLocks, return Some(self.lock(root, key, guard)));
        let Location { root, segment, bucket, .. } = root.locate(key, &self.hashing, guard);
        let locked = bucket.try_lock()?;
        (!bucket.is_moved()).then_some(HomeBucket { locked, segment, root })
    }

    /// Locks the distinct home buckets of `keys` in address order. The second result maps each key to the index of its
    /// bucket. Returns `None` instead of parking a request thread.
    pub(crate) fn lock_many<'g>(
        &self,
        root: &'g Root,
        keys: &[Hashed<'_>],
        guard: &'g Guard<'_>,
    ) -> Option<(Vec<HomeBucket<'g>>, Vec<usize>)> {
        let mut pause = None;
        'again: loop {
            let locate = |(at, key): (usize, &Hashed<'_>)| {
                if let Some(later) = keys.get(at + 2 * PREFETCH_DISTANCE) {
                    root.table.prefetch(later.fast(), guard);
                }
                let Location { root, segment, bucket, .. } = root.locate(*key, &self.hashing, guard);
                (bucket, segment, root, at)
            };
            let mut homes: Vec<_> = keys.iter().enumerate().map(locate).collect();
            homes.sort_unstable_by_key(|(bucket, ..)| bucket.address());

            let mut buckets: Vec<HomeBucket<'g>> = Vec::with_capacity(homes.len());
            let mut bucket_of = vec![0; homes.len()];
            for (position, &(bucket, segment, root, at)) in homes.iter().enumerate() {
                if let Some(&(later, _, _, later_at)) = homes.get(position + PREFETCH_DISTANCE) {
                    prefetch(std::ptr::from_ref(later).cast());
                    prefetch(std::ptr::from_ref(&bucket_of[later_at]).cast());
                }
                if buckets.last().is_none_or(|last| !std::ptr::eq(last.locked.bucket, bucket)) {
                    let locked = bucket.lock()?;
                    if bucket.is_moved() {
                        pause = pause.or_else(|| self.resizing.pause_for(keys.len()));
                        continue 'again;
                    }
                    buckets.push(HomeBucket { locked, segment, root });
                }
                bucket_of[at] = buckets.len() - 1;
            }
            return Some((buckets, bucket_of));
        }
    }

    /// Returns whether `root` is still the newest root. Commits check this under the sequencer lock.
    #[inline]
    pub(crate) fn is_newest(&self, root: &Root, guard: &Guard<'_>) -> bool {
        std::ptr::eq(self.newest(guard), root) || failpoint!(RootNotChecked)
    }

    /// Resizes the segments of these keys where needed. No lock may be held.
    pub(crate) fn resize_due(&self, keys: &[Hashed<'_>], guard: &Guard<'_>, trash: &mut Trash) {
        // Resize round-robin. Finishing one segment's splits first would enlarge the directory for only a few segments.
        let mut resize = |key: &Hashed<'_>| {
            let root = self.newest(guard);
            let is_due = |root: &Root, segment| root.table.is_resize_due(segment, guard);
            // The directory answers without loading the key's bucket.
            if root.next(guard).is_none()
                && !is_due(root, root.table.segment(self.hashing.hash_for(*key, root.is_keyed), guard))
            {
                return false;
            }

            let Location { root, segment, hash, .. } = self.locate(*key, Newest, guard);
            is_due(root, segment) && self.resize_step(root, hash, guard, trash) == Step::Again
        };
        while keys.iter().fold(false, |again, key| resize(key) | again) {}
    }

    #[cold]
    fn resize(&self, root: &Root, hash: u64, guard: &Guard<'_>, trash: &mut Trash) {
        while self.resize_step(root, hash, guard, trash) == Step::Again {}
    }

    fn resize_step(&self, root: &Root, hash: u64, guard: &Guard<'_>, trash: &mut Trash) -> Step {
        if self.resizing.is_paused() {
            return Step::Done;
        }
        let hash_of = |record: Record<'_>| self.hashing.hash_for(self.hash(record.key()), root.is_keyed);
        let step = root.table.resize(hash, &hash_of, guard, trash);
        if step == Step::Flooded && !root.is_keyed {
            root.flooded.store(hash, Ordering::Relaxed); // Relaxed: this only picks the first bucket to rehash
            self.begin_rekey(root, guard);
        }
        step
    }

    /// Returns whether cleared roots exist and the oldest read point has changed since they were last pruned.
    pub(crate) fn is_pruning_due(&self, oldest_read_point: impl FnOnce() -> u64, guard: &Guard<'_>) -> bool {
        // Relaxed: the value only decides whether to attempt pruning.
        self.newest(guard).has_before() && self.pruned_at.load(Ordering::Relaxed) != oldest_read_point()
    }

    /// Retires the cleared roots that no reader needs. `copy_points` fetches the read points under the `change` lock, so
    /// that no clear can happen after they are taken.
    pub(crate) fn prune_roots(
        &self,
        points: &mut ReadPoints,
        copy_points: impl FnOnce(&mut ReadPoints),
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) {
        let _change = lock(&self.change);
        copy_points(points);
        self.pruned_at.store(points.oldest(), Ordering::Relaxed); // Relaxed: a stale value is harmless
        self.newest(guard).prune(points, guard, |root| trash.retire(root));
    }
}

impl Drop for Index {
    fn drop(&mut self) {
        // SAFETY: the store is being dropped, so the roots are unreachable. Acquire: pairs with the atomic stores in
        // `root`.
        unsafe { Root::free_all(self.root.load(Ordering::Acquire)) };
    }
}

/// Looks up a key that the fast path missed: it is absent, has several versions, or is not in the first matching slot.
#[cold]
fn get_slowly<'g>(
    bucket: &Bucket,
    hash: u64,
    key: Hashed<'_>,
    horizon: impl Horizon,
    guard: &'g Guard<'_>,
) -> Option<Version<'g>> {
    version::resolve(bucket.find(Word::tag_of(hash), key.key(), guard), horizon, guard)
}

impl Lookup<'_> {
    /// Returns whether two lookups found the same record, or both found nothing in an unchanged bucket.
    pub(crate) fn is_same(&self, later: &Lookup<'_>) -> bool {
        match (&self.version, &later.version) {
            (Some(first), Some(second)) => first.record.is_same(second.record) && first.revision == second.revision,
            (None, None) if failpoint!(AbsentByEmptiness) => true,
            (None, None) => {
                std::ptr::eq(self.bucket, later.bucket) && Bucket::is_unchanged(self.changes, later.changes)
            }
            _ => false,
        }
    }

    /// Reloads the bucket's change counter after its slots were read. The second of two compared lookups must do this
    /// to detect concurrent writes.
    pub(crate) fn recount(mut self) -> Self {
        self.changes = self.bucket.changes();
        self
    }
}
