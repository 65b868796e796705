//! Prunes the old versions of keys after their commits have ended, and counts the bytes of the versions that remain.

use kvd_failpoints::failpoint;
use kvd_types::Revision;

use super::{Index, ReadPoints, Root, Word, version};
use crate::memory::reclaim::{Guard, Trash};
use crate::request_thread;
use crate::sync::Ordering;

/// A change in the size of a root's old versions. It is applied on drop, because all writers share the root's counter.
///
/// A commit must drop it before it unlocks its keys. Otherwise another thread could subtract bytes that were never added.
pub(crate) struct HeldBytes<'g> {
    root: &'g Root,
    kept: u64,
    freed: u64,
}

impl<'g> HeldBytes<'g> {
    pub(super) fn new(root: &'g Root) -> HeldBytes<'g> {
        HeldBytes { root, kept: 0, freed: 0 }
    }

    pub(super) fn add(&mut self, kept: u64, freed: u64) {
        self.kept += kept;
        self.freed += freed;
    }
}

impl Drop for HeldBytes<'_> {
    fn drop(&mut self) {
        self.root.count_held(self.kept, self.freed);
    }
}

/// Prunes several keys of one index. No lock may be held.
pub(crate) struct Pruner<'g> {
    index: &'g Index,
    held: HeldBytes<'g>,
    guard: &'g Guard<'g>,
    /// Whether a request thread has found a bucket locked. It then leaves that key and the following ones for later.
    pub(crate) has_given_up: bool,
}

impl<'g> Pruner<'g> {
    pub(crate) fn new(index: &'g Index, guard: &'g Guard<'g>) -> Pruner<'g> {
        Pruner { index, held: HeldBytes::new(index.newest(guard)), guard, has_given_up: false }
    }

    /// Prunes the keys with this hash. Returns the newest revision among keys that must be pruned again later.
    ///
    /// `points` may have been copied some time ago. They still cover the readers of a key whose newest version they show as
    /// visible, because no later reader needs an older version. For any other key, `copy_points` renews them under its bucket
    /// lock.
    pub(crate) fn prune(
        &mut self,
        hash: u64,
        points: &mut ReadPoints,
        copy_points: impl Fn(&mut ReadPoints),
        trash: &mut Trash,
    ) -> Option<Revision> {
        let Pruner { index, guard, .. } = *self;
        let newest = self.held.root;
        let mut pending_revision = None;
        if self.has_given_up {
            return Some(Revision(points.visible));
        }

        // During a rehash, the hash may belong to either root. Pruning in the wrong root is harmless.
        for root in [Some(newest), newest.next(guard)].into_iter().flatten() {
            let Some((segment, locked)) = root.table.lock(hash, guard) else {
                if request_thread::is_current() {
                    self.has_given_up = true;
                    pending_revision = pending_revision.max(Some(Revision(points.visible)));
                }
                continue;
            };

            let mut emptied = 0;
            locked.nodes(Word::tag_of(hash), guard, |slot| {
                let before = slot.word();
                if version::head_revision(before, guard) > points.visible && !failpoint!(StalePointsUsed) {
                    copy_points(points);
                }

                let record = version::any_record(before, guard);
                let settled = version::prune(before, points, guard, trash);
                self.held.add(0, settled.freed_bytes);
                if settled.word != before {
                    slot.store(settled.word);
                }

                if settled.waits {
                    pending_revision =
                        pending_revision.max(Some(Revision(version::head_revision(settled.word, guard))));
                }
                if settled.word.is_empty() {
                    emptied += 1;
                    if let Some(record) = record {
                        root.ordered.log(index.hash(record.key()), false);
                    }
                }
            });

            // Only a removal changes the segment, and its header is on another cache line.
            if emptied == 0 {
                continue;
            }
            // Relaxed: a resize reads the count under all bucket locks.
            segment.header(guard).keys.fetch_sub(emptied, Ordering::Relaxed);
            drop(locked);
            if root.table.is_resize_due(segment, guard) {
                index.resize(root, hash, guard, trash);
            }
        }
        pending_revision
    }
}
