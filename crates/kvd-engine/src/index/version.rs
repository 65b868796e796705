//! Multi-version concurrency control (MVCC) for one key. A slot points to a chain of version nodes while a commit is in
//! flight or older versions are needed. This module selects the version that a reader sees and prunes unneeded
//! versions.
//!
//! ```text
//!  steady state       slot -> record
//!  commit in flight   slot -> node { new: record', old: record, revision: 0 }          readers use old
//!  committed          slot -> node { new: record', old: record, revision: 7 }          readers at 7 and later use new
//!  pruned             slot -> record', with revision 7 filled in                       no reader is below 7
//!  retained           slot -> node 9 -> node 7 -> record                               a read point lies in 7..9
//!  history of 1       slot -> node 9 -> node 7 -> dropped                              a version before 7 was dropped
//! ```
//!
//! All nodes of a multi-key commit point to one [`Commit`], so one memory write of its revision changes all keys
//! atomically. The revision is then copied into each node, still under the bucket locks, and the `Commit` is retired.

use kvd_failpoints::failpoint;
use kvd_types::Revision;

use super::record::{self, OwnedRecord, Record};
use super::word::{DecodedWord, Removal, Word};
use crate::memory::reclaim::{Garbage, Guard, Trash};
use crate::sync::{AtomicU64, Ordering, injectable};

/// One version of a key, with a link to the previous version.
pub(super) struct Node {
    /// The content of this version: a record or a tombstone. It is immutable.
    pub(super) new: Word,
    /// The previous version, as a slot word. Stored with Release under the bucket lock, and loaded with Acquire.
    old: AtomicU64,
    /// The commit's revision, or 0 until it is set. Stored with Release and loaded with Acquire.
    revision: AtomicU64,
    /// The shared revision cell of a multi-key commit, or null for a single-key commit.
    commit: *const Commit,
}

pub(crate) const NODE_BYTES: usize = size_of::<Node>();

// SAFETY: all mutable fields are atomic, and `commit` outlives every reader that can see `revision` as 0.
unsafe impl Sync for Node {}

/// The revision cell shared by all nodes of a multi-key commit.
pub(crate) struct Commit(AtomicU64);

/// Defines which commits a reader sees. It is evaluated again for every node, because a cached result would mix states.
pub(crate) trait Horizon: Copy {
    /// Returns whether the reader sees the committed `revision`.
    fn sees(&self, revision: u64) -> bool;

    /// Returns whether the reader sees a record that is stored without a node. Only readers at a fixed revision can
    /// miss such a record.
    fn sees_plain(&self, _revision: u64) -> bool {
        true
    }
}

/// A horizon that sees every commit, used by the holder of the bucket lock.
#[derive(Clone, Copy)]
pub(crate) struct Newest;

impl Horizon for Newest {
    fn sees(&self, _: u64) -> bool {
        true
    }
}

/// A horizon that sees the commits up to a fixed revision.
#[derive(Clone, Copy)]
pub(crate) struct At(pub(crate) Revision);

impl Horizon for At {
    fn sees(&self, revision: u64) -> bool {
        revision <= self.0.0
    }

    fn sees_plain(&self, revision: u64) -> bool {
        revision <= self.0.0
    }
}

/// A record and the revision of the commit that wrote it.
#[derive(Clone, Copy)]
pub(crate) struct Version<'g> {
    pub(crate) record: Record<'g>,
    pub(crate) revision: Revision,
}

impl Commit {
    /// Allocates a cell without a revision. It is leaked, because nodes point to it until it is retired, even if the
    /// commit fails.
    pub(crate) fn new() -> &'static Commit {
        Box::leak(Box::new(Commit(AtomicU64::new(0))))
    }

    /// Publishes the revision to all nodes of the commit atomically.
    pub(crate) fn store(&self, revision: Revision) {
        self.0.store(revision.0, injectable(Ordering::Release)); // Release: pairs with the load in `Node::revision`
    }

    /// Converts the cell to garbage. Every node must already have its revision or be unlinked.
    pub(crate) fn as_garbage(&'static self) -> Garbage {
        let bytes = size_of::<Commit>() as u64;
        let pointer = std::ptr::from_ref(self).cast_mut().cast();
        // SAFETY: the cell came from a `Box`. Readers that pin from now on find the revision in the nodes and never
        // access the cell.
        unsafe { Garbage::new(pointer, free_boxed::<Commit>, bytes) }
    }
}

