//! Commits that are taken back after they had their revision: their versions leave the chains of their keys, the roots of their
//! clears go. All are commits that no reader has seen. Knows nothing of the reason, nor of readers that still hold what went.

use kvd_types::Revision;

use super::record::Record;
use super::version::{self, Newest, ReadPoints};
use super::{Index, Target, root};
use crate::memory::reclaim::{Guard, Trash};
use crate::stats::Totals;
use crate::sync::{Ordering, lock};

/// What taking versions of a key back has changed.
pub(crate) struct Restored<'g> {
    /// What the key had.
    pub(crate) gone: Option<Record<'g>>,
    /// What it has again.
    pub(crate) back: Option<Record<'g>>,
    /// Its newest revision, if it has more than one that somebody may read.
    pub(crate) waits: Option<Revision>,
}

impl Index {
    /// Takes the clears above `visible` back. `data_bytes` is what the index has. Returns the sizes before the first of them.
    pub(crate) fn take_clears_back(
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
            sizes = Some(root::take_back(&self.root, bytes, guard, |root| trash.retire(root)));
        }
        self.settled_at.store(u64::MAX, Ordering::Relaxed); // see `is_settling_due`
        sizes
    }
}

impl<'g> Target<'g> {
    /// Takes the versions back that readers don't see. Under the lock of the key's home.
    pub(crate) fn take_back(&self, points: &ReadPoints, guard: &'g Guard<'_>, trash: &mut Trash) -> Restored<'g> {
        let before = self.slot.word();
        let gone = version::resolve(before, Newest, guard).map(|version| version.record);
        let mut freed_bytes = 0;
        let left = version::take_back(before, points.visible, &mut freed_bytes, guard, trash);
        let back = version::resolve(left, Newest, guard).map(|version| version.record);
        let settled = version::settle(left, points, guard, trash);
        self.slot.store(settled.word);

        // The newest version counts among the sizes, all others are held.
        let bytes = |record: Option<Record<'_>>| record.map_or(0, |record| record.bytes());
        self.root.count_held(bytes(gone), freed_bytes + bytes(back) + settled.freed_bytes);
        let header = self.segment.header(guard);
        if settled.word.is_empty() {
            header.keys.fetch_sub(1, Ordering::Relaxed); // a count, exact under the bucket's locks
        }
        if let Some(expiry) = back.and_then(|record| record.expiry()) {
            header.earliest.lower(expiry);
        }
        let waits = settled.waits.then(|| Revision(version::head_revision(settled.word, guard)));
        Restored { gone, back, waits }
    }
}
