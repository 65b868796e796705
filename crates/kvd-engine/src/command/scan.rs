//! A resumable bucket-by-bucket scan of a database that runs concurrently with writes.

use kvd_types::Database;

use crate::index::{HistoryLimits, KeyHistory, Newest, Reordered, Version};
use crate::rehash;
use crate::store::{EngineState, Worker};

/// The position of a scan.
pub(crate) struct Scan {
    pub(crate) database: Database,
    /// The next hash to visit, or `None` when the scan is complete.
    from: Option<u64>,
    /// Whether `from` is a keyed hash.
    is_keyed: bool,
}

impl Scan {
    pub(crate) fn new(store: &EngineState, worker: &mut Worker, database: Database) -> Scan {
        // A scan needs all keys in one hash order, so finish any rehash first.
        rehash::move_all_at(store, worker, database, Newest);
        Scan { database, from: Some(0), is_keyed: store.index_of(database).is_keyed(Newest, &worker.reader.pin()) }
    }

    /// Moves to the start of the next database in use. Returns `false` if there is none.
    pub(crate) fn next_database(&mut self, store: &EngineState, worker: &mut Worker) -> bool {
        let Some(next) = store.in_use.after(self.database) else { return false };
        *self = Scan::new(store, worker, next);
        true
    }

    /// Visits the newest version of each key in the next bucket, and returns whether more buckets follow. A key that
    /// exists throughout the scan is visited exactly once.
    ///
    /// Fails if the index is being rehashed. The caller must then restart the scan.
    pub(crate) fn bucket(
        &mut self,
        store: &EngineState,
        worker: &mut Worker,
        mut visit: impl FnMut(Version<'_>),
    ) -> Result<bool, Reordered> {
        let Some(from) = self.from else { return Ok(false) };
        let guard = worker.reader.pin();
        let mut found = Vec::new();
        let next = store.index_of(self.database).scan(from, self.is_keyed, Newest, &mut found, &guard)?;

        for (_, version) in found {
            visit(version);
        }
        self.from = next;
        Ok(next.is_some())
    }

    /// Works like `bucket`, but visits each key's history, including the histories of deleted keys.
    pub(crate) fn histories(
        &mut self,
        store: &EngineState,
        worker: &mut Worker,
        depth: HistoryLimits,
        mut visit: impl FnMut(&[u8], &KeyHistory<'_>),
    ) -> Result<bool, Reordered> {
        let Some(from) = self.from else { return Ok(false) };
        let guard = worker.reader.pin();
        let mut found = Vec::new();
        let next = store.index_of(self.database).scan_histories(from, self.is_keyed, depth, &mut found, &guard)?;

        for (key, history) in &found {
            visit(key, history);
        }
        self.from = next;
        Ok(next.is_some())
    }
}
