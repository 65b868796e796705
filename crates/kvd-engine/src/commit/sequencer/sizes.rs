//! Per-database state under the sequencer lock: the sizes and the revision of the last change.

use kvd_types::{Database, Databases, Error, Revision};

use super::SequencerGuard;
use crate::commit::queue::Batch;
use crate::stats::{DatabaseDelta, Delta, Totals};
use crate::sync::Ordering;

/// The sizes of one database, as in [`Totals`]. The fields that an overwrite changes come first, so that for database 0 they
/// share the sequencer's cache line.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(super) struct Sizes {
    /// An upper bound on the revision of the database's last change.
    pub(super) changed_at: Revision,
    string_bytes: u64,
    keys: u64,
    expiring: u64,
    key_bytes: u64,
    record_bytes: u64,
    collections: u64,
    member_bytes: u64,
    node_bytes: u64,
    inline_bytes: u64,
}

impl Sizes {
    pub(super) fn key_count(&self) -> u64 {
        self.keys
    }

    fn totals(self) -> Totals {
        let Sizes {
            keys,
            expiring,
            key_bytes,
            string_bytes,
            record_bytes,
            collections,
            member_bytes,
            node_bytes,
            inline_bytes,
            ..
        } = self;
        let value_bytes = string_bytes + member_bytes;
        Totals {
            keys,
            expiring,
            key_bytes,
            value_bytes,
            record_bytes,
            collections,
            member_bytes,
            node_bytes,
            inline_bytes,
            ..Totals::default()
        }
    }

    fn apply(&mut self, delta: &DatabaseDelta) {
        let add = |total: &mut u64, change: i64| {
            *total = total.checked_add_signed(change).expect("a size never becomes negative");
        };

        add(&mut self.string_bytes, delta.value_bytes);
        if delta.keys | delta.expiring | delta.key_bytes | delta.record_bytes != 0 {
            add(&mut self.keys, delta.keys);
            add(&mut self.expiring, delta.expiring);
            add(&mut self.key_bytes, delta.key_bytes);
            add(&mut self.record_bytes, delta.record_bytes);
        }
        if delta.collections | delta.member_bytes | delta.node_bytes | delta.inline_bytes != 0 {
            add(&mut self.collections, delta.collections);
            add(&mut self.member_bytes, delta.member_bytes);
            add(&mut self.node_bytes, delta.node_bytes);
            add(&mut self.inline_bytes, delta.inline_bytes);
        }
    }
}

impl SequencerGuard<'_> {
    pub(crate) fn count(&mut self, delta: &Delta) {
        let mut used = self.sequencer.used_bytes();
        for part in delta.parts() {
            self.state.databases[part.database.index()].apply(part);
            used = used.wrapping_add_signed(part.key_bytes + part.value_bytes + part.record_bytes);
            if part.node_bytes != 0 {
                self.note_nodes(self.sequencer.node_bytes().wrapping_add_signed(part.node_bytes));
            }
        }
        self.note_used(used);
    }

    pub(super) fn set_sizes(&mut self, database: Database, sizes: Totals) {
        let Totals {
            keys,
            expiring,
            key_bytes,
            value_bytes,
            record_bytes,
            collections,
            member_bytes,
            node_bytes,
            inline_bytes,
            ..
        } = sizes;
        let string_bytes = value_bytes - member_bytes;
        let stored = &mut self.state.databases[database.index()];
        *stored = Sizes {
            keys,
            expiring,
            key_bytes,
            string_bytes,
            record_bytes,
            collections,
            member_bytes,
            node_bytes,
            inline_bytes,
            ..*stored
        };

        let totals = self.totals().0;
        self.note_used(totals.data_bytes());
        self.note_nodes(totals.node_bytes);
    }

    fn note_nodes(&self, bytes: u64) {
        self.sequencer.node_bytes.store(bytes, Ordering::Relaxed); // Relaxed: readers accept a stale total
    }

    fn note_used(&self, bytes: u64) {
        self.sequencer.used.store(bytes, Ordering::Relaxed); // Relaxed: readers without the sequencer lock accept a stale total
    }

    /// Returns the total sizes and the revision to which they apply.
    pub(crate) fn totals(&self) -> (Totals, Revision) {
        (self.databases().iter().fold(Totals::default(), Totals::and), Revision(self.state.last))
    }

    pub(crate) fn key_count(&self, database: Database) -> u64 {
        self.state.databases[database.index()].key_count()
    }

    pub(crate) fn databases(&self) -> [Totals; Database::COUNT] {
        self.state.databases.map(Sizes::totals)
    }

    /// Returns [`Error::Conflict`] if one of `databases` has changed after revision `since`.
    pub(crate) fn check_unchanged(&self, (databases, since): (Databases, Revision)) -> Result<(), Error> {
        let is_changed = databases.iter().any(|database| self.state.databases[database.index()].changed_at > since);
        if is_changed { Err(Error::Conflict { keys: Vec::new() }) } else { Ok(()) }
    }

    /// Commits a clear of `databases`, passing their previous sizes to `publish`. Returns the revision and the number
    /// of keys removed.
    pub(crate) fn commit_clear(
        &mut self,
        databases: Databases,
        batch: Option<Batch>,
        publish: impl FnOnce(Revision, &[Totals; Database::COUNT]),
    ) -> (Revision, u64) {
        let sizes = self.databases();
        for database in databases.iter() {
            self.set_sizes(database, Totals::default());
        }

        let revision = self.commit_batch(batch, |revision| publish(revision, &sizes));
        for database in databases.iter() {
            self.state.databases[database.index()].changed_at = revision;
        }
        (revision, databases.iter().map(|database| sizes[database.index()].keys).sum())
    }
}

#[cfg(all(test, not(any(kvd_loom, kvd_shuttle))))]
mod tests {
    use kvd_types::{Command, Delete, Key, Set};

    use super::*;
    use crate::{Config, Engine};

    #[test]
    fn commit_conflicts_when_a_guarded_database_changes() {
        let engine = Engine::open(Config::default());
        let mut worker = engine.worker();
        let mut other_worker = engine.worker();
        let guarded = Database::new(1).unwrap();
        let set = |database| Command::Set(Set::new(Key::empty().in_database(database), "v"));

        for change in [set(guarded), set(guarded), Command::ClearDatabases(guarded.into())] {
            worker.unchanged = Some((guarded.into(), engine.last()));
            for _ in 0..2 {
                engine.execute(&mut worker, &set(Database::ZERO)).unwrap();
            }
            engine.execute(&mut other_worker, &change).unwrap();

            for refused in [set(Database::ZERO), Command::Delete(Delete::new(Key::new(b"absent").unwrap()))] {
                assert_eq!(engine.execute(&mut worker, &refused), Err(Error::Conflict { keys: Vec::new() }));
            }
        }
    }
}
