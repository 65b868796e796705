//! Serves watches from the journal: loads the commits that they need, and keeps a purge from removing those commits.

use std::task::Waker;

use kvd_journal::{Error, Purged, Retention};
use kvd_types::Revision;

use crate::commit::change_feed::Extent;
use crate::durability::journal::Journal;
use crate::store::{Engine, EngineState};
use crate::sync::lock;

/// Segments are kept for watches only while the free disk space is at least this many times the retained bytes.
const FREE_SPACE_FACTOR: u64 = 4;

impl Engine {
    /// Reads commits that a watch is waiting for from the journal, and returns `true`. If no watch is waiting, returns `false`
    /// and wakes `waker` as soon as one is. Meant for a thread that may block. Panics if the store has no journal.
    ///
    /// After a [transient](Error::is_transient) error, call it again later. After any other error, the unreadable commits are no
    /// longer retained, and the watches that need them end. Damage also makes a snapshot due, because recovery may need the
    /// same file.
    pub fn load_for_watches(&self, waker: &Waker) -> Result<bool, Error> {
        let Some(extent) = self.parts().changes.wanted(waker) else { return Ok(false) };
        let loaded = load(self.parts(), self.journal(), extent);
        if let Err(Error::Damaged { file, what, .. }) = &loaded {
            *lock(&self.journal().damage) = Some((file.clone(), what.clone()));
        }
        loaded.map(|()| true)
    }

    /// Purges the files that neither the two newest snapshots nor watches need, without taking a new snapshot. Panics if the
    /// store has no journal.
    pub fn purge(&self) -> Result<Purged, Error> {
        let store = self.parts();
        let journal = self.journal();
        journal.snapshots.purge_keeping(&|snapshot| {
            let wanted_bytes = store.changes.bytes_min().saturating_mul(FREE_SPACE_FACTOR);
            if journal.space.is_full() || journal.snapshots.disk_free_bytes() < wanted_bytes {
                move_to_memory(store, journal, snapshot);
            }
            store.changes.oldest_on_disk().map_or(snapshot, |oldest| Revision(oldest.0 - 1))
        })
    }

    /// Sets which files purges keep for rebuilding past states, and removes those that are no longer covered. Panics if
    /// the store has no journal.
    pub fn retain_files(&self, retention: Retention) -> Result<Purged, Error> {
        self.journal().snapshots.retain(retention)
    }
}

fn load(store: &EngineState, journal: &Journal, Extent { record, revisions }: Extent) -> Result<(), Error> {
    let first = *revisions.start();
    match journal.snapshots.read_commits(record, revisions) {
        Ok(commits) => store.changes.set_loaded(first, commits),
        // The commits have left the feed in the meantime, so their segment may have been purged.
        Err(_) if store.changes.oldest_on_disk().is_none_or(|oldest| first < oldest) => {}
        Err(error) if error.is_transient() => return Err(error),
        Err(error) => {
            store.changes.drop_through(first);
            return Err(error);
        }
    }
    Ok(())
}

/// Loads the retained commits up to `revision`, so that their segments can be purged. They stay in memory until they are no
/// longer retained. The oldest are dropped if they do not fit, because small commits need more memory than disk space.
pub(super) fn move_to_memory(store: &EngineState, journal: &Journal, revision: Revision) {
    while let Some(extent) = store.changes.detach_through(revision) {
        let first = *extent.revisions.start();
        // The purge matters more than the watches. A watch that needs these commits ends with `lagged`.
        if load(store, journal, extent).is_err() {
            store.changes.drop_through(first);
        }
        store.changes.detach_through(first);
        store.changes.shrink();
    }
}
