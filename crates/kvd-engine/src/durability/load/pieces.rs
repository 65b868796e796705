//! Loads the keys of a snapshot that have collections, by replaying their pieces.

use std::collections::VecDeque;

use kvd_journal::{Error, Piece, Snapshot, Stamp};
use kvd_types::collections::{Collection, Draft};
use kvd_types::{Effect, Expiry, Key, Revision};

use super::{change_of, end, insert};
use crate::index::{Change, OwnedRecord};
use crate::stats::Delta;
use crate::store::{EngineState, Worker};

/// Loads one run of pieces, and returns its number of keys.
pub(super) fn run(store: &EngineState, worker: &mut Worker, snapshot: &Snapshot, index: usize) -> Result<u64, Error> {
    let mut loading: Option<LoadingKey> = None;
    let mut count = 0;
    let mut delta = Delta::default();

    for record in snapshot.piece_run(index) {
        let record = record?;
        record.each(&mut |piece| {
            if piece.is_first {
                if let Some(previous) = loading.replace(LoadingKey::new(&piece)) {
                    previous.insert(store, worker, &mut delta);
                }
                count += 1;
            }
            let key = loading.as_mut().expect("a run starts with a first piece");
            key.add(store, &piece).map_err(|what| record.damaged(what))
        })?;
        // Check the memory limit after every record, because one collection can be larger than the limit.
        end(store, worker, &std::mem::take(&mut delta))?;
    }

    if let Some(last) = loading {
        last.insert(store, worker, &mut delta);
    }
    end(store, worker, &delta).map(|()| count)
}

/// A key whose pieces are being read.
struct LoadingKey {
    key: Key<'static>,
    /// The complete versions that the store retains, oldest first.
    versions: VecDeque<(Revision, Change)>,
    is_truncated: bool,
    /// The newest version if it is a collection, which further pieces may continue, and its expiry.
    open: Option<(Stamp, Draft<'static>, Option<Expiry>)>,
}

impl LoadingKey {
    fn new(first: &Piece<'_>) -> LoadingKey {
        let key = super::key_of(&first.effect).borrow().into_owned();
        LoadingKey { key, versions: VecDeque::new(), is_truncated: first.is_truncated, open: None }
    }

    fn add(&mut self, store: &EngineState, Piece { stamp, effect, .. }: &Piece<'_>) -> Result<(), &'static str> {
        if *super::key_of(effect) != self.key {
            return Err("a piece has a different key than the piece before it");
        }

        // A piece with the revision of the open version continues that version.
        if let (Effect::Patch { kind, base, edits, .. }, Some((open, draft, ..))) = (effect, &mut self.open)
            && (*base, open.revision, draft.kind()) == (Some(stamp.revision), stamp.revision, *kind)
        {
            return draft.replay(edits).map_err(|damage| damage.0);
        }

        let previous = self.close(store);
        if self.versions.back().is_some_and(|(newest, _)| *newest >= stamp.revision) {
            return Err("the versions of a key are out of order");
        }
        let Effect::Patch { kind, base, edits, expires_at_ms, .. } = effect else {
            self.push(store, stamp.revision, change_of(effect, time_of(store, *stamp)));
            return Ok(());
        };

        let mut draft = match (*base, previous) {
            (None, _) => Draft::for_exact_pieces(*kind, edits, &store.account),
            (Some(base), Some((revision, old))) if base == revision && old.kind() == *kind => {
                Draft::taking(old, &store.account)
            }
            _ => return Err("a piece does not follow the version that it changes"),
        };
        draft.replay(edits).map_err(|damage| damage.0)?;
        self.open = Some((*stamp, draft, expires_at_ms.map(Expiry::Wall)));
        Ok(())
    }

    /// Completes the open version, if there is one, and returns it.
    fn close(&mut self, store: &EngineState) -> Option<(Revision, Collection)> {
        let (stamp, draft, expiry) = self.open.take()?;
        let (collection, _) = draft.finish();
        let record = OwnedRecord::of_collection(self.key.as_bytes(), &collection, expiry, time_of(store, stamp));
        self.push(store, stamp.revision, Change::Put(record));
        Some((stamp.revision, collection))
    }

    fn push(&mut self, store: &EngineState, revision: Revision, change: Change) {
        self.versions.push_back((revision, change));
        let older = if store.history.is_loaded() { store.depth().older } else { 0 };
        if self.versions.len() > older + 1 {
            self.versions.pop_front();
            self.is_truncated = true;
        }
    }

    fn insert(mut self, store: &EngineState, worker: &mut Worker, delta: &mut Delta) {
        self.close(store);
        insert(store, worker, &self.key, self.versions.into(), self.is_truncated && store.history.is_loaded(), delta);
    }
}

fn time_of(store: &EngineState, stamp: Stamp) -> Option<u64> {
    if store.history.is_loaded() { stamp.time_ms } else { None }
}