impl Node {
    /// Allocates a node whose commit has no revision yet.
    pub(super) fn new(new: Word, old: Word, commit: Option<&Commit>) -> *mut Node {
        let commit = commit.map_or(std::ptr::null(), std::ptr::from_ref);
        Box::into_raw(Box::new(Node { new, old: AtomicU64::new(old.0), revision: AtomicU64::new(0), commit }))
    }

    pub(super) fn old(&self) -> Word {
        Word(self.old.load(Ordering::Acquire)) // Acquire: pairs with the atomic stores in `set_old` and `Slot::store`
    }

    fn set_old(&self, old: Word) {
        self.old.store(old.0, Ordering::Release); // Release: pairs with the load in `old`
    }

    /// Returns the commit's revision, or 0 if it has none yet.
    pub(super) fn revision(&self) -> u64 {
        // Acquire: pairs with the atomic store in `set_revision`.
        let revision = self.revision.load(Ordering::Acquire);
        if revision != 0 || self.commit.is_null() {
            return revision;
        }
        // SAFETY: `commit` is retired only after `revision` is set, so a reader that still saw 0 was pinned before
        // that.
        let commit = unsafe { &*self.commit };
        commit.0.load(Ordering::Acquire) // Acquire: pairs with the atomic store in `Commit::store`
    }

    /// Sets the node's revision. This publishes a single-key commit; a multi-key commit is already published.
    pub(super) fn set_revision(&self, revision: Revision) {
        self.revision.store(revision.0, injectable(Ordering::Release)); // Release: pairs with the load in `revision`
    }

    pub(super) fn into_garbage(self: &Node) -> Garbage {
        let pointer = std::ptr::from_ref(self).cast_mut().cast();
        // SAFETY: the node came from a `Box`, and the caller has unlinked it.
        unsafe { Garbage::new(pointer, free_boxed::<Node>, size_of::<Node>() as u64) }
    }
}

/// # Safety
/// `pointer` must come from `Box::<T>::into_raw` and be unreachable.
unsafe fn free_boxed<T>(pointer: *mut ()) -> Option<u64> {
    // SAFETY: the caller guarantees that `pointer` is an unreachable `Box<T>`.
    drop(unsafe { Box::from_raw(pointer.cast::<T>()) });
    None
}

/// Returns the version in the chain at `word` that is visible at `horizon`. Wait-free.
#[inline]
pub(super) fn resolve<'g>(mut word: Word, horizon: impl Horizon, guard: &'g Guard<'_>) -> Option<Version<'g>> {
    loop {
        match word.view(guard) {
            DecodedWord::Record(record) => return plain(record, horizon),
            DecodedWord::Node(node) => {
                let is_hidden = |revision| revision == 0 || !horizon.sees(revision);
                let was_hidden = failpoint!(RevisionBeforeOld) && is_hidden(node.revision());

                // Load `old` before the revision. The loaded `old` is only correct if the node is still invisible
                // afterward.
                let old = node.old();
                let revision = node.revision();
                if was_hidden || is_hidden(revision) {
                    word = old;
                    continue;
                }

                let DecodedWord::Record(record) = node.new.view(guard) else { return None };
                return Some(Version { record, revision: Revision(revision) });
            }
            DecodedWord::Empty | DecodedWord::Tombstone(_) | DecodedWord::Dropped | DecodedWord::Link(_) => {
                return None;
            }
        }
    }
}

/// Returns the version for a record stored without a node, if it is visible at `horizon`.
#[inline]
pub(super) fn plain<'g>(record: Record<'g>, horizon: impl Horizon) -> Option<Version<'g>> {
    let revision = record.revision();
    horizon.sees_plain(revision.0).then_some(Version { record, revision })
}

/// Returns any record in the chain, from which the key can be read, or `None` for an empty slot.
#[inline]
pub(super) fn any_record<'g>(mut word: Word, guard: &'g Guard<'_>) -> Option<Record<'g>> {
    loop {
        match word.view(guard) {
            DecodedWord::Record(record) => return Some(record),
            DecodedWord::Node(node) => match node.new.view(guard) {
                DecodedWord::Record(record) => return Some(record),
                _ => word = node.old(),
            },
            DecodedWord::Empty | DecodedWord::Tombstone(_) | DecodedWord::Dropped | DecodedWord::Link(_) => {
                return None;
            }
        }
    }
}

