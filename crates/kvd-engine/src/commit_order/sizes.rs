//! What SEQ keeps for each database: its sizes, and the last commit that changed it. Knows nothing of keys.

use kvd_types::{Database, Databases, Error, Revision};

use super::Seq;
use crate::queue::Batch;
use crate::stats::{Delta, Totals};
use crate::sync::Ordering;

impl Seq<'_> {
    /// Changes the sizes.
    pub(crate) fn count(&mut self, delta: &Delta) {
        for part in delta.parts() {
            self.state.totals.apply(part);
            self.state.databases[part.database.index()].apply(part);
        }
        self.note_used();
    }

    /// Replaces the sizes of a database.
    pub(super) fn set_sizes(&mut self, database: Database, sizes: Totals) {
        self.state.databases[database.index()] = sizes;
        self.state.totals = self.state.databases.iter().fold(Totals::default(), Totals::and);
        self.note_used();
    }

    fn note_used(&self) {
        self.sequence.used.store(self.state.totals.data_bytes(), Ordering::Relaxed); // a hint, see `used_bytes`
    }

    /// Sizes of what is stored, and the commit as of which.
    pub(crate) fn totals(&self) -> (Totals, Revision) {
        (self.state.totals, Revision(self.state.last))
    }

    /// Sizes of each database.
    pub(crate) fn databases(&self) -> [Totals; Database::COUNT] {
        *self.state.databases
    }

    /// # Errors
    /// [`Error::Conflict`] if one of the databases was changed after the revision.
    pub(crate) fn check_unchanged(&self, (databases, since): (Databases, Revision)) -> Result<(), Error> {
        let is_changed = databases.iter().any(|database| self.state.changed_at[database.index()] > since);
        if is_changed { Err(Error::Conflict { keys: Vec::new() }) } else { Ok(()) }
    }

    /// The commit that empties databases: `publish` is told the sizes that each had, too. Returns how many keys went.
    pub(crate) fn commit_clear(
        &mut self,
        databases: Databases,
        batch: Option<Batch>,
        publish: impl FnOnce(Revision, &[Totals; Database::COUNT]),
    ) -> (Revision, u64) {
        let (sizes, keys) = (self.databases(), self.state.totals.keys);
        databases.iter().for_each(|database| self.set_sizes(database, Totals::default()));
        let revision = self.commit_batch(batch, |revision| publish(revision, &sizes));
        databases.iter().for_each(|database| self.state.changed_at[database.index()] = revision);
        (revision, keys - self.state.totals.keys)
    }
}

#[cfg(all(test, not(any(kvd_loom, kvd_shuttle))))]
mod tests {
    use kvd_types::{Command, Delete, Key, Set};

    use super::*;
    use crate::{Config, Engine};

    #[test]
    fn a_commit_is_refused_once_a_database_that_it_relies_on_has_changed() {
        let engine = Engine::open(Config::default());
        let (mut worker, mut other) = (engine.worker(), engine.worker());
        let one = Database::new(1).unwrap();
        let set = |database| Command::Set(Set::new(Key::empty().in_database(database), "v"));
        for change in [set(one), set(one), Command::ClearDatabases(one.into())] {
            worker.unchanged = Some((one.into(), engine.last()));
            (0..2).for_each(|_| drop(engine.execute(&mut worker, &set(Database::ZERO)).unwrap()));
            engine.execute(&mut other, &change).unwrap();
            for refused in [set(Database::ZERO), Command::Delete(Delete::new(Key::new(b"absent").unwrap()))] {
                assert_eq!(engine.execute(&mut worker, &refused), Err(Error::Conflict { keys: Vec::new() }));
            }
        }
    }
}
