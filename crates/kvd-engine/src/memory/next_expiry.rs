//! Finds out whether anything can expire soon, so that an idle store needs no sweeps and no replicated time.

use kvd_types::{Now, Revision};

use crate::index::Earliest;
use crate::store::{Engine, Worker};

impl Engine {
    /// Returns the newest revision, if it is visible and none of its keys or fields expires by the time `until`. May also return
    /// `None` while the index is being reorganized, or until a sweep has passed the expiry of a key that no longer exists.
    pub fn revision_without_expiry_by(&self, worker: &mut Worker, until: Now) -> Option<Revision> {
        let store = self.store(worker);
        let revision = store.sequencer.visible();
        if store.sequencer.last() != revision {
            return None;
        }
        if let Some((_, earliest)) = store.next_expiry().as_ref().filter(|(described, _)| *described == revision) {
            return (!earliest.is_past(until)).then_some(revision);
        }

        let earliest = Earliest::never();
        let guard = worker.reader.pin();
        for index in store.indexes() {
            index.add_expiry_bounds(&earliest, &guard)?;
        }

        // A commit during the scan may have deleted the key that expires first, and that commit can still be discarded.
        if store.sequencer.last() != revision {
            return None;
        }
        let is_due = earliest.is_past(until);
        *store.next_expiry() = Some((revision, earliest));
        (!is_due).then_some(revision)
    }
}