/// Returns whether the chain belongs to `key`.
#[inline]
pub(super) fn has_key(word: Word, key: &[u8], guard: &Guard<'_>) -> bool {
    any_record(word, guard).is_some_and(|record| record.has_key(key))
}

/// The new version that a commit writes to a slot.
pub(crate) enum Change {
    Put(OwnedRecord),
    Delete(Removal),
}

impl Change {
    pub(super) fn word(&self, tag: u16) -> Word {
        match self {
            Change::Put(owned) => Word::record(owned.record(), tag),
            Change::Delete(removal) => Word::tombstone(*removal, tag),
        }
    }
}

/// A copy of the state that decides which versions must be kept.
#[derive(Default)]
pub(crate) struct ReadPoints {
    /// The sorted revisions at which readers may still read: the pins, VISIBLE and the ends of the groups in flight.
    pub(crate) points: Vec<u64>,
    pub(crate) visible: u64,
    /// The number of older versions kept per key, whether or not a reader needs them.
    pub(crate) history: usize,
    /// The revision up to which deletions are forgotten. A key's history ends at such a deletion.
    pub(crate) forgotten: u64,
}

impl ReadPoints {
    /// Returns the read points of a store that has no readers and in which all commits are visible.
    pub(crate) fn without_readers(history: usize, forgotten: u64) -> ReadPoints {
        ReadPoints { points: vec![u64::MAX], visible: u64::MAX, history, forgotten }
    }

    /// Returns whether `version` is a deletion whose history has been dropped.
    fn forgets(&self, version: Word, guard: &Guard<'_>) -> bool {
        let DecodedWord::Node(node) = version.view(guard) else { return false };
        // The deletion must be visible first, because until then readers need the previous version.
        !node.new.is_record() && node.revision() <= self.forgotten.min(self.visible)
    }

    /// Adds a read point just before `revision`, so that pruning retains the versions that this commit has replaced.
    pub(crate) fn retain_before(&mut self, revision: Revision) {
        let position = self.points.partition_point(|point| *point < revision.0);
        self.points.insert(position, revision.0 - 1);
    }

    pub(crate) fn oldest(&self) -> u64 {
        *self.points.first().expect("VISIBLE is always a read point")
    }

    /// Returns the link that replaces a pruned version, which linked to `rest` and followed `older` history versions.
    ///
    /// If the chain ends because history is full, a `DROPPED` marker records the truncation. Expired deletions need no
    /// marker, because `forgotten` covers them.
    fn rest(&self, rest: Word, older: usize) -> Word {
        if !rest.is_end() {
            rest
        } else if self.history > 0 && older >= self.history {
            Word::DROPPED
        } else {
            Word::EMPTY
        }
    }

    /// Returns whether a reader may need the version written at revision `from` and replaced at `to`, because a read
    /// point lies in `from..to`.
    pub(super) fn need(&self, from: u64, to: u64) -> bool {
        let first = self.points.partition_point(|point| *point < from);
        self.points.get(first).is_some_and(|point| *point < to)
    }
}

/// The result of pruning a version chain.
pub(super) struct Pruned {
    /// The new content of the slot.
    pub(super) word: Word,
    pub(super) freed_bytes: u64,
    /// Whether the chain must be pruned again after the oldest read point advances.
    pub(super) waits: bool,
}

/// Retires the first version of the chain at `word` and returns the rest of the chain.
fn retire(word: Word, freed_bytes: &mut u64, guard: &Guard<'_>, trash: &mut Trash) -> Word {
    match word.view(guard) {
        DecodedWord::Record(record) => {
            *freed_bytes += record.bytes();
            record.retire(trash);
            Word::EMPTY
        }
        DecodedWord::Node(node) => {
            if let DecodedWord::Record(record) = node.new.view(guard) {
                *freed_bytes += record.bytes();
                record.retire(trash);
            }
            *freed_bytes += size_of::<Node>() as u64;
            trash.retire(node.into_garbage());
            node.old()
        }
        DecodedWord::Dropped => Word::DROPPED,
        DecodedWord::Empty | DecodedWord::Tombstone(_) | DecodedWord::Link(_) => Word::EMPTY,
    }
}

