//! Removes the versions and clears of discarded commits from the index. These commits have a revision but were never
//! visible.

use kvd_types::Revision;

use super::record::Record;
use super::version::{self, Newest, ReadPoints};
use super::{Hashed, Index, Target, root};
use crate::memory::reclaim::{Guard, Trash};
use crate::stats::Totals;
use crate::sync::{Ordering, lock};

/// The result of discarding a key's invisible versions.
pub(crate) struct Restored<'g> {
    /// The newest record before the discard.
    pub(crate) discarded: Option<Record<'g>>,
    /// The newest record after the discard.
    pub(crate) restored: Option<Record<'g>>,
    /// The key's newest revision, if the key must be pruned again later.
    pub(crate) waits: Option<Revision>,
}

impl Index {
    /// Discards the clears above `visible`. `data_bytes` is the current data size. Returns the sizes from before the
    /// earliest discarded clear, if there was one.
    pub(crate) fn discard_clears(
        &self,
        visible: Revision,
        data_bytes: u64,
        guard: &Guard<'_>,
        trash: &mut Trash,
    ) -> Option<Totals> {
        let _change = lock(&self.change);
        let mut sizes = None;
        while self.newest(guard).since() > visible {
            let bytes = if sizes.is_none() { data_bytes } else { 0 };
            sizes = Some(root::discard_clear(&self.root, bytes, guard, |root| trash.retire(root)));
        }
        self.pruned_at.store(u64::MAX, Ordering::Relaxed); // Relaxed: this only makes `is_pruning_due` check again
        sizes
    }
}

impl<'g> Target<'g> {
    /// Discards the key's invisible versions. The key's home bucket must be locked.
    pub(crate) fn discard_uncommitted(
        &self,
        key: Hashed<'_>,
        points: &ReadPoints,
        guard: &'g Guard<'_>,
        trash: &mut Trash,
    ) -> Restored<'g> {
        let before = self.slot.word();
        let discarded = version::resolve(before, Newest, guard).map(|version| version.record);
        let mut freed_bytes = 0;
        let remaining = version::discard_uncommitted(before, points.visible, &mut freed_bytes, guard, trash);
        let restored = version::resolve(remaining, Newest, guard).map(|version| version.record);
        let settled = version::prune(remaining, points, guard, trash);
        self.slot.store(settled.word);

        // Update the memory accounting: the newest version counts as data, and all older versions count as retained
        // bytes.
        let bytes = |record: Option<Record<'_>>| record.map_or(0, |record| record.bytes());
        self.root.count_held(bytes(discarded), freed_bytes + bytes(restored) + settled.freed_bytes);
        let header = self.segment.header(guard);
        if settled.word.is_empty() {
            header.keys.fetch_sub(1, Ordering::Relaxed); // Relaxed: a resize reads the count under all bucket locks
            self.root.ordered.log(key, false);
        }
        if let Some(record) = restored {
            header.earliest.include(record);
        }
        let waits = settled.waits.then(|| Revision(version::head_revision(settled.word, guard)));
        Restored { discarded, restored, waits }
    }
}
