//! Finds out whether anything can expire soon, so that an idle store needs no ticks, no sweeps and no replicated time.

use std::task::Waker;

use kvd_types::{Now, Revision};

use crate::index::Earliest;
use crate::store::{Engine, Worker};

impl Engine {
    /// Returns for how many ms from `now` no key or field expires, at most `sleep_ms_max`. If a later write adds an expiry within
    /// that time, it wakes `waker`. Each call replaces the previous alarm.
    ///
    /// Once an expiry has passed, the result stays 0 until [`Engine::renew_expiry_alarm`] finds it removed.
    pub fn set_expiry_alarm(&self, waker: &Waker, now: Now, sleep_ms_max: u64) -> u64 {
        self.parts().expiry_alarm.set(waker, now, sleep_ms_max)
    }

    /// Searches for the next expiry, if the previous one has passed. Call it after a sweep, on the thread that sets the alarm.
    pub fn renew_expiry_alarm(&self, worker: &mut Worker) {
        let store = self.store(worker);
        let guard = worker.reader.pin();
        store.expiry_alarm.renew(store.sequencer.now(), |earliest| {
            store.indexes().try_for_each(|index| index.add_expiry_bounds(earliest, &guard))
        });
    }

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
