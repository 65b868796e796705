//! A commit's access to one key: the locked home bucket, and the key's slot in it.

use kvd_failpoints::failpoint;
use kvd_platform::prefetch;
use kvd_types::{Expiry, Revision};

use super::bucket::{Locked, Slot};
use super::segment::SegmentWord;
use super::{Change, Commit, Hashed, HeldBytes, Index, Newest, ReadPoints, Record, Root, Version, Word, version};
use crate::memory::reclaim::{Guard, Trash};
use crate::sync::Ordering;

/// A key's locked home bucket. Only the holder may change the key.
pub(crate) struct HomeBucket<'g> {
    pub(super) locked: Locked<'g>,
    pub(super) segment: SegmentWord,
    pub(super) root: &'g Root,
}

/// A key's slot in a locked bucket, with its content before the current commit.
#[derive(Clone, Copy)]
pub(crate) struct Target<'g> {
    pub(super) slot: Slot<'g>,
    /// The slot's previous word. The commit is evaluated against it, and an undo restores it.
    pub(super) before: Word,
    /// The key's hash under the hash function of `root`.
    hash: u64,
    pub(super) segment: SegmentWord,
    pub(super) root: &'g Root,
    /// Whether the slot was empty, so that the key is new to its segment.
    is_new: bool,
}

/// The part of a [`Target`] that does not follow from its key and its bucket.
#[derive(Clone, Copy)]
pub(crate) struct CompactTarget<'g> {
    slot: Slot<'g>,
    before: Word,
}

/// The number of keys between two stages of prefetching.
pub(crate) const PREFETCH_DISTANCE: usize = 6;

/// Prefetches what a large commit needs for its next `keys`. Each stage reads only what the stage before it has loaded.
#[inline(never)]
pub(crate) fn prefetch_ahead(buckets: &[HomeBucket<'_>], bucket_of: &[usize], keys: &[Hashed<'_>], guard: &Guard<'_>) {
    let Some(farthest) = bucket_of.get(3 * PREFETCH_DISTANCE) else { return };
    prefetch(std::ptr::from_ref(&buckets[*farthest]).cast());
    prefetch(std::ptr::from_ref(&buckets[*farthest]).wrapping_add(1).cast::<u8>().wrapping_sub(1));

    let home = &buckets[bucket_of[2 * PREFETCH_DISTANCE]];
    prefetch(std::ptr::from_ref(home.locked.bucket).cast());
    prefetch(std::ptr::from_ref(home.segment.header(guard)).cast());

    // A table with a keyed hash has other tags, so there this stage is only wasted.
    buckets[bucket_of[PREFETCH_DISTANCE]].locked.bucket.prefetch(Word::tag_of(keys[PREFETCH_DISTANCE].fast()));
}

/// Prefetches the version nodes and the replaced records that [`HomeBucket::each_installed`] needs for the next `buckets`.
pub(crate) fn prefetch_installed<'g>(buckets: &[HomeBucket<'g>], guard: &'g Guard<'_>) {
    let Some(farthest) = buckets.get(3 * PREFETCH_DISTANCE) else { return };
    prefetch(std::ptr::from_ref(farthest.locked.bucket).cast());

    buckets[2 * PREFETCH_DISTANCE].locked.for_each_slot(guard, |_, word| {
        if word.is_node() {
            word.prefetch();
        }
    });
    buckets[PREFETCH_DISTANCE].locked.for_each_slot(guard, |_, word| {
        if let Some(before) = version::before_installed(word, guard) {
            before.prefetch();
        }
    });
}

impl<'g> HomeBucket<'g> {
    /// Visits the targets and keys of the nodes that the current commit has installed, and whose revision is not set yet. The
    /// commit must not have created any key.
    pub(crate) fn each_installed(
        &self,
        index: &Index,
        guard: &'g Guard<'_>,
        mut visit: impl FnMut(Target<'g>, Hashed<'_>),
    ) {
        self.locked.for_each_slot(guard, |slot, word| {
            let Some(before) = version::before_installed(word, guard) else { return };
            let record = version::any_record(before, guard).expect("the key had a value before the commit");
            let key = index.hash(record.key());
            visit(self.expand(index, key, CompactTarget { slot, before }), key);
        });
    }

    /// Reverses [`Target::compact`] for a key of this bucket.
    pub(crate) fn expand(
        &self,
        index: &Index,
        key: Hashed<'_>,
        CompactTarget { slot, before }: CompactTarget<'g>,
    ) -> Target<'g> {
        let hash = index.hashing.hash_for(key, self.root.is_keyed);
        Target { slot, before, hash, segment: self.segment, root: self.root, is_new: before.is_empty() }
    }

    /// Returns the key's slot and its newest version.
    pub(crate) fn find(
        &self,
        index: &Index,
        key: Hashed<'_>,
        guard: &'g Guard<'_>,
    ) -> (Option<Target<'g>>, Option<Version<'g>>) {
        let hash = index.hashing.hash_for(key, self.root.is_keyed);
        let Some(slot) = self.locked.find(Word::tag_of(hash), key.key(), guard) else { return (None, None) };
        let before = slot.word();
        let newest = version::resolve(before, Newest, guard);
        if failpoint!(SecondSlot) && newest.is_none() {
            return (None, None);
        }
        (Some(Target { slot, before, hash, segment: self.segment, root: self.root, is_new: false }), newest)
    }

    /// Ensures that `slots` slots are empty. This can move words, so slots found earlier must be looked up again.
    pub(crate) fn reserve(&self, slots: usize, guard: &Guard<'_>) {
        let bytes = if slots == 0 { 0 } else { self.locked.reserve(slots, guard) };
        // Avoid needless writes, because every lookup loads this counter's cache line.
        if bytes > 0 {
            self.root.table.bytes.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the counter synchronizes no other data
        }
    }

    /// Returns a reserved empty slot for a new key. The commit must end with [`Target::account`] or
    /// [`Target::abandon`].
    pub(crate) fn vacant(&self, index: &Index, key: Hashed<'_>, guard: &'g Guard<'_>) -> Target<'g> {
        let hash = index.hashing.hash_for(key, self.root.is_keyed);
        let slot = self.locked.vacant(guard);
        if !failpoint!(KeyLoggedAfterCommit) {
            self.root.ordered.log(key, true);
        }
        Target { slot, before: Word::EMPTY, hash, segment: self.segment, root: self.root, is_new: true }
    }
}

