//! The past of keys: the value at a revision, and the versions that are kept. Which versions stay is `index`'s.
//!
//! | what | how long it is known |
//! |---|---|
//! | a key's newest version, and `history` older ones | until newer ones push them out |
//! | the same of a deleted key | until so many keys were deleted after it, or memory is short |
//! | anything before a clear of its database, or before history was kept | not |
//!
//! So there is one revision for each database, the *begin*, and before it a key without a version may have had one: who asks is
//! told that it is not known. From the begin on a key without a version had none. A key whose older versions were pushed out has
//! a mark behind the oldest. All of this is a matter of commits, not of time: what was answered for a revision is answered again,
//! or not known any more; an expired key is there until the commit that removes it.

use kvd_types::{Entry, Error, HistoryItem, Key, Reply, Revision};

use crate::index::{Content, Depth, Kept, Past};
use crate::store::{Store, Worker};

impl Store {
    /// From which revision on keys without a version are known to have had none.
    pub(crate) fn history_begin(&self, depth: Depth, cleared: Revision) -> Revision {
        self.history.begin().max(Revision(depth.forgotten)).max(cleared)
    }

    /// # Errors
    /// Nothing is known of what a key with this past had then.
    pub(crate) fn check_known(&self, revision: Revision, newest: Revision, past: &Past<'_>) -> Result<(), Error> {
        if revision > newest {
            return Err(Error::FutureRevision { revision, newest });
        }
        // What a commit has was given, and is left.
        let is_there = past.at(revision).is_some_and(|version| version.revision == revision);
        if !is_there && self.history.jumps().iter().any(|jump| jump.is_over(revision)) {
            return Err(Error::VersionDropped { revision });
        }
        Ok(())
    }
}

/// What a key had at a revision that readers see.
pub(crate) fn get_at(store: &Store, worker: &mut Worker, key: &Key<'_>, revision: Revision) -> Result<Reply, Error> {
    let entry = entry_at(store, worker, key, revision, || store.sequence.visible())?;
    // What was left of its time to live then is nothing of now.
    let entry = entry.map(|entry| Entry { expiry: None, ..entry });
    worker.counters.get(entry.is_some());
    let revision = entry.as_ref().map_or(revision, |entry| entry.revision);
    Ok(Reply::Got { entry, revision })
}

/// What histories have whose newest commit is `newest`: a deletion that is not seen yet is not forgotten either.
pub(crate) fn depth_at(store: &Store, newest: Revision) -> (Revision, Depth) {
    let Depth { older, forgotten } = store.depth();
    (newest, Depth { older, forgotten: forgotten.min(newest.0) })
}

/// What it had; `newest` is up to where commits are looked at.
pub(crate) fn entry_at(
    store: &Store,
    worker: &mut Worker,
    key: &Key<'_>,
    revision: Revision,
    newest: impl Fn() -> Revision,
) -> Result<Option<Entry>, Error> {
    if !store.keeps_history() {
        return Err(Error::HistoryOff);
    }
    let guard = worker.reader.pin();
    let look = || depth_at(store, newest());
    let (visible, past, cleared) = store.index_of(key.database()).history(store.hash(key), look, &guard);
    store.check_known(revision, visible, &past)?;
    match past.at(revision) {
        Some(Kept { revision, content: Content::Value(record) }) => Ok(Some(record.entry(*revision))),
        Some(Kept { content: Content::Gone(_), .. }) => Ok(None),
        None if past.is_cut || revision < store.history_begin(past.depth, cleared) => {
            Err(Error::VersionDropped { revision })
        }
        None => Ok(None),
    }
}

/// The versions of a key that are kept and that readers see.
pub(crate) fn history(store: &Store, worker: &mut Worker, key: &Key<'_>) -> Result<Reply, Error> {
    if !store.keeps_history() {
        return Err(Error::HistoryOff);
    }
    let guard = worker.reader.pin();
    let look = || depth_at(store, store.sequence.visible());
    let (revision, Past { versions, .. }, _) = store.index_of(key.database()).history(store.hash(key), look, &guard);
    Ok(Reply::History { revision, versions: versions.iter().map(item).collect() })
}

fn item(version: &Kept<'_>) -> HistoryItem {
    let (gone, size, time_ms) = match version.content {
        Content::Value(record) => (None, record.value_len() as u64, record.written_at_ms()),
        Content::Gone(removal) => (Some(removal.reason), 0, removal.time_ms),
    };
    HistoryItem { revision: version.revision, gone, size, time_ms }
}