/// Retires all versions of a chain and returns their size in bytes, including the nodes.
pub(super) fn retire_all(mut word: Word, guard: &Guard<'_>, trash: &mut Trash) -> u64 {
    let mut freed_bytes = 0;
    while !word.is_end() {
        word = retire(word, &mut freed_bytes, guard, trash);
    }
    freed_bytes
}

/// Prunes unneeded versions from the chain at `head`, and replaces a lone visible node with its record. Requires the
/// bucket lock, and read points copied under the sequencer lock after the commit got its revision.
///
/// With history on, the invisible versions, the visible version and the configured number of older versions always
/// stay, without gaps. Beyond those, the chain may have gaps.
pub(super) fn prune(head: Word, points: &ReadPoints, guard: &Guard<'_>, trash: &mut Trash) -> Pruned {
    let mut freed_bytes = 0;
    let mut successor = head;
    // `wanted` counts the versions kept for history, excluding the newest. `older` counts those that precede the
    // visible version.
    let mut wanted = 0;
    let mut older = 0;
    let mut waits = false;
    let mut has_history = points.history > 0 && !points.forgets(head, guard);

    while let DecodedWord::Node(node) = successor.view(guard) {
        let old = node.old();
        let from = match old.view(guard) {
            DecodedWord::Record(record) => record.revision().0,
            DecodedWord::Node(node) => node.revision(),
            DecodedWord::Empty | DecodedWord::Tombstone(_) | DecodedWord::Dropped | DecodedWord::Link(_) => break,
        };

        has_history = has_history && !points.forgets(old, guard);
        // If history stops at a deletion before it is full, keep the deletion as a boundary for as long as readers need
        // older versions.
        let is_end = older < points.history && points.forgets(old, guard);
        let is_hidden = node.revision() > points.visible;
        let is_wanted = has_history && (is_hidden || older < points.history);
        let is_needed = points.need(from, node.revision());

        if is_wanted || is_needed || is_end {
            waits |= is_hidden || is_needed && !is_wanted;
            wanted += usize::from(is_wanted);
            older += usize::from(is_wanted && !is_hidden);
            successor = old;
        } else {
            let rest = retire(old, &mut freed_bytes, guard, trash);
            node.set_old(points.rest(rest, older));
        }
    }

    while let Some((last, before)) = trailing_tombstone(head, wanted, guard) {
        let rest = retire(last, &mut freed_bytes, guard, trash);
        before.set_old(points.rest(rest, older));
    }

    // Replace a lone node with its record, or empty the slot if the node is a tombstone.
    if let DecodedWord::Node(node) = head.view(guard) {
        let is_alone = node.old().is_end();
        let is_tombstone = !node.new.is_record();
        if is_alone && (is_tombstone || node.revision() <= points.visible) {
            // The record moves directly into the slot, so it needs its own revision.
            if let DecodedWord::Record(record) = node.new.view(guard) {
                record.set_revision(Revision(node.revision()));
            }
            // Use the slot's tag, because a rehash may have changed it since the node was created.
            let word = if is_tombstone { Word::EMPTY } else { node.new.with_tag(head.tag()) };
            freed_bytes += size_of::<Node>() as u64;
            trash.retire(node.into_garbage());
            return Pruned { word, freed_bytes, waits: false };
        }
        waits |= is_alone;
    }
    Pruned { word: head, freed_bytes, waits }
}

/// Returns a tombstone at the end of the chain and the node that links to it, unless the tombstone is among the
/// `wanted` history versions.
///
/// To readers, such a tombstone is equivalent to no version. Keeping it could leave a chain without any record that
/// identifies its key.
fn trailing_tombstone<'g>(head: Word, wanted: usize, guard: &'g Guard<'_>) -> Option<(Word, &'g Node)> {
    let DecodedWord::Node(mut before) = head.view(guard) else { return None };
    let mut older = 1;
    loop {
        let word = before.old();
        let DecodedWord::Node(node) = word.view(guard) else { return None };
        if node.old().is_end() {
            return (!node.new.is_record() && older > wanted).then_some((word, before));
        }
        before = node;
        older += 1;
    }
}

