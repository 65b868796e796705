//! The replay rule for patches and deltas. Unlike a put, they depend on their base, which is the key's previous version.

use std::collections::BTreeMap;

use kvd_failpoints::failpoint;
use kvd_journal::{Error, Group};
use kvd_types::{Database, Effect, Expiry, Key, Revision};

use crate::commit::apply;
use crate::commit::string_delta::StringDelta;
use crate::index::{OwnedRecord, Version};
use crate::store::EngineState;
use crate::sync::{AtomicBool, Mutex, Ordering, lock};

/// The patches in a snapshot's tail that found no key. The key was deleted before the scan reached it, so the tail must go on to
/// delete or replace the key.
#[derive(Default)]
pub(crate) struct SkippedPatches {
    /// For each key, the error to report if nothing in the tail accounts for the patch.
    unexplained: Mutex<BTreeMap<Key<'static>, Error>>,
    /// Whether any patch was skipped. Until then, effects need not take the lock.
    has_any: AtomicBool,
}

impl SkippedPatches {
    fn add(&self, key: &Key<'_>, error: impl FnOnce() -> Error) {
        // Relaxed: the effects on one key are applied by one thread, or by threads that are joined in between.
        self.has_any.store(true, Ordering::Relaxed);
        lock(&self.unexplained).entry(key.borrow().into_owned()).or_insert_with(error);
    }

    /// Records that the tail deletes or replaces a key.
    pub(super) fn note_replaced(&self, key: &Key<'_>) {
        // Relaxed: see `add`.
        if self.has_any.load(Ordering::Relaxed) {
            lock(&self.unexplained).remove(&key.borrow().into_owned());
        }
    }

    pub(super) fn note_cleared(&self, database: Database) {
        lock(&self.unexplained).retain(|key, _| key.database() != database);
    }

    /// Fails if the complete tail leaves a skipped patch unexplained.
    pub(crate) fn check(&self) -> Result<(), Error> {
        lock(&self.unexplained).pop_first().map_or(Ok(()), |(_, error)| Err(error))
    }
}

/// Where the effects that are being replayed come from.
#[derive(Clone, Copy)]
pub(super) struct Source<'s> {
    pub(super) group: &'s Group,
    /// Set if the group is in a snapshot's tail.
    pub(super) tail: Option<&'s SkippedPatches>,
}

/// Returns the record that a patch of `revision` produces, or `None` if the patch is skipped. `newest` is the key's value, even
/// if it has expired.
pub(super) fn replay(
    store: &EngineState,
    Source { group, tail }: Source<'_>,
    (revision, time_ms): (Revision, Option<u64>),
    patch: &Effect<'_>,
    newest: Option<Version<'_>>,
) -> Result<Option<OwnedRecord>, Error> {
    let key = apply::key(patch);
    let damaged = |what: &str| {
        group.damaged(format!(
            "cannot apply revision {revision} to the key \"{}\": {what}",
            key.as_bytes().escape_ascii()
        ))
    };

    let before = match (patch.base(), newest) {
        (None, _) => None,
        (Some(base), Some(newest)) if newest.revision == base || failpoint!(PatchAppliedTwice) => Some(newest),
        (Some(base), Some(newest)) => {
            return Err(damaged(&format!("expected the key at revision {base}, found revision {}", newest.revision)));
        }
        (Some(base), None) => {
            let error = || damaged(&format!("expected the key at revision {base}, but it is missing"));
            match tail {
                Some(tail) if !failpoint!(AbsentBaseIsDamage) => tail.add(key, error),
                _ => return Err(error()),
            }
            return Ok(None);
        }
    };

    let record = match (patch, before) {
        (Effect::Patch { kind, edits, expires_at_ms, .. }, _) => {
            let expiry = expires_at_ms.map(Expiry::Wall);
            apply::patched(store, before.map(|version| version.record.value_ref()), *kind, edits)
                .map(|collection| OwnedRecord::of_collection(key.as_bytes(), &collection, expiry, time_ms))
        }
        (Effect::Delta { edits, expires_at_ms, .. }, Some(before)) => {
            StringDelta::replayed(before, edits, *expires_at_ms).map(|delta| delta.record(key.as_bytes(), time_ms))
        }
        _ => unreachable!("the effect is a patch, or a delta with a base"),
    };
    record.map(Some).map_err(|damage| damaged(damage.0))
}
