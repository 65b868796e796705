//! Clears indexes atomically by giving each a new, empty root.

use super::{Index, Root, root};
use crate::memory::reclaim::{Guard, Trash};
use crate::sync::{Ordering, lock};

impl Index {
    /// Clears `indexes`, which must be in database order. `commit` assigns one revision to the new roots under the
    /// sequencer lock. If it fails, the old roots are restored.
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
            root::install(&index.root, Root::new(index.limits, is_keyed), guard)
        };
        let roots: Vec<&Root> = indexes.iter().map(install).collect();

        let committed = commit(&roots);
        for (index, root) in indexes.iter().zip(roots) {
            index.pruned_at.store(u64::MAX, Ordering::Relaxed); // Relaxed: this only makes `is_pruning_due` check again
            if committed.is_err() {
                trash.retire(Root::into_garbage(root::undo(&index.root, root), root.index_bytes(guard)));
            }
        }
        committed
    }
}
