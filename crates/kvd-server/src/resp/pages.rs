//! Finds the keys for KEYS, SCAN and RANDOMKEY, page by page, and writes the responses.

use kvd_engine::{Engine, OptimisticTxn, View, Worker};
use kvd_redis::Scan;
use kvd_redis::glob;
use kvd_resp::encode::Output;
use kvd_types::{
    Command, Cursor, Database, Error, Key, LIST_ITEMS_MAX, Limits, List, ListSorted, ListValues, Page, PageItem, Reply,
    scratch,
};

use super::cursors::{self, Cursors};

/// The least page size of a SCAN that uses the ordered index. Each such page reads all keys with the prefix, so small
/// pages would repeat that work too often.
const INDEXED_SCAN_COUNT: usize = 1_000;

/// The maximum RESP framing overhead of one key or value, in bytes.
pub(crate) const FRAME_BYTES: usize = 16;

/// The part of a SCAN command that determines its page.
pub(crate) struct ScanRequest {
    /// The literal prefix of the pattern, in the scanned database.
    prefix: Key<'static>,
    cursor: u64,
    count: usize,
    /// The type of the keys to return.
    type_name: Option<Vec<u8>>,
}

impl ScanRequest {
    pub(crate) fn new(scan: &Scan<'_>, database: Database) -> ScanRequest {
        let prefix = scan.pattern.and_then(|pattern| Key::new(glob::literal_prefix(pattern)).ok());
        let prefix = prefix.map_or(Key::empty(), Key::into_owned).in_database(database);
        ScanRequest { prefix, cursor: scan.cursor, count: scan.count, type_name: scan.type_name.map(<[u8]>::to_vec) }
    }
}

/// The result of KEYS. Each page is encoded at once, because a key takes several times more memory in a list.
#[derive(Default)]
pub(crate) struct EncodedKeys {
    count: usize,
    elements: Output,
}

