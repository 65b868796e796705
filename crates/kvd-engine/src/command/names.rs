//! Finds the next key and folder names of a sorted listing, by scanning all keys and keeping the first names that sort
//! after a given position.
//!
//! A scan costs the same however many names it keeps, so each scan of a listing gets eight times the memory of the
//! previous scan. A long listing needs only a few scans, and a single page needs little memory.

use std::collections::BTreeMap;

use kvd_types::{Error, Key, ListSorted, ListValues, scratch};

use crate::command::list_cache::{Names, cost};
use crate::command::read::{Found, alive};
use crate::index::{At, Reordered, SHARED_BYTES};
use crate::rehash;
use crate::store::{EngineState, Worker};
use crate::txn::pinned::Pinned;

/// The maximum bytes of keys and values on a page. A single item may exceed it.
pub(crate) const PAGE_BYTES_MAX: usize = 64 << 20;

/// The memory budget of a listing's first scan in bytes, enough for about 5,000 names.
const BUDGET_BYTES_MIN: u64 = 512 << 10;

/// The factor by which the memory budget grows with each scan.
const GROWTH: u64 = 8;

/// The number of buckets scanned between checks for cancellation.
const CHECK_BUCKETS: usize = 4_096;

/// Returns at least one page of the names that follow `after`. `before` is the exhausted result of the listing's
/// previous scan.
///
/// Fails if the pinned revision was discarded or the client disconnected.
pub(crate) fn find(
    store: &EngineState,
    worker: &mut Worker,
    list: &ListSorted<'_>,
    after: Option<&[u8]>,
    pinned: &Pinned,
    before: Option<Names>,
) -> Result<Names, Error> {
    let budget = before.as_ref().map_or(BUDGET_BYTES_MIN, |before| before.budget.saturating_mul(GROWTH));
    // Release the previous scan's memory reservation first, because the new scan may need that memory.
    drop(before);
    let mut reservation = store.list_cache.reserve(budget, store.sequencer.used_bytes(), store.memory_max.get());

    loop {
        // A scan needs all keys in one hash order, so finish any rehash first.
        rehash::move_all_at(store, worker, list.prefix.database(), At(pinned.revision));
        let mut collector = NameCollector {
            list,
            after,
            names: BTreeMap::new(),
            bytes: 0,
            budget: reservation.bytes(),
            is_complete: true,
        };
        // Restart the scan if the index was rehashed in the meantime.
        if scan(store, worker, &mut collector, pinned)?.is_ok() {
            let NameCollector { names: found, bytes, is_complete, .. } = collector;
            reservation.set(bytes as u64);
            // Record the requested budget, even if other listings left less memory, so that the next scan does not ask
            // for less.
            return Ok(Names { found, bytes, is_complete, budget, reservation });
        }
    }
}

fn scan(
    store: &EngineState,
    worker: &mut Worker,
    collector: &mut NameCollector<'_>,
    pinned: &Pinned,
) -> Result<Result<(), Reordered>, Error> {
    let horizon = At(pinned.revision);
    let index = store.index_of(collector.list.prefix.database());
    let is_keyed = index.is_keyed(horizon, &worker.reader.pin());

    let mut from = Some(0);
    let mut examined = 0;
    for bucket in 1_usize.. {
        let Some(at) = from else { break };

        // Unpin between buckets so that a long scan does not block memory reclamation.
        let guard = worker.reader.pin();
        let mut found = Vec::new();
        from = match index.scan(at, is_keyed, horizon, &mut found, &guard) {
            Ok(next) => next,
            Err(reordered) => return Ok(Err(reordered)),
        };
        examined += found.len();
        for (_, version) in &found {
            if alive(*version, pinned.now) {
                collector.offer(version.record.key());
            }
        }
        drop(guard);

        scratch::check(collector.bytes)?;
        if bucket % CHECK_BUCKETS == 0 || from.is_none() {
            store.list_cache.count_examined(std::mem::take(&mut examined));
            pinned.check()?;
            worker.check_awaited()?;
        }
    }
    Ok(Ok(()))
}

/// Returns the name under which a key is listed (the key itself or its folder), and whether that name is a folder.
/// Returns `None` if the key lacks the listing's prefix.
pub(crate) fn listed_name<'k>(list: &ListSorted<'_>, key: &'k [u8]) -> Option<(&'k [u8], bool)> {
    let prefix = list.prefix.as_bytes();
    let rest = key.strip_prefix(prefix)?;
    let ends_at = list.delimiter.as_ref().map(Key::as_bytes).and_then(|delimiter| {
        let begins_at = rest.windows(delimiter.len()).position(|window| window == delimiter)?;
        Some(prefix.len() + begins_at + delimiter.len())
    });
    Some(ends_at.map_or((key, false), |end| (&key[..end], true)))
}

/// Returns the bytes that a key or folder adds to a page. A large value counts only if it was requested, because it is
/// shared rather than copied.
pub(crate) fn item_bytes(list: &ListSorted<'_>, name: &[u8], found: Found<'_>, is_folder: bool) -> usize {
    let value_len = found.value_ref().string_len().unwrap_or(0);
    let is_copied = !is_folder && (list.values == ListValues::Full || value_len < SHARED_BYTES);
    name.len() + if is_copied { value_len + found.copied_collection_bytes() } else { 0 }
}

/// A collector of the first key and folder names that sort after a given position, within a memory budget.
struct NameCollector<'l> {
    list: &'l ListSorted<'l>,
    after: Option<&'l [u8]>,
    /// The key and folder names collected so far. Each folder maps to one of its keys.
    names: BTreeMap<Box<[u8]>, Option<Box<[u8]>>>,
    /// The memory used by `names`, in bytes.
    bytes: usize,
    /// The memory budget in bytes. One page of names is kept even if it exceeds the budget.
    budget: u64,
    /// Whether the collector still holds every name found, because none was dropped to stay within the memory budget.
    is_complete: bool,
}

impl NameCollector<'_> {
    fn offer(&mut self, key: &[u8]) {
        let Some((name, is_folder)) = listed_name(self.list, key) else { return };
        if self.after.is_some_and(|after| name <= after) {
            return;
        }
        // Once a name has been dropped to save memory, accepting a name that sorts after it would leave a gap in the
        // listing.
        if !self.is_complete && self.names.last_key_value().is_some_and(|(last, _)| name > &**last) {
            return;
        }
        if is_folder && self.names.contains_key(name) {
            return;
        }

        let sample_key = is_folder.then(|| key.into());
        self.bytes += cost(name, sample_key.as_deref());
        self.names.insert(name.into(), sample_key);

        while self.is_over_budget() {
            let last = self.names.pop_last();
            self.bytes -= last.map_or(0, |(name, sample_key)| cost(&name, sample_key.as_deref()));
            self.is_complete = false;
        }
    }

    fn is_over_budget(&self) -> bool {
        let count = self.names.len();
        let bytes = self.bytes as u64;
        // Keep at least one page of names plus one, to detect whether another page follows.
        bytes > self.budget && (count > self.list.limit.max(1) + 1 || count > 1 && self.bytes > PAGE_BYTES_MAX)
    }
}
