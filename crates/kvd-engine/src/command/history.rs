//! Reads key history: the value at a past revision, and the list of retained versions. `index` decides which versions
//! are retained.
//!
//! | data | retained |
//! |---|---|
//! | a key's newest version and `history` older versions | until newer versions displace them |
//! | the history of a deleted key | until a set number of later deletions, or until memory runs low |
//! | anything before a clear of the database, or before history was enabled | no |
//!
//! Each database has a *history start* revision. From that revision on, a key without a retained version did not exist.
//! Before it, the key's state is unknown and reads fail. A key whose older versions were displaced is marked as
//! truncated.
//!
//! History depends only on commits, not on time. A read at a given revision always returns the same result or fails,
//! and an expired key exists until the commit that removes it.

use kvd_types::{Entry, Error, HistoryItem, Key, Kind, Reply, Revision, scratch};

use crate::command::paged;
use crate::index::{Content, HistoryLimits, HistoryVersion, KeyHistory};
use crate::store::{EngineState, Worker};

impl EngineState {
    /// Returns the history start: the revision from which a key without a retained version is known not to have
    /// existed.
    pub(crate) fn history_start(&self, depth: HistoryLimits, cleared: Revision) -> Revision {
        self.history.begin().max(Revision(depth.forgotten)).max(cleared)
    }

    /// Fails if `revision` is in the future, or lies in a range of skipped revisions where the key's state is unknown.
    pub(crate) fn check_known(&self, revision: Revision, newest: Revision, past: &KeyHistory<'_>) -> Result<(), Error> {
        if revision > newest {
            return Err(Error::FutureRevision { revision, newest });
        }

        // If the key has a version with exactly this revision, that commit exists and was not lost in a crash.
        let has_exact_version = past.at(revision).is_some_and(|version| version.revision == revision);
        if !has_exact_version && self.history.jumps().iter().any(|jump| jump.may_skip(revision)) {
            return Err(Error::VersionDropped { revision });
        }
        Ok(())
    }
}

/// Returns the value that a key had at a visible revision.
pub(crate) fn get_at(
    store: &EngineState,
    worker: &mut Worker,
    key: &Key<'_>,
    revision: Revision,
) -> Result<Reply, Error> {
    let entry = entry_at(store, worker, key, revision, || store.sequencer.visible())?;
    scratch::reserve(
        entry.as_ref().filter(|entry| entry.collection.is_some()).and_then(Entry::string_len).unwrap_or(0),
    )?;
    // The expiry of a past version is meaningless now.
    let entry = entry.map(|entry| Entry { expiry: None, ..paged::joined(entry) });
    worker.counters.get(entry.is_some());
    let revision = entry.as_ref().map_or(revision, |entry| entry.revision);
    Ok(Reply::Got { entry, revision })
}

/// Returns `newest` and the history limits as of that revision. The history of keys deleted after `newest` counts as
/// retained.
pub(crate) fn depth_at(store: &EngineState, newest: Revision) -> (Revision, HistoryLimits) {
    let HistoryLimits { older, forgotten } = store.depth();
    (newest, HistoryLimits { older, forgotten: forgotten.min(newest.0) })
}

/// Returns a key's entry at `revision`, considering only commits up to `newest`.
pub(crate) fn entry_at(
    store: &EngineState,
    worker: &mut Worker,
    key: &Key<'_>,
    revision: Revision,
    newest: impl Fn() -> Revision,
) -> Result<Option<Entry>, Error> {
    if !store.keeps_history() {
        return Err(Error::HistoryOff);
    }

    let guard = worker.reader.pin();
    let horizon = || depth_at(store, newest());
    let (visible, past, cleared) = store.index_of(key.database()).history(store.hash(key), horizon, &guard)?;

    store.check_known(revision, visible, &past)?;
    match past.at(revision) {
        Some(HistoryVersion { revision, content: Content::Value(record) }) => Ok(Some(record.entry(*revision))),
        Some(HistoryVersion { content: Content::Deleted(_), .. }) => Ok(None),
        None if past.is_truncated || revision < store.history_start(past.depth, cleared) => {
            Err(Error::VersionDropped { revision })
        }
        None => Ok(None),
    }
}

/// Returns the retained, visible versions of a key.
pub(crate) fn history(store: &EngineState, worker: &mut Worker, key: &Key<'_>) -> Result<Reply, Error> {
    if !store.keeps_history() {
        return Err(Error::HistoryOff);
    }

    let guard = worker.reader.pin();
    let horizon = || depth_at(store, store.sequencer.visible());
    let (revision, KeyHistory { versions, .. }, _) =
        store.index_of(key.database()).history(store.hash(key), horizon, &guard)?;
    Ok(Reply::History { revision, versions: versions.iter().map(item).collect() })
}

fn item(version: &HistoryVersion<'_>) -> HistoryItem {
    let revision = version.revision;
    match version.content {
        Content::Value(record) => {
            let kind =
                record.collection().map(|collection| collection.kind()).filter(|kind| *kind != Kind::PagedString);
            HistoryItem {
                revision,
                gone: None,
                kind,
                size: record.value_size() as u64,
                time_ms: record.written_at_ms(),
            }
        }
        Content::Deleted(removal) => {
            HistoryItem { revision, gone: Some(removal.reason), kind: None, size: 0, time_ms: removal.time_ms }
        }
    }
}
