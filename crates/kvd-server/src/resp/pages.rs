//! Finds the keys for KEYS, SCAN and RANDOMKEY, page by page, and writes the responses.

use kvd_engine::{Engine, OptimisticTxn, View, Worker};
use kvd_resp::encode::Output;
use kvd_resp::glob;
use kvd_types::{Command, Cursor, Database, Error, Key, LIST_ITEMS_MAX, Limits, List, ListValues, Page, Reply};

use super::cursors::{self, Cursors};

/// The source from which pages of keys are read.
pub(crate) enum Pages<'a> {
    /// Reads each page from the data that is visible at that moment.
    Visible(&'a Engine, &'a mut Worker),
    /// Reads all pages at one revision.
    View(&'a Engine, &'a mut Worker, View),
    /// Reads all pages at one revision, including the transaction's own uncommitted writes.
    Attempt(&'a mut OptimisticTxn),
}

impl Pages<'_> {
    fn cursor(&mut self, database: Database, hash: u64) -> Cursor {
        match self {
            Pages::Visible(engine, worker) | Pages::View(engine, worker, _) => engine.cursor_in(worker, database, hash),
            Pages::Attempt(attempt) => attempt.cursor_in(database, hash),
        }
    }

    fn list(&mut self, list: &List<'_>) -> Result<Page, Error> {
        match self {
            Pages::Visible(engine, worker) => match engine.execute(worker, &Command::List(list.clone()))? {
                Reply::Page(page) => Ok(page),
                _ => unreachable!("List returns a page"),
            },
            Pages::View(engine, worker, view) => view.list(engine, worker, list),
            Pages::Attempt(attempt) => attempt.list(list),
        }
    }

    fn page(&mut self, database: Database, cursor: Option<Cursor>, limit: usize) -> Result<Page, Error> {
        self.list(&List { prefix: Key::empty().in_database(database), limit, cursor, values: ListValues::None })
    }

    fn is_ahead_of(&mut self, key: &Key<'_>, cursor: Cursor) -> bool {
        match self {
            Pages::Visible(engine, worker) | Pages::View(engine, worker, _) => engine.is_ahead_of(worker, key, cursor),
            Pages::Attempt(attempt) => attempt.is_ahead_of(key, cursor),
        }
    }

    /// Returns the next cursor, which is 0 at the end, and about `count` keys from `cursor` on.
    pub(crate) fn scan(
        &mut self,
        database: Database,
        cursor: u64,
        count: usize,
        cursors: Cursors,
    ) -> Result<(u64, Vec<Key<'static>>), Error> {
        let first = cursors.decode(cursor, self.cursor(database, 0));
        let mut start_hash = first.next_hash;
        let mut place = Some(first).filter(|_| start_hash != 0);
        let mut keys = Vec::new();
        loop {
            let page = match self.page(database, place, count.min(LIST_ITEMS_MAX)) {
                // The order of the keys has just changed, so the scan starts again.
                Err(Error::StaleCursor) if place.is_some() => {
                    (place, start_hash) = (None, 0);
                    keys.clear();
                    continue;
                }
                page => page?,
            };
            keys.extend(page.items.into_iter().map(|item| item.key));
            let Some(next) = page.cursor else { return Ok((0, keys)) };
            let rounded = cursors::round_down(next);
            // Return only if the rounded cursor is past the starting position, so that the scan makes progress. This
            // also keeps the encoded cursor above 0, which would mean the end of the scan.
            if rounded.next_hash > start_hash {
                // Drop the keys at or after the rounded position, because the next SCAN call returns them.
                while keys.pop_if(|key| self.is_ahead_of(key, rounded)).is_some() {}
                return Ok((cursors.encode(rounded), keys));
            }
            place = Some(next);
        }
    }

    /// Returns all keys that match a pattern. Stops early with a partial result if `continues` returns false.
    pub(crate) fn matching(
        &mut self,
        database: Database,
        limits: &Limits,
        pattern: &[u8],
        continues: impl Fn() -> bool,
    ) -> Result<Vec<Key<'static>>, Error> {
        let prefix = glob::literal_prefix(pattern);
        let mut list = List {
            // A prefix that is not a valid key cannot match any key.
            prefix: match Key::new(prefix) {
                Ok(prefix) => prefix.in_database(database),
                Err(_) => return Ok(Vec::new()),
            },
            limit: LIST_ITEMS_MAX,
            cursor: None,
            values: ListValues::None,
        };
        let (mut keys, mut bytes) = (Vec::new(), 0);
        loop {
            let page = self.list(&list)?;
            let page_keys = page.items.into_iter().map(|item| item.key).collect();
            let Some(found) = filter_by_pattern(pattern, page_keys, &continues) else { return Ok(keys) };
            bytes += found.iter().map(|key| key.len()).sum::<usize>();
            keys.extend(found);
            limits.check_batch_bytes(bytes)?;
            list.cursor = page.cursor;
            if list.cursor.is_none() || !continues() {
                return Ok(keys);
            }
        }
    }

    /// Returns a roughly random key, chosen by `hash`.
    pub(crate) fn random(&mut self, database: Database, hash: u64) -> Result<Option<Key<'static>>, Error> {
        let (mut place, mut has_wrapped) = (Some(self.cursor(database, hash)), false);
        loop {
            let page = match self.page(database, place, 1) {
                Err(Error::StaleCursor) if place.is_some() => {
                    place = None;
                    continue;
                }
                page => page?,
            };
            if let Some(item) = page.items.into_iter().next() {
                return Ok(Some(item.key));
            }
            match page.cursor {
                Some(next) => place = Some(next),
                // There is no key after the random position, so wrap around to the start.
                None if !has_wrapped => (place, has_wrapped) = (None, true),
                None => return Ok(None),
            }
        }
    }
}

