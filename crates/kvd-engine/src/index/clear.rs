//! Emptying indexes: each gets a new root, and all of them get it or none. Knows nothing of how a commit gets its revision.

use super::{Index, Root, root};
use crate::memory::reclaim::{Guard, Trash};
use crate::sync::{Ordering, lock};

impl Index {
    /// Empties indexes, which come in the order of their databases. `commit` gives their new roots one revision inside SEQ, or
    /// refuses.
    pub(crate) fn clear<T, E>(
        indexes: &[&Index],
        guard: &Guard<'_>,
        trash: &mut Trash,
        commit: impl FnOnce(&[&Root]) -> Result<T, E>,
    ) -> Result<T, E> {
        let _changes: Vec<_> = indexes.iter().map(|index| lock(&index.change)).collect();
        let install = |index: &&Index| {
            let newest = index.newest(guard);
            let is_keyed = newest.is_keyed || newest.next(guard).is_some();
            root::install(&index.root, Root::new(index.shape, is_keyed), guard)
        };
        let roots: Vec<&Root> = indexes.iter().map(install).collect();
        let committed = commit(&roots);
        for (index, root) in indexes.iter().zip(roots) {
            index.settled_at.store(u64::MAX, Ordering::Relaxed); // there is a root more: see `is_settling_due`
            if committed.is_err() {
                trash.retire(Root::into_garbage(root::undo(&index.root, root), root.index_bytes(guard)));
            }
        }
        committed
    }
}