impl<'g> Target<'g> {
    pub(crate) fn compact(self) -> CompactTarget<'g> {
        CompactTarget { slot: self.slot, before: self.before }
    }

    /// Starts to count the old versions of this key, and of other keys that were locked in the same root.
    pub(crate) fn held_bytes(&self) -> HeldBytes<'g> {
        HeldBytes::new(self.root)
    }

    pub(super) fn tag(&self) -> u16 {
        Word::tag_of(self.hash)
    }

    /// Returns the key's hash in its root, which identifies the key for later pruning.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns whether the slot is empty or holds a single version that all readers see.
    pub(crate) fn is_plain(&self) -> bool {
        !self.before.is_node()
    }

    /// Returns whether the current commit has already installed a node in the slot.
    pub(crate) fn is_installed(&self, guard: &Guard<'_>) -> bool {
        version::before_installed(self.slot.word(), guard).is_some()
    }

    /// Writes the change directly into the slot without a version node. Call it under the sequencer lock, just before
    /// VISIBLE advances.
    pub(crate) fn replace(&self, change: Change, revision: Revision) {
        match change {
            Change::Put(owned) => {
                let record = owned.publish();
                record.set_revision(revision);
                self.slot.store(Word::record(record, self.tag()));
            }
            Change::Delete(_) => self.slot.store(Word::EMPTY),
        }
    }

    /// Returns the record that `replace` unlinks.
    pub(crate) fn replaced(&self) -> Option<Record<'static>> {
        self.before.is_record().then(|| Record::from_address(self.before.address()))
    }

    /// Installs a version node. Readers see the previous version until the commit has a revision.
    pub(crate) fn install(&self, change: Change, commit: Option<&Commit>) {
        let node = version::Node::new(change.word(self.tag()), self.before, commit);
        if let Change::Put(owned) = change {
            owned.publish();
        }
        self.slot.store(Word::node(node, self.tag()));
    }

    /// Sets the revision of the installed node.
    pub(crate) fn set_revision(&self, revision: Revision, guard: &Guard<'_>) {
        version::set_head_revision(self.slot.word(), revision, guard);
    }

    /// Removes the installed node of a commit that was aborted before it got a revision.
    pub(crate) fn undo(&self, key: Hashed<'_>, guard: &Guard<'_>, trash: &mut Trash) {
        self.slot.store(version::undo(self.slot.word(), guard, trash));
        self.abandon(key);
    }

    /// Ends an aborted commit that has left the slot unchanged.
    pub(crate) fn abandon(&self, key: Hashed<'_>) {
        if self.is_new {
            self.root.ordered.log(key, false);
        }
    }

    /// Prunes the key's unneeded versions. Returns its newest revision if the key must be pruned again later.
    pub(crate) fn prune(
        &self,
        points: &ReadPoints,
        held: &mut HeldBytes<'_>,
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) -> Option<Revision> {
        let kept_bytes = version::held_bytes(self.before, guard);
        let before = self.slot.word();
        let settled = version::prune(before, points, guard, trash);
        if settled.word != before {
            self.slot.store(settled.word);
        }
        held.add(kept_bytes, settled.freed_bytes);
        settled.waits.then(|| Revision(version::head_revision(settled.word, guard)))
    }

    /// Updates the segment's key count and expiry bound and the ordered index after a commit, under the bucket lock.
    /// Returns whether the count changed. A plain overwrite skips the segment header to avoid a cache miss.
    pub(crate) fn account(&self, index: &Index, key: Hashed<'_>, expiry: Option<Expiry>, guard: &Guard<'_>) -> bool {
        let is_empty = self.slot.word().is_empty();
        failpoint!(KeyLoggedAfterCommit, self.root.ordered.log(key, true));
        if failpoint!(KeyUnloggedAtDelete) && self.deleted_at(guard).is_some() {
            self.root.ordered.log(key, false);
        }

        if !self.is_new && !is_empty && expiry.is_none() {
            return false;
        }
        if is_empty {
            self.root.ordered.log(key, false);
        }

        let is_counted = self.is_new != is_empty;
        let header = self.segment.header(guard);
        if is_counted {
            let change = u64::from(!is_empty).wrapping_sub(u64::from(!self.is_new));
            header.keys.fetch_add(change, Ordering::Relaxed); // Relaxed: a resize reads the count under all bucket locks
        }

        if let Some(expiry) = expiry {
            header.earliest.lower(expiry);
            index.expiry_alarm.note(expiry);
            // Avoid needless writes, because every lookup loads this flag's cache line.
            if !index.has_expiries() {
                index.expires.store(true, Ordering::Relaxed); // Relaxed: a later expiry sweep will see the flag
            }
        }
        is_counted
    }
}