/// Retires the discarded versions above `visible` and returns the rest of the chain. Requires the bucket lock.
pub(super) fn discard_uncommitted(
    head: Word,
    visible: u64,
    freed_bytes: &mut u64,
    guard: &Guard<'_>,
    trash: &mut Trash,
) -> Word {
    let mut word = head;
    while version_is_above(word, visible, guard) {
        word = retire(word, freed_bytes, guard, trash);
    }
    // An invisible version is always followed by the visible one, if the key had any.
    if word.is_end() { Word::EMPTY } else { word.with_tag(head.tag()) }
}

fn version_is_above(word: Word, visible: u64, guard: &Guard<'_>) -> bool {
    matches!(word.view(guard), DecodedWord::Node(node) if node.revision() > visible)
}

/// Undoes the node of an aborted commit and returns the slot's previous word.
///
/// Readers that hold the node always see revision 0 and follow `old`. The record is retired instead of freed, because
/// another thread may be comparing its key.
pub(super) fn undo(word: Word, guard: &Guard<'_>, trash: &mut Trash) -> Word {
    let DecodedWord::Node(node) = word.view(guard) else { return word };
    if let DecodedWord::Record(record) = node.new.view(guard) {
        record.retire(trash);
    }
    trash.retire(node.into_garbage());
    node.old()
}

/// Returns the size of the newest version's record, in bytes.
pub(super) fn newest_bytes(word: Word, guard: &Guard<'_>) -> u64 {
    resolve(word, Newest, guard).map_or(0, |version| version.record.bytes())
}

/// Returns the extra bytes that stay allocated between a commit that replaces `before` and the pruning of the version
/// chain.
pub(super) fn held_bytes(before: Word, guard: &Guard<'_>) -> u64 {
    newest_bytes(before, guard) + size_of::<Node>() as u64
}

/// Returns the rest of the chain if its first node has no revision of its own yet. Every commit sets the revisions of its nodes
/// before it unlocks their buckets, so such a node belongs to the holder of the bucket lock, who must be the caller.
pub(super) fn before_installed(word: Word, guard: &Guard<'_>) -> Option<Word> {
    let DecodedWord::Node(node) = word.view(guard) else { return None };
    // Relaxed: the bucket lock orders all writes of the revision.
    (node.revision.load(Ordering::Relaxed) == 0).then(|| node.old())
}

/// Sets the revision of the chain's first node.
pub(super) fn set_head_revision(word: Word, revision: Revision, guard: &Guard<'_>) {
    if let DecodedWord::Node(node) = word.view(guard) {
        node.set_revision(revision);
    }
}

/// Returns the revision of the chain's newest version, or 0 for an empty slot.
pub(super) fn head_revision(word: Word, guard: &Guard<'_>) -> u64 {
    match word.view(guard) {
        DecodedWord::Node(node) => node.revision(),
        DecodedWord::Record(record) => record.revision().0,
        _ => 0,
    }
}

/// Returns the revision of the newest version, if it is a deletion.
pub(super) fn deleted_at(word: Word, guard: &Guard<'_>) -> Option<Revision> {
    match word.view(guard) {
        DecodedWord::Node(node) if !node.new.is_record() => Some(Revision(node.revision())),
        _ => None,
    }
}

/// Frees an entire version chain immediately.
///
/// # Safety
/// The chain must be unreachable. `guard` may be any guard.
pub(super) unsafe fn free_chain(mut word: Word, guard: &Guard<'_>) {
    loop {
        match word.view(guard) {
            // SAFETY: the caller guarantees that the chain is unreachable.
            DecodedWord::Record(record) => return unsafe { record::free_record(record) },
            DecodedWord::Node(node) => {
                if let DecodedWord::Record(record) = node.new.view(guard) {
                    // SAFETY: the caller guarantees that the chain is unreachable.
                    unsafe { record::free_record(record) };
                }
                word = node.old();
                // SAFETY: the node came from a `Box`, and the caller guarantees that it is unreachable.
                unsafe { free_boxed::<Node>(std::ptr::from_ref(node).cast_mut().cast()) };
            }
            DecodedWord::Empty | DecodedWord::Tombstone(_) | DecodedWord::Dropped | DecodedWord::Link(_) => return,
        }
    }
}
