//! The history reads and rollbacks of the crash-test workload, checked against a reference model of all commits.

use kvd_engine::{Engine, Worker};
use kvd_journal::Policy;
use kvd_testkit::crash::Ended;
use kvd_testkit::history_model::{Depth, HistoryModel};
use kvd_types::*;
use rand::RngExt;

use super::{KEYS, StoreRun, broken, key};

/// Returns history limits that retain all deletions. Otherwise the retained deletions would depend on when snapshots
/// were taken.
pub(super) fn depth(older: usize) -> Depth {
    Depth { older, deletions: usize::MAX - 1 }
}

/// Checks that every key's history matches the reference model, for a reader at revision `newest`.
pub(super) fn compare_past(
    engine: &Engine,
    worker: &mut Worker,
    history_model: &HistoryModel,
    depth: Depth,
    newest: Revision,
) -> Result<(), String> {
    for key in KEYS.map(key) {
        let versions = history_model.history(&key, depth, newest);
        let mut revisions: Vec<Revision> =
            versions.iter().flat_map(|item| [item.revision, Revision(item.revision.0 - 1)]).collect();
        revisions.extend([newest, Revision(newest.0 + 1), Revision(newest.0.saturating_sub(1)), Revision(0)]);

        let expected = Ok(Reply::History { revision: newest, versions });
        let found = engine.execute(worker, &Command::History { key: key.borrow() });
        if found != expected {
            return Err(format!("the history of {key:?} is {found:?}, and should be {expected:?}"));
        }

        for revision in revisions {
            let expected = history_model.at(&key, revision, depth, newest);
            let expected = expected
                .map(|entry| entry.map(|entry| Entry { expiry: None, ..entry }))
                .map(|entry| Reply::Got { revision: entry.as_ref().map_or(revision, |entry| entry.revision), entry });
            let found = engine.execute(worker, &Command::GetAt { key: key.borrow(), revision });
            if found != expected {
                return Err(format!("{key:?} at {revision} is {found:?}, and should be {expected:?}"));
            }
        }
    }
    Ok(())
}

impl StoreRun<'_> {
    /// Reads and checks the history of all keys. The responses to these reads count as sent immediately.
    pub(super) fn read_past(&mut self) -> Result<(), Ended> {
        let visible = self.engine.revision();
        if self.history > 0 {
            compare_past(&self.engine, &mut self.worker, self.history_model, depth(self.history), visible)
                .map_err(Ended::Broken)?;
            if self.policy == Policy::Always {
                self.oracle.acknowledged(visible);
            }
        }
        Ok(())
    }

    /// Rolls a key back to a recent revision. The rollback is evaluated against the latest commits, even if they are
    /// not visible yet.
    pub(super) fn rollback(&mut self) -> Result<(), Ended> {
        let key = self.key();
        let last = self.model.last();
        let to = Revision(last.0.saturating_sub(self.random.random_range(0..10)));
        let rollback = Command::Rollback(Rollback { key: key.clone(), to, condition: Condition::Always });
        let revealed = self.model.revealed_revision(&rollback);

        // Removing an expired key adds a version to its history.
        let result = self.engine.execute(&mut self.worker, &rollback);
        let any_put =
            Effect::Put { key: key.clone(), value: Default::default(), content_type: None, expires_at_ms: None };
        self.note_expired(&[any_put])?;
        let old = self.history_model.at(&key, to, depth(self.history), self.model.last());

        match (result, old) {
            (Ok(Reply::RolledBack { revision }), Ok(Some(Entry { value, content_type, expiry, .. }))) => {
                let now = Now::at(self.now_ms);
                let old_expiry = expiry.filter(|expiry| !now.is_past(*expiry)).map(|expiry| now.wall_ms_at(expiry));
                let current = self.model.alive(key.as_bytes(), self.now_ms);
                let expires_at_ms = current.map_or(old_expiry, |version| version.expires_at_ms);
                self.committed(revision, vec![Effect::Put { key, value, content_type, expires_at_ms }])
            }
            (Err(Error::NoVersion { .. }), Ok(None)) => {
                self.responses.push((self.worker.position().revision(), revealed));
                Ok(())
            }
            (Err(error), Err(expected)) if error == expected => {
                self.responses.push((self.worker.position().revision(), revealed));
                Ok(())
            }
            (Err(error @ Error::DiskFull { .. }), _) | (Err(error), Ok(Some(_))) => self.refused(&error),
            (found, expected) => broken(format!(
                "{rollback:?} returned {found:?}, but the old version was \
                 {expected:?}"
            )),
        }
    }
}
