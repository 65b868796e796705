//! Read-only interactive transactions.

use std::sync::Arc;

use kvd_types::{Command, Entry, Error, Key, List, ListSorted, Page, Reply, Revision, SortedPage};

use super::Point;
use crate::command::{read, sorted, unsorted};
use crate::commit::position::Position;
use crate::durability::checksum;
use crate::store::{Engine, EngineState, Worker};

/// A read-only transaction on one revision. Concurrent commits never abort it, but memory pressure can.
pub struct View(Point);

impl View {
    pub(crate) fn begin(store: &Arc<EngineState>) -> Result<View, Error> {
        Point::begin(store, false).map(View)
    }

    pub fn revision(&self) -> Revision {
        self.0.pinned.revision
    }

    /// Lets the store discard this revision instead of refusing a write for lack of memory.
    pub fn make_dispensable(&self) {
        self.0.pinned.make_dispensable();
    }

    /// Executes a read command. Fails with [`Error::SnapshotTooOld`] if the revision was discarded, and with
    /// [`Error::NotInTransaction`] for a write.
    pub fn execute(&self, engine: &Engine, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        let store = self.0.store(engine, worker);
        worker.position = Position::NONE;
        store.limits.check(command)?;

        match command {
            Command::Get { key } => Ok(Reply::Got { entry: self.get(engine, worker, key)?, revision: self.revision() }),
            Command::Peek { key } => Ok(Reply::Got { entry: self.0.read(worker, key)?, revision: self.revision() }),
            Command::MultiGet { keys, require_all } => {
                let keys = read::hash_all(store, worker, keys);
                read::multi_get_at(store, worker, &keys, *require_all, &self.0.pinned)
            }
            Command::List(list) => self.list(engine, worker, list).map(Reply::Page),
            Command::ListSorted(list) => self.list_sorted(engine, worker, list).map(Reply::SortedPage),
            _ => {
                worker.counters.rejected(command);
                Err(Error::NotInTransaction {
                    what: "cannot write in a read-only transaction; start a read-write \
                     transaction",
                })
            }
        }
    }

    /// Reads a key. Fails with [`Error::SnapshotTooOld`] if the revision was discarded.
    pub fn get(&self, engine: &Engine, worker: &mut Worker, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        self.0.store(engine, worker);
        let entry = self.0.read(worker, key)?;
        worker.access_log.record(self.0.store.hash(key).fast());
        worker.counters.get(entry.is_some());
        Ok(entry)
    }

    /// Lists one page of keys. All pages of a transaction show the same revision.
    pub fn list(&self, engine: &Engine, worker: &mut Worker, list: &List<'_>) -> Result<Page, Error> {
        unsorted::list_at(self.0.store(engine, worker), worker, list, &self.0.pinned)
    }

    /// Lists one page of keys in byte order.
    pub fn list_sorted(
        &self,
        engine: &Engine,
        worker: &mut Worker,
        list: &ListSorted<'_>,
    ) -> Result<SortedPage, Error> {
        sorted::list_at(self.0.store(engine, worker), worker, list, &self.0.pinned)
    }

    /// Returns a checksum of all keys at this revision, with their values, content types, expiries and revisions.
    ///
    /// Returns `None` if `proceeds`, which is called between slices of the scan, returns `false`, or if the revision
    /// was discarded or the index was rehashed during the scan.
    pub fn checksum(&self, engine: &Engine, worker: &mut Worker, proceeds: impl Fn() -> bool) -> Option<u64> {
        checksum::of(self.0.store(engine, worker), worker, &self.0.pinned, proceeds)
    }
}
