//! Incremental rehashing into a table that uses the keyed hash, after `resize` has detected hash flooding. Each bucket
//! moves as follows:
//!
//! 1. Lock the old bucket and the new buckets of its keys, in address order. This excludes commits but not readers.
//! 2. Copy every word, including version nodes, to its new bucket with its new tag.
//! 3. Schedule keys that have older versions for pruning under their new hash.
//! 4. Mark the old bucket as moved. A reader that sees the mark continues in the next root, where the copy is complete.
//! 5. Unlock. After the last bucket, replace the root and retire the old one.
//!
//! A key always has exactly one home bucket: the old one until it is marked, then the new one. The old words stay in
//! place for readers that started earlier.

use kvd_failpoints::failpoint;
use kvd_types::Revision;

use super::bucket::{self, Bucket, Locked};
use super::root::{self, Root};
use super::segment::SegmentWord;
use super::word::Word;
use super::{Horizon, Index, version};
use crate::memory::reclaim::{Guard, Trash};
use crate::request_thread;
use crate::sync::{Ordering, lock};

/// The value of `moved_below` when all buckets have moved.
pub(super) const ALL_MOVED: u64 = u64::MAX;

/// The value of `flooded` when no bucket is flooded.
pub(super) const NONE: u64 = u64::MAX;

/// A key being migrated, with its destination.
struct Moving<'g> {
    word: Word,
    /// The key's hash in the next root.
    hash: u64,
    segment: SegmentWord,
    bucket: &'g Bucket,
}

impl Index {
    /// Starts a rehash with the keyed hash, unless one is running or `root` is no longer the newest root.
    pub(super) fn begin_rekey(&self, root: &Root, guard: &Guard<'_>) {
        let _change = lock(&self.change);
        if root.next(guard).is_none() && std::ptr::eq(self.newest(guard), root) {
            root.set_next(root.successor(self.limits));
            self.rekeyed.fetch_add(1, Ordering::Relaxed); // Relaxed: the value is only a statistic
        }
    }

    /// Starts a rehash with the keyed hash even if no flooding was detected.
    pub(crate) fn rekey(&self, guard: &Guard<'_>) {
        loop {
            let root = self.newest(guard);
            if root.is_keyed || root.next(guard).is_some() {
                return;
            }
            self.begin_rekey(root, guard);
        }
    }

    /// Returns the number of rehashes started.
    pub(crate) fn rekeyed(&self) -> u64 {
        self.rekeyed.load(Ordering::Relaxed) // Relaxed: the value is only a statistic
    }

    /// Migrates up to `buckets` buckets if the root at `horizon` is being rehashed. Returns whether more remain. No
    /// lock may be held.
    ///
    /// `note` receives the revision and new hash of each key that needs pruning, and whether the key is deleted.
    #[inline]
    pub(crate) fn move_some(
        &self,
        horizon: impl Horizon,
        buckets: usize,
        mut note: impl FnMut(Revision, u64, bool),
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) -> bool {
        let root = root::resolve(&self.root, horizon, guard);
        let Some(next) = root.next(guard) else { return false };
        // Moving a bucket can require a wait for its lock.
        if request_thread::is_current() {
            return true;
        }

        // Relaxed: buckets can move in any order. Moving the flooded bucket first is only an optimization.
        let flooded = root.flooded.swap(NONE, Ordering::Relaxed);
        if flooded != NONE {
            self.move_bucket(root, next, flooded, &mut note, guard, trash);
        }

        for _ in 0..buckets {
            let from = root.moved_below.load(Ordering::Acquire); // Acquire: pairs with the exchange below
            if from == ALL_MOVED {
                self.end_rekey(root, guard, trash);
                return false;
            }
            let below = self.move_bucket(root, next, from, &mut note, guard, trash).unwrap_or(ALL_MOVED);
            // AcqRel: pairs with the load above, so that a thread that reads this bound sees all buckets below it as
            // moved.
            root.moved_below.fetch_max(below, Ordering::AcqRel);
        }
        true
    }

    /// Migrates the bucket of `hash`. Returns the first hash of the following bucket, if there is one.
    fn move_bucket(
        &self,
        root: &Root,
        next: &Root,
        hash: u64,
        note: &mut impl FnMut(Revision, u64, bool),
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) -> Option<u64> {
        loop {
            let (segment, bucket) = root.table.locate_newest(hash, guard);
            let end = segment.next_hash(segment.index_of(hash), guard);
            if bucket.is_moved() {
                match segment.forward(hash, guard) {
                    // The segment was just resized, so the keys are in a newer segment of the same table.
                    Some(_) => continue,
                    None => return end,
                }
            }

            let planned = self.keys_to_move(bucket, next, guard);
            let destinations = planned.iter().map(|key| key.bucket);
            let Some(locks) = bucket::lock_all(destinations.chain([bucket]).collect()) else { continue };
            // A key inserted before the locks were taken may need a bucket that is not locked.
            let keys = self.keys_to_move(bucket, next, guard);
            if keys.iter().any(|key| lock_of(key.bucket, &locks).is_none()) {
                continue;
            }

            let old = lock_of(bucket, &locks).expect("the old bucket is locked");
            failpoint!(MovedBeforeStored, old.set_moved());
            for key in &keys {
                let destination = lock_of(key.bucket, &locks).expect("all destination buckets are locked");
                self.store_moved(next, key, destination, note, guard);
            }
            old.set_moved();
            drop(locks);

            for key in keys {
                if next.table.is_resize_due(key.segment, guard) {
                    self.resize(next, key.hash, guard, trash);
                }
            }
            return end;
        }
    }

