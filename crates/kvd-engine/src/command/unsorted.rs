//! Lists keys in hash order. A page scans the hash index, unless the ordered index finds the keys with the prefix faster.
//! Both return the same order, so one cursor serves both.

use kvd_failpoints::failpoint;
use kvd_types::{Cursor, Error, Key, List, Page, PageItem, Reply, scratch};

use crate::SHARED_BYTES;
use crate::command::indexed;
use crate::command::read::{Found, ReadPoint, alive};
use crate::index::{At, Reordered};
use crate::store::{EngineState, Worker};
use crate::txn::pinned::Pinned;
use crate::{ordering, rehash};

/// The cost of visiting one bucket, in records, which counts toward a page's limit on examined records. It equals the
/// typical number of keys in a bucket.
const RECORDS_PER_BUCKET: usize = 4;

/// The maximum number of records examined for one page, so that a rare prefix yields a short page instead of a slow
/// one.
const LIST_RECORDS_EXAMINED_MAX: usize = 32_768;

/// The maximum bytes of keys and values on a page. A single item may exceed it.
const LIST_BYTES_MAX: usize = 16 << 20;

/// Returns one page in hash order, read at a single revision.
pub(crate) fn list(store: &EngineState, worker: &mut Worker, list: &List<'_>) -> Result<Reply, Error> {
    let read_point = ReadPoint::new(store);
    list_at(store, worker, list, read_point.pinned()).map(Reply::Page)
}

pub(crate) fn list_at(
    store: &EngineState,
    worker: &mut Worker,
    list: &List<'_>,
    pinned: &Pinned,
) -> Result<Page, Error> {
    let database = list.prefix.database();
    if list.cursor.is_some_and(|cursor| cursor.epoch != store.scan_order_id(database)) {
        return Err(Error::StaleCursor);
    }

    loop {
        // A scan needs all keys in one hash order, so finish any rehash first.
        rehash::try_move_all_at(store, worker, database, At(pinned.revision))?;
        match page(store, worker, list, pinned) {
            Ok(page) => {
                pinned.check()?;
                return page;
            }
            // After a rehash the first page can be retried, but an existing cursor is invalid.
            Err(Reordered) if list.cursor.is_none() => {}
            Err(Reordered) => return Err(Error::StaleCursor),
        }
    }
}

/// The inner error means that the page has found no memory.
fn page(
    store: &EngineState,
    worker: &mut Worker,
    list: &List<'_>,
    pinned: &Pinned,
) -> Result<Result<Page, Error>, Reordered> {
    let horizon = At(pinned.revision);
    let database = list.prefix.database();
    let index = store.index_of(database);
    let epoch = store.scan_order_id(database);
    let is_keyed = index.is_keyed(horizon, &worker.reader.pin());
    if list.cursor.is_some_and(|cursor| cursor.is_keyed != is_keyed) {
        return Err(Reordered);
    }

    // A cursor holds the whole hash. A directory index would become invalid when the directory is resized.
    let shift = if failpoint!(CursorIsIndex) { index.directory_shift(&worker.reader.pin()) } else { 0 };
    let cursor_at = |hash: u64| Some(Cursor { epoch, next_hash: hash >> shift, is_keyed });
    let mut from = list.cursor.map_or(0, |cursor| cursor.next_hash << shift);
    let mut page = Page { revision: pinned.revision, ..Page::default() };
    let mut budget = Budget { items: list.limit.max(1), records: LIST_RECORDS_EXAMINED_MAX, bytes: LIST_BYTES_MAX };

    let prefix = list.prefix.as_bytes();
    let ordered = (!prefix.is_empty()).then(|| ordering::wanted(store, worker, database, pinned.revision));
    let tree = ordered.and_then(|ordered| ordered.current(false));
    // A deleted key does not count toward the limit, so a page from the ordered index can be short.
    let mut indexed = tree.filter(|tree| indexed::beats_scan(tree, prefix, budget.items)).map(|tree| {
        indexed::next_in_hash_order(&tree, prefix, |key| index.scan_hash(key, is_keyed), from, budget.items)
    });

    let mut previous = None;
    let mut held_bytes = 0;
    loop {
        // Unpin between buckets so that a long scan does not block memory reclamation.
        let guard = worker.reader.pin();
        let mut found = Vec::new();
        let is_indexed = indexed.is_some();
        let next = match indexed.take() {
            Some((keys, next)) => {
                let lookup = |(hash, key): &(u64, Vec<u8>)| Some((*hash, index.get(index.hash(key), horizon, &guard)?));
                found.extend(keys.iter().filter_map(lookup));
                next
            }
            None => index.scan(from, is_keyed, horizon, &mut found, &guard)?,
        };

        for (hash, version) in found {
            // Never end a page between equal hashes, because a cursor cannot distinguish them.
            if budget.is_spent() && (previous != cursor_at(hash) || failpoint!(PageEndsBetweenEqual)) {
                page.cursor = cursor_at(hash);
                return Ok(Ok(page));
            }

            previous = cursor_at(hash);
            budget.records = budget.records.saturating_sub(1);
            let record = version.record;
            if alive(version, pinned.now) && record.key().starts_with(prefix) {
                budget.items = budget.items.saturating_sub(1);
                let bytes = record.key().len() + record.value_ref().string_len().unwrap_or(0);
                budget.bytes = budget.bytes.saturating_sub(bytes);
                let key = Key::new(record.key().to_vec()).expect("stored keys are valid").in_database(database);
                held_bytes += size_of::<PageItem>() + key.len() + record.value().len().min(SHARED_BYTES);
                held_bytes += Found(version).copied_collection_bytes();
                match scratch::check(held_bytes).and_then(|()| Found(version).listed(list.values)) {
                    Ok(entry) => page.items.push(PageItem { key, entry }),
                    Err(error) => return Ok(Err(error)),
                }
            }
        }
        drop(guard);

        // Count the bucket itself against the page's budget, so that a run of empty buckets also ends the page.
        budget.records = budget.records.saturating_sub(RECORDS_PER_BUCKET);
        let Some(next) = next else { return Ok(Ok(page)) };
        if budget.is_spent() || is_indexed {
            page.cursor = cursor_at(next);
            return Ok(Ok(page));
        }
        from = next;
    }
}

/// The remaining limits of the page being filled.
struct Budget {
    items: usize,
    records: usize,
    bytes: usize,
}

impl Budget {
    fn is_spent(&self) -> bool {
        self.items == 0 || self.records == 0 || self.bytes == 0
    }
}