impl EncodedKeys {
    pub(crate) fn write(mut self, output: &mut Output) {
        let len = self.elements.len();
        output.array(self.count);
        output.take_from(&mut self.elements, len);
    }
}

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

    fn page(&mut self, prefix: &Key<'_>, cursor: Option<Cursor>, limit: usize) -> Result<Page, Error> {
        self.list(&List { prefix: prefix.borrow(), limit, cursor, values: ListValues::None })
    }

    fn lists_from_index(&mut self, prefix: &Key<'_>, limit: usize) -> bool {
        match self {
            Pages::Visible(engine, worker) | Pages::View(engine, worker, _) => {
                engine.lists_from_index(worker, prefix, limit)
            }
            Pages::Attempt(attempt) => attempt.lists_from_index(prefix, limit),
        }
    }

    fn is_ahead_of(&mut self, key: &Key<'_>, cursor: Cursor) -> bool {
        match self {
            Pages::Visible(engine, worker) | Pages::View(engine, worker, _) => engine.is_ahead_of(worker, key, cursor),
            Pages::Attempt(attempt) => attempt.is_ahead_of(key, cursor),
        }
    }

    /// Returns the next cursor, which is 0 at the end, and the next keys. The caller must still match them against the
    /// pattern.
    pub(crate) fn scan(&mut self, request: &ScanRequest, cursors: Cursors) -> Result<(u64, Vec<Key<'static>>), Error> {
        let database = request.prefix.database();
        let count = request.count.min(LIST_ITEMS_MAX);
        let indexed_count = count.max(INDEXED_SCAN_COUNT);
        // Without the ordered index, the count limits the keys that are examined, as in Redis.
        let uses_index = !request.prefix.is_empty() && self.lists_from_index(&request.prefix, indexed_count);
        let (prefix, count) = if uses_index {
            (request.prefix.borrow(), indexed_count)
        } else {
            (Key::empty().in_database(database), count)
        };

        let first = cursors.decode(request.cursor, self.cursor(database, 0));
        let mut start_hash = first.next_hash;
        let mut cursor = (start_hash != 0).then_some(first);
        let mut keys = Vec::new();
        loop {
            let page = match self.page(&prefix, cursor, count) {
                // The order of the keys has just changed, so the scan starts again.
                Err(Error::StaleCursor) if cursor.is_some() => {
                    cursor = None;
                    start_hash = 0;
                    keys.clear();
                    continue;
                }
                page => page?,
            };

            let has_type = |item: &PageItem| {
                request
                    .type_name
                    .as_ref()
                    .is_none_or(|name| name.eq_ignore_ascii_case(item.entry.type_name().as_bytes()))
            };
            keys.extend(page.items.into_iter().filter(has_type).map(|item| item.key));

            scratch::reserve(keys.iter().map(|key| key.len()).sum())?;

            let Some(next) = page.cursor else { return Ok((0, keys)) };
            let rounded = cursors::round_down(next);
            // Return only if the rounded cursor is past the starting position, so that the scan makes progress. This
            // also keeps the encoded cursor above 0, which would mean the end of the scan.
            if rounded.next_hash > start_hash {
                // Drop the keys at or after the rounded position, because the next SCAN call returns them.
                while keys.pop_if(|key| self.is_ahead_of(key, rounded)).is_some() {}
                return Ok((cursors.encode(rounded), keys));
            }
            cursor = Some(next);
        }
    }

    /// Returns all keys that match a pattern. Stops early with a partial result if `continues` returns false.
    pub(crate) fn matching(
        &mut self,
        database: Database,
        limits: &Limits,
        pattern: &[u8],
        continues: impl Fn() -> bool,
    ) -> Result<EncodedKeys, Error> {
        // A prefix that is not a valid key cannot match any key.
        let Ok(prefix) = Key::new(glob::literal_prefix(pattern)) else { return Ok(EncodedKeys::default()) };
        let prefix = prefix.in_database(database);
        let limit = LIST_ITEMS_MAX;
        let values = ListValues::None;
        let mut sorted =
            ListSorted { prefix: prefix.borrow(), delimiter: None, limit, after: None, rest: None, values };
        let is_sorted = match self {
            Pages::View(engine, worker, view) if !prefix.is_empty() => {
                engine.has_ordered_index(worker, database, view.revision())
            }
            _ => false,
        };

        let mut keys = EncodedKeys::default();
        let mut bytes = 0;
        let mut cursor = None;
        loop {
            let items = match self {
                Pages::View(engine, worker, view) if is_sorted => {
                    let page = view.list_sorted(engine, worker, &sorted)?;
                    sorted.after = page.after;
                    sorted.rest = page.rest;
                    page.items
                }
                _ => {
                    let page = self.page(&prefix, cursor, limit)?;
                    cursor = page.cursor;
                    page.items
                }
            };

            let page_keys = items.into_iter().map(|item| item.key).collect();
            let Some(found) = filter_by_pattern(pattern, page_keys, &continues) else { return Ok(keys) };
            let page_bytes: usize = found.iter().map(|key| key.len()).sum();
            bytes += page_bytes;
            limits.check_reply_bytes(bytes)?;
            scratch::reserve(page_bytes + found.len() * FRAME_BYTES)?;

            keys.count += found.len();
            for key in found {
                keys.elements.element(key.as_bytes());
            }
            if cursor.is_none() && sorted.after.is_none() || !continues() {
                return Ok(keys);
            }
        }
    }

    /// Returns a roughly random key, chosen by `hash`.
    pub(crate) fn random(&mut self, database: Database, hash: u64) -> Result<Option<Key<'static>>, Error> {
        let mut cursor = Some(self.cursor(database, hash));
        let mut has_wrapped = false;
        loop {
            let page = match self.page(&Key::empty().in_database(database), cursor, 1) {
                Err(Error::StaleCursor) if cursor.is_some() => {
                    cursor = None;
                    continue;
                }
                page => page?,
            };

            if let Some(item) = page.items.into_iter().next() {
                return Ok(Some(item.key));
            }
            match page.cursor {
                Some(next) => cursor = Some(next),
                // There is no key after the random position, so wrap around to the start.
                None if !has_wrapped => {
                    cursor = None;
                    has_wrapped = true;
                }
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
    let mut matching = Vec::new();
    for key in keys {
        if glob::matches_while(pattern, key.as_bytes(), &continues)? {
            matching.push(key);
        }
    }
    Some(matching)
}

pub(crate) fn write_scan(output: &mut Output, cursor: u64, keys: &[Key<'_>]) {
    output.array(2);
    output.bulk(cursor.to_string().as_bytes());
    output.array(keys.len());
    for key in keys {
        output.element(key.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvd_engine::Config;
    use kvd_types::Set;

    use super::*;

    fn all_keys(cursor: u64, count: usize) -> ScanRequest {
        ScanRequest { prefix: Key::empty(), cursor, count, type_name: None }
    }

    /// Scans from `cursor` to the end, and adds the keys to `shown`.
    fn rest(engine: &Engine, worker: &mut Worker, mut cursor: u64, shown: &mut BTreeSet<Key<'static>>) {
        loop {
            let (next, keys) = Pages::Visible(engine, worker).scan(&all_keys(cursor, 10), Cursors::default()).unwrap();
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
            cursor = Pages::Visible(&engine, &mut worker).scan(&all_keys(cursor, 10), Cursors::default()).unwrap().0;
        }
        let mut half = BTreeSet::new();
        rest(&engine, &mut worker, cursor, &mut half);
        assert!((300..700).contains(&half.len()), "the scan should resume at its cursor: {}", half.len());

        engine.rekey(&mut worker);
        while engine.maintain(&mut worker) {}
        let mut all = BTreeSet::new();
        rest(&engine, &mut worker, cursor, &mut all);
        assert_eq!(all.len(), 1_000);

        let random_keys: BTreeSet<_> = (0..50_u64)
            .map(|n| {
                Pages::Visible(&engine, &mut worker)
                    .random(Database::ZERO, n.wrapping_mul(0x0123_4567_89ab_cdef))
                    .unwrap()
            })
            .collect();
        assert!(random_keys.len() > 25 && !random_keys.contains(&None), "{random_keys:?}");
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

        let mut cursor = 0;
        let mut seen = BTreeSet::new();
        loop {
            let (next, keys) =
                Pages::Visible(&engine, &mut worker).scan(&all_keys(cursor, 1), Cursors::default()).unwrap();
            for key in keys {
                assert_eq!(seen.replace(key), None);
            }
            if next == 0 {
                break;
            }
            cursor = next;
        }
        assert_eq!(seen.len(), KEYS);
    }
}
