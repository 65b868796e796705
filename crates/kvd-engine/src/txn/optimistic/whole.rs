//! Database-wide operations in an optimistic transaction: list, count, clear and swap. If the transaction writes, it conflicts
//! with any other commit to the databases that these operations have used. Clears and swaps write every key.

use kvd_types::{
    Cursor, Database, Databases, Deferral, Error, Key, LIST_ITEMS_MAX, List, ListValues, Page, PageItem, Reply,
};

use super::keys::TrackedKey;
use super::{Abort, OptimisticTxn};
use crate::command::unsorted;
use crate::commit::mutation::CapacityDemand;
use crate::memory::usage::Memory;
use crate::txn::overlay::{self, Overlay, PENDING};
use crate::txn::write::Write;

const TOO_MANY_TO_CLEAR: &str = "a flush inside a transaction or script can delete at most \
     limits.transaction_ops_max keys, and there are more; nothing was changed: send the flush as a separate command";

const TOO_MANY_TO_SWAP: &str = "a database swap can move at most limits.transaction_ops_max keys, and there are \
     more; nothing was changed: raise that limit";

const NO_MEMORY_TO_SWAP: &str = "a database swap needs free memory for a second copy of the keys and values; nothing \
     was changed: raise memory.max";

impl OptimisticTxn {
    /// Returns a cursor that scans `database` from `next_hash`. See [`Engine::cursor_in`](crate::Engine::cursor_in).
    pub fn cursor_in(&mut self, database: Database, next_hash: u64) -> Cursor {
        self.engine.cursor_in(&mut self.worker, database, next_hash)
    }

    /// Returns whether a listing that continues at `cursor` would include `key`. See
    /// [`Engine::is_ahead_of`](crate::Engine::is_ahead_of).
    pub fn is_ahead_of(&mut self, key: &Key<'_>, cursor: Cursor) -> bool {
        self.engine.is_ahead_of(&mut self.worker, key, cursor)
    }

    /// See [`Engine::lists_from_index`](crate::Engine::lists_from_index).
    pub fn lists_from_index(&mut self, prefix: &Key<'_>, limit: usize) -> bool {
        self.engine.lists_from_index(&mut self.worker, prefix, limit)
    }

    /// Lists one page of keys, overlaid with pending writes. Keys created by the transaction appear on the last page.
    ///
    /// Fails like [`View::list`](crate::View::list). Requires long scope: see [`OptimisticTxn::check_long`].
    pub fn list(&mut self, list: &List<'_>) -> Result<Page, Error> {
        let mut page = self.page_below(list)?;
        self.scanned = self.scanned.with(list.prefix.database());
        self.track_first_to_expire(&page.items);

        let mut items = Vec::with_capacity(page.items.len());
        for PageItem { key, entry } in page.items {
            let entry = if self.pending_write(&key).is_some() { self.read(&key)? } else { Some(entry) };
            items.extend(entry.map(|entry| PageItem { key, entry }));
        }

        if page.cursor.is_none() {
            let database = list.prefix.database();
            let prefix = list.prefix.as_bytes();
            items.extend(self.alive(|TrackedKey { key, revision, .. }| {
                revision.is_none() && key.database() == database && key.as_bytes().starts_with(prefix)
            })?);
        }

        page.items = items;
        Ok(page)
    }

    /// Adds the listed key that expires first to the read set. A key expires without a commit, so the validation of its database
    /// would not detect that.
    fn track_first_to_expire(&mut self, items: &[PageItem]) {
        let expiring = items.iter().filter_map(|item| Some((self.now.left_ms(item.entry.expiry?), item)));
        let Some((ttl_ms, PageItem { key, entry })) = expiring.min_by_key(|(ttl_ms, _)| *ttl_ms) else { return };

        if ttl_ms < self.listed_ttl_ms_min && self.keys.find(key).is_none() {
            self.keys.add(key.clone(), Some(entry.clone()));
            self.listed_ttl_ms_min = ttl_ms;
        }
    }

    /// Returns whether the transaction has listed or counted the keys of a database.
    pub fn has_scanned(&self) -> bool {
        self.scanned != Databases::NONE
    }