/// Returns the keys that match a pattern, or `None` if `continues` cancels the matching.
pub(crate) fn filter_by_pattern<'k>(
    pattern: &[u8],
    keys: Vec<Key<'k>>,
    continues: impl Fn() -> bool,
) -> Option<Vec<Key<'k>>> {
    let mut described = Vec::new();
    for key in keys {
        if glob::matches_while(pattern, key.as_bytes(), &continues)? {
            described.push(key);
        }
    }
    Some(described)
}

pub(crate) fn write_keys(output: &mut Output, keys: &[Key<'_>]) {
    output.array(keys.len());
    keys.iter().for_each(|key| output.bulk(key.as_bytes()));
}

pub(crate) fn write_scan(output: &mut Output, cursor: u64, keys: &[Key<'_>]) {
    output.array(2);
    output.bulk(cursor.to_string().as_bytes());
    write_keys(output, keys);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvd_engine::Config;
    use kvd_types::Set;

    use super::*;

    /// Scans from `cursor` to the end, and adds the keys to `shown`.
    fn rest(engine: &Engine, worker: &mut Worker, mut cursor: u64, shown: &mut BTreeSet<Key<'static>>) {
        loop {
            let (next, keys) =
                Pages::Visible(engine, worker).scan(Database::ZERO, cursor, 10, Cursors::default()).unwrap();
            shown.extend(keys);
            if next == 0 {
                return;
            }
            cursor = next;
        }
    }

    #[test]
    fn scan_restarts_when_key_order_changes() {
        let engine = Engine::open(Config::default());
        let mut worker = engine.worker();
        for n in 0..1_000 {
            let key = Key::new(format!("key:{n}").into_bytes()).unwrap();
            engine.execute(&mut worker, &Command::Set(Set::new(key, "v"))).unwrap();
        }
        let mut cursor = 0;
        for _ in 0..50 {
            cursor =
                Pages::Visible(&engine, &mut worker).scan(Database::ZERO, cursor, 10, Cursors::default()).unwrap().0;
        }
        let mut half = BTreeSet::new();
        rest(&engine, &mut worker, cursor, &mut half);
        assert!((300..700).contains(&half.len()), "the scan should resume at its cursor: {}", half.len());

        engine.rekey(&mut worker);
        while engine.maintain(&mut worker) {}
        let mut all = BTreeSet::new();
        rest(&engine, &mut worker, cursor, &mut all);
        assert_eq!(all.len(), 1_000);
        let places: BTreeSet<_> = (0..50_u64)
            .map(|n| {
                Pages::Visible(&engine, &mut worker)
                    .random(Database::ZERO, n.wrapping_mul(0x0123_4567_89ab_cdef))
                    .unwrap()
            })
            .collect();
        assert!(places.len() > 25 && !places.contains(&None), "{places:?}");
    }

    /// With this many keys, about 13 pairs share all the hash bits that a cursor stores.
    #[test]
    fn a_scan_returns_each_key_once_although_cursors_are_rounded() {
        const KEYS: usize = 60_000;
        let engine = Engine::open(Config::default());
        let mut worker = engine.worker();
        for n in 0..KEYS {
            let key = Key::new(format!("key:{n}").into_bytes()).unwrap();
            engine.execute(&mut worker, &Command::Set(Set::new(key, "v"))).unwrap();
        }
        let (mut cursor, mut seen) = (0, BTreeSet::new());
        loop {
            let (next, keys) =
                Pages::Visible(&engine, &mut worker).scan(Database::ZERO, cursor, 1, Cursors::default()).unwrap();
            keys.into_iter().for_each(|key| assert_eq!(seen.replace(key), None));
            if next == 0 {
                break;
            }
            cursor = next;
        }
        assert_eq!(seen.len(), KEYS);
    }
}