    /// Lists the keys in `bucket` with their destinations in `next`.
    fn keys_to_move<'g>(&self, bucket: &Bucket, next: &'g Root, guard: &'g Guard<'_>) -> Vec<Moving<'g>> {
        let mut keys = Vec::new();
        bucket.for_each_word(guard, |word| {
            // A deleted key that is being pruned has no record. This cannot happen while the bucket is locked.
            let Some(record) = version::any_record(word, guard) else { return };
            let location = next.locate(self.hash(record.key()), &self.hashing, guard);
            keys.push(Moving { word, hash: location.hash, segment: location.segment, bucket: location.bucket });
        });
        keys
    }

    fn store_moved(
        &self,
        next: &Root,
        key: &Moving<'_>,
        destination: &Locked<'_>,
        note: &mut impl FnMut(Revision, u64, bool),
        guard: &Guard<'_>,
    ) {
        let bytes = destination.reserve(1, guard);
        next.table.bytes.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the counter synchronizes no other data
        destination.vacant(guard).store(key.word.with_tag(Word::tag_of(key.hash)));

        let header = key.segment.header(guard);
        header.keys.fetch_add(1, Ordering::Relaxed); // Relaxed: a resize reads the count under all bucket locks
        let newest = version::resolve(key.word, version::Newest, guard);
        if let Some(version) = newest {
            header.earliest.include(version.record);
        }

        if key.word.is_node() {
            let is_deleted = version::deleted_at(key.word, guard).is_some();
            note(Revision(version::head_revision(key.word, guard)), key.hash, is_deleted);
        }
    }

    /// Replaces the root with its successor after all buckets have moved.
    fn end_rekey(&self, root: &Root, guard: &Guard<'_>, trash: &mut Trash) {
        let _change = lock(&self.change);
        if !std::ptr::eq(self.newest(guard), root) {
            return;
        }
        let bytes = root.table.bytes();
        let old = root::replace(&self.root, root.promote_next(guard));
        trash.retire(Root::into_garbage(old, bytes));
    }
}

/// Finds the guard for `bucket` in `locks`, which is sorted by address.
fn lock_of<'l, 'g>(bucket: &Bucket, locks: &'l [Locked<'g>]) -> Option<&'l Locked<'g>> {
    locks.binary_search_by_key(&bucket.address(), |lock| lock.bucket.address()).ok().map(|at| &locks[at])
}

#[cfg(test)]
mod tests {
    use kvd_types::{Command, Database, Key, Set};

    use super::*;
    use crate::index::SegmentLimits;
    use crate::index::bucket::SLOTS;
    use crate::index::hash::Hashing;
    use crate::index::resize::bounds;
    use crate::index::segment::BUCKETS_MAX;
    use crate::{Config, Engine};

    /// Returns the length of the longest bucket chain in the active tables, in cache lines.
    fn longest_chain(index: &Index, guard: &Guard<'_>) -> usize {
        let newest = index.newest(guard);
        let mut longest = 0;
        for root in [Some(newest), newest.next(guard)].into_iter().flatten() {
            let mut from = Some(0);
            while let Some(hash) = from {
                let (segment, bucket) = root.table.locate_newest(hash, guard);
                if !bucket.is_moved() {
                    let chain = std::iter::successors(Some(bucket), |bucket| bucket.chained(guard));
                    longest = longest.max(chain.count());
                }
                from = segment.next_hash(segment.index_of(hash), guard);
            }
        }
        longest
    }

    /// Measures the lookup cost in cache lines instead of time, so that the test is deterministic.
    #[test]
    fn hash_flooding_is_bounded_and_fixed_by_rehash() {
        let config = Config::default();
        let first_half = Hashing::new(config.hash_key).fast.secrets[1].to_le_bytes();
        let engine = Engine::open(config);
        let mut worker = engine.worker();

        let mut set = |key: &[u8]| {
            let set = Command::Set(Set::new(Key::new(key.to_vec()).expect("the key is short"), "v"));
            engine.execute(&mut worker, &set).expect("there is no memory limit");
            let longest = longest_chain(engine.store(&worker).index_of(Database::ZERO), &worker.reader.pin());
            (longest, engine.stats().rekeyed)
        };

        for number in 0..2_000u64 {
            assert!(matches!(set(&number.to_le_bytes()), (..=3, 0)), "ordinary keys must not trigger a rehash");
        }

        let mut colliding_keys = (0..3_000u64).map(|number| [first_half, number.to_le_bytes()].concat());
        // Flooding is only checked when a segment grows, so colliding keys can fill one segment first.
        let capacity =
            bounds(BUCKETS_MAX, 0, SegmentLimits { buckets_max: BUCKETS_MAX, spreads_few_keys: false }).end as usize;
        let detected = colliding_keys.by_ref().map(|key| set(&key)).find(|(longest, rekeyed)| {
            assert!(*longest <= capacity / SLOTS + 2, "a chain of {longest} lines was not detected");
            *rekeyed == 1
        });
        assert!(detected.is_some());

        while engine.maintain(&mut engine.worker()) {}
        for key in colliding_keys {
            let (longest, _) = set(&key);
            assert!(longest <= 3, "a chain of {longest} lines remains after the rehash");
        }
    }
}