    /// Returns the number of keys in a database, taking pending writes into account. Requires long scope.
    pub fn size(&mut self, database: Database) -> Result<u64, Abort> {
        self.check_long()?;
        self.scanned = self.scanned.with(database);

        let tracked_keys = || self.keys.all().iter().filter(|tracked| tracked.key.database() == database);
        let is_alive = |tracked: &&TrackedKey| {
            self.keys.write_of(tracked).map_or(tracked.revision.is_some(), |write| write.is_alive(self.moment()))
        };

        let stored = tracked_keys().filter(|tracked| tracked.revision.is_some()).count() as u64;
        let untracked = self.key_counts[database.index()].saturating_sub(stored);
        let alive = tracked_keys().filter(is_alive).count() as u64;
        Ok(alive + if self.whole.contains(database) { 0 } else { untracked })
    }

    pub(super) fn clear(&mut self, databases: Databases) -> Result<Reply, Abort> {
        let deleted = self.take_all(databases, TOO_MANY_TO_CLEAR)?.len();
        self.tally.deletes += deleted;
        Ok(Reply::Cleared { revision: PENDING, deleted: deleted as u64 })
    }

    /// Swaps the contents of two databases. After an error, the caller must discard the transaction.
    pub fn swap(&mut self, first: Database, second: Database) -> Result<(), Abort> {
        if first == second {
            return Ok(());
        }

        let items = self.take_all(Databases::from(first).with(second), TOO_MANY_TO_SWAP)?;
        let demand =
            items.iter().fold(CapacityDemand::NONE, |demand, item| demand.put_at_most(&item.key, item.entry.size()));
        let store = self.engine.parts();
        let memory = Memory::of(store, &mut self.worker.reader);
        // Reject the swap now, or the commit would free memory by evicting the keys that it is moving.
        if memory.used - memory.transient_bytes() + demand.memory_bytes > memory.max {
            return Err(Error::NotInTransaction { what: NO_MEMORY_TO_SWAP }.into());
        }

        for PageItem { key, entry } in items {
            let target = if key.database() == first { second } else { first };
            let key = key.in_database(target);
            let at = self.keys.find(&key).unwrap_or_else(|| self.keys.add(key, None));
            let write = overlay::copy_of(entry, *self.allowance(), self.engine.parts())?;
            self.keys.write(at, write);
        }
        self.check_size()
    }

    /// Deletes every key of `databases`, and returns the deleted entries. `too_many` is the error message if there are
    /// too many keys.
    fn take_all(&mut self, databases: Databases, too_many: &'static str) -> Result<Vec<PageItem>, Abort> {
        self.check_long()?;

        let mut remaining = self.engine.parts().limits.transaction_ops_max;
        for database in databases.iter() {
            let prefix = Key::empty().in_database(database);
            let mut list = List { prefix, limit: LIST_ITEMS_MAX, cursor: None, values: ListValues::Full };
            while !self.whole.contains(database) {
                let page = self.page_below(&list)?;
                remaining =
                    remaining.checked_sub(page.items.len()).ok_or(Error::NotInTransaction { what: too_many })?;
                for PageItem { key, entry } in page.items {
                    if self.keys.find(&key).is_none() {
                        self.keys.add(key, Some(entry));
                    }
                }
                self.check_size()?;

                list.cursor = page.cursor;
                if list.cursor.is_none() {
                    self.whole = self.whole.with(database);
                }
            }
        }

        let items = self.alive(|tracked| databases.contains(tracked.key.database()))?;
        for item in &items {
            let at = self.track(&item.key)?;
            self.keys.write(at, Write::Delete);
        }
        Ok(items)
    }

    /// Returns the tracked keys that match `is_wanted` and currently have a value.
    fn alive(&mut self, is_wanted: impl Fn(&TrackedKey) -> bool) -> Result<Vec<PageItem>, Error> {
        let wanted = self.keys.all().iter().filter(|tracked| is_wanted(tracked));
        let mut items = Vec::new();
        for key in wanted.map(|tracked| tracked.key.clone()).collect::<Vec<_>>() {
            items.extend(self.read(&key)?.map(|entry| PageItem { key, entry }));
        }
        Ok(items)
    }

    fn page_below(&mut self, list: &List<'_>) -> Result<Page, Error> {
        let Some(pinned) = &self.pinned else { return Err(self.give_up(Abort::Deferred(Deferral::Work))) };
        unsorted::list_at(self.engine.parts(), &mut self.worker, list, pinned)
    }
}
