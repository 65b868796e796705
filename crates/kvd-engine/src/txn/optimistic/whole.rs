//! What an attempt does with a whole database: it lists, counts, clears or swaps. The commit doesn't check a list or a count. A
//! clear and a swap write each key, and commit only if no other commit has changed their databases.

use kvd_types::{
    Cursor, Database, Databases, Entry, Error, Key, LIST_ITEMS_MAX, List, ListValues, Page, PageItem, Reply,
};

use super::keys::Known;
use super::{Abort, Attempt};
use crate::command::moment::End;
use crate::command::read;
use crate::commit::mutation::Demand;
use crate::memory::usage::Memory;
use crate::txn::overlay::{Overlay, PENDING, Write};

const TOO_MANY_TO_CLEAR: &str = "a flush inside a transaction or a script deletes at most limits.transaction_ops_max keys, \
    and there are more; nothing has happened: send the flush by itself";

const TOO_MANY_TO_SWAP: &str = "a swap of databases moves at most limits.transaction_ops_max keys, and there are more; \
    nothing has happened: raise that limit";

const NO_ROOM_TO_SWAP: &str = "a swap of databases needs free memory for a second copy of their keys and values; nothing has \
    happened: raise memory.max";

impl Attempt {
    /// As [`Engine::cursor_in`](crate::Engine::cursor_in).
    pub fn cursor_in(&mut self, database: Database, next_hash: u64) -> Cursor {
        self.engine.cursor_in(&mut self.worker, database, next_hash)
    }

    /// See [`Engine::is_ahead_of`](crate::Engine::is_ahead_of).
    pub fn is_ahead_of(&mut self, key: &Key<'_>, cursor: Cursor) -> bool {
        self.engine.is_ahead_of(&mut self.worker, key, cursor)
    }

    /// One page of the keys, with own writes on top. The last page has the keys that the attempt has made.
    ///
    /// # Errors
    /// As [`View::list`](crate::View::list). A brief attempt can't list: see [`Attempt::check_long`].
    pub fn list(&mut self, list: &List<'_>) -> Result<Page, Error> {
        let mut page = self.page_below(list)?;
        let mut items = Vec::with_capacity(page.items.len());
        for PageItem { key, entry } in page.items {
            let entry = if self.own(&key).is_some() { self.look(&key)? } else { Some(entry) };
            items.extend(entry.map(|entry| PageItem { key, entry }));
        }
        if page.cursor.is_none() {
            let (database, prefix) = (list.prefix.database(), list.prefix.as_bytes());
            items.extend(self.alive(|Known { key, below, .. }| {
                below.is_none() && key.database() == database && key.as_bytes().starts_with(prefix)
            })?);
        }
        page.items = items;
        Ok(page)
    }

    /// How many keys a database has, with own writes on top.
    pub fn size(&mut self, database: Database) -> u64 {
        let sizes = *self.sizes.get_or_insert_with(|| self.engine.stats().databases.map(|totals| totals.keys));
        let known = || self.keys.all().iter().filter(|known| known.key.database() == database);
        let is_alive =
            |known: &&Known| known.write.as_ref().map_or(known.below.is_some(), |write| write.is_alive(self.moment()));
        let unknown =
            sizes[database.index()].saturating_sub(known().filter(|known| known.below.is_some()).count() as u64);
        known().filter(is_alive).count() as u64 + if self.whole.contains(database) { 0 } else { unknown }
    }

    pub(super) fn clear(&mut self, databases: Databases) -> Result<Reply, Abort> {
        let deleted = self.take_all(databases, TOO_MANY_TO_CLEAR)?.len();
        self.tally.deletes += deleted;
        Ok(Reply::Cleared { revision: PENDING, deleted: deleted as u64 })
    }

    /// Gives each of two databases the keys of the other.
    ///
    /// # Errors
    /// The attempt is over: discard it.
    pub fn swap(&mut self, one: Database, other: Database) -> Result<(), Abort> {
        if one == other {
            return Ok(());
        }
        let items = self.take_all(Databases::from(one).with(other), TOO_MANY_TO_SWAP)?;
        let demand =
            items.iter().fold(Demand::NONE, |demand, item| demand.put_at_most(&item.key, item.entry.value.len()));
        let store = self.engine.parts();
        let memory = Memory::of(store, &mut self.worker.reader);
        // The commit would make room by evicting the keys that it is to move.
        if memory.used - memory.leaving() + demand.memory_bytes > store.memory_max.get() {
            return Err(Error::NotInTransaction { what: NO_ROOM_TO_SWAP }.into());
        }
        for PageItem { key, entry } in items {
            let target = if key.database() == one { other } else { one };
            let key = key.in_database(target);
            let at = self.keys.find(&key).unwrap_or_else(|| self.keys.add(key, None));
            let Entry { value, content_type, expiry, .. } = entry;
            self.keys.write(at, Write::Put { value, content_type, end: End::Copied(expiry), is_stored: false });
        }
        self.check_size()
    }

    /// Deletes every key of these databases, and returns them. `too_many` is the refusal.
    fn take_all(&mut self, databases: Databases, too_many: &'static str) -> Result<Vec<PageItem>, Abort> {
        self.check_long()?;
        let mut left = self.engine.parts().limits.transaction_ops_max;
        for database in databases.iter() {
            let prefix = Key::empty().in_database(database);
            let mut list = List { prefix, limit: LIST_ITEMS_MAX, cursor: None, values: ListValues::Full };
            while !self.whole.contains(database) {
                let page = self.page_below(&list)?;
                left = left.checked_sub(page.items.len()).ok_or(Error::NotInTransaction { what: too_many })?;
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
        let items = self.alive(|known| databases.contains(known.key.database()))?;
        for item in &items {
            let at = self.know(&item.key)?;
            self.keys.write(at, Write::Delete);
        }
        Ok(items)
    }

    /// The known keys that are wanted and have a value.
    fn alive(&mut self, is_wanted: impl Fn(&Known) -> bool) -> Result<Vec<PageItem>, Error> {
        let wanted = self.keys.all().iter().filter(|known| is_wanted(known));
        let mut items = Vec::new();
        for key in wanted.map(|known| known.key.clone()).collect::<Vec<_>>() {
            items.extend(self.look(&key)?.map(|entry| PageItem { key, entry }));
        }
        Ok(items)
    }

    fn page_below(&mut self, list: &List<'_>) -> Result<Page, Error> {
        let Some(pinned) = &self.pinned else { return Err(self.give_up(Abort::NotBrief)) };
        read::list_at(self.engine.parts(), &mut self.worker, list, pinned)
    }
}
