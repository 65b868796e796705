//! A walk over all keys of a database, bucket by bucket, beside whatever changes them. Owns where it has come; who walks says
//! what is done with a key.

use kvd_types::Database;

use crate::index::{Depth, Newest, Past, Reordered, Version};
use crate::rehash;
use crate::store::{Store, Worker};

/// Where a walk has come.
pub(crate) struct Walk {
    pub(crate) database: Database,
    /// The hash to go on with; none at the end.
    from: Option<u64>,
    /// Of which hash that is.
    is_keyed: bool,
}

impl Walk {
    /// At the begin.
    pub(crate) fn new(store: &Store, worker: &mut Worker, database: Database) -> Walk {
        // A walk needs all keys in one order.
        rehash::move_all_at(store, worker, database, Newest);
        Walk { database, from: Some(0), is_keyed: store.index_of(database).is_keyed(Newest, &worker.reader.pin()) }
    }

    /// Goes on at the begin of the next database in use. Returns whether there is one.
    pub(crate) fn next_database(&mut self, store: &Store, worker: &mut Worker) -> bool {
        let Some(next) = store.in_use.after(self.database) else { return false };
        *self = Walk::new(store, worker, next);
        true
    }

    /// Shows the newest version of each key of some bucket; a key that is there all the time comes once. Returns whether more
    /// follow.
    ///
    /// # Errors
    /// The keys move to another order: begin again.
    pub(crate) fn bucket(
        &mut self,
        store: &Store,
        worker: &mut Worker,
        visit: impl FnMut(Version<'_>),
    ) -> Result<bool, Reordered> {
        let Some(from) = self.from else { return Ok(false) };
        let guard = worker.reader.pin();
        let mut found = Vec::new();
        let next = store.index_of(self.database).walk(from, self.is_keyed, Newest, &mut found, &guard)?;
        found.into_iter().map(|(_, version)| version).for_each(visit);
        self.from = next;
        Ok(next.is_some())
    }

    /// The same with the history of each key, and with keys that have nothing else.
    ///
    /// # Errors
    /// As `bucket`.
    pub(crate) fn histories(
        &mut self,
        store: &Store,
        worker: &mut Worker,
        depth: Depth,
        mut visit: impl FnMut(&[u8], &Past<'_>),
    ) -> Result<bool, Reordered> {
        let Some(from) = self.from else { return Ok(false) };
        let guard = worker.reader.pin();
        let mut found = Vec::new();
        let next = store.index_of(self.database).walk_histories(from, self.is_keyed, depth, &mut found, &guard)?;
        found.iter().for_each(|(key, past)| visit(key, past));
        self.from = next;
        Ok(next.is_some())
    }
}
