//! Names in the order of their bytes, found by a walk over all keys that keeps those which come first after a place. Owns that
//! choice and how many of them a walk keeps; what they are used for is `sorted`'s, how keys are walked `index`'s.
//!
//! A walk costs the same however few names it keeps, so each keeps eight times as many as the walk before it in the same list. So
//! a list of any length takes a few walks, and who wants one page pays for little more than that.

use std::collections::BTreeMap;

use kvd_types::{Error, Key, ListSorted};

use crate::command::read::alive;
use crate::command::remainders::{Names, cost};
use crate::index::{At, Reordered};
use crate::rehash;
use crate::store::{Store, Worker};
use crate::txn::pinned::Pinned;

/// Bytes of keys and values that a page holds; one item may exceed them alone.
pub(crate) const PAGE_BYTES_MAX: usize = 64 << 20;

/// Memory for the names of a list's first walk: some 5,000 of them.
const ROOM_MIN: u64 = 512 << 10;

/// How many times as much the next one may have.
const GROWTH: u64 = 8;

/// Buckets between two looks at whether the walk is to go on.
const CHECK_BUCKETS: usize = 4_096;

/// The names that come next after `after`, at least as many as a page has. `before` are those that this list has used up.
///
/// # Errors
/// The state that is read is not kept any more; nobody waits for the list.
pub(crate) fn find(
    store: &Store,
    worker: &mut Worker,
    list: &ListSorted<'_>,
    after: Option<&[u8]>,
    pinned: &Pinned,
    before: Option<Names>,
) -> Result<Names, Error> {
    let room = before.as_ref().map_or(ROOM_MIN, |before| before.room.saturating_mul(GROWTH));
    // Given back first: what follows may need it.
    drop(before);
    let mut held = store.remainders.reserve(room, store.sequence.used_bytes(), store.memory_max.get());
    loop {
        // A walk needs all keys in one order.
        rehash::move_all_at(store, worker, list.prefix.database(), At(pinned.revision));
        let mut nearest = Nearest { list, after, names: BTreeMap::new(), bytes: 0, room: held.bytes(), is_whole: true };
        // Where keys have moved to another order meanwhile, it begins again.
        if walk(store, worker, &mut nearest, pinned)?.is_ok() {
            let Nearest { names: found, bytes, is_whole, .. } = nearest;
            held.set(bytes as u64);
            // Where others have taken most of the memory, the next walk asks for as much again.
            return Ok(Names { found, bytes, is_whole, room, held });
        }
    }
}

fn walk(
    store: &Store,
    worker: &mut Worker,
    nearest: &mut Nearest<'_>,
    pinned: &Pinned,
) -> Result<Result<(), Reordered>, Error> {
    let horizon = At(pinned.revision);
    let index = store.index_of(nearest.list.prefix.database());
    let is_keyed = index.is_keyed(horizon, &worker.reader.pin());
    let mut from = Some(0);
    let mut looked_at = 0;
    for bucket in 1_usize.. {
        let Some(at) = from else { break };
        // Unpinned between buckets: a long walk keeps no memory from being freed.
        let guard = worker.reader.pin();
        let mut found = Vec::new();
        from = match index.walk(at, is_keyed, horizon, &mut found, &guard) {
            Ok(next) => next,
            Err(reordered) => return Ok(Err(reordered)),
        };
        looked_at += found.len();
        found
            .iter()
            .filter(|(_, version)| alive(*version, pinned.now))
            .for_each(|(_, version)| nearest.offer(version.record.key()));
        drop(guard);
        if bucket % CHECK_BUCKETS == 0 || from.is_none() {
            store.remainders.count_looks(std::mem::take(&mut looked_at));
            pinned.check()?;
            worker.check_awaited()?;
        }
    }
    Ok(Ok(()))
}

/// The first names after a place, of those that were offered.
struct Nearest<'l> {
    list: &'l ListSorted<'l>,
    after: Option<&'l [u8]>,
    /// As in `Names`.
    names: BTreeMap<Box<[u8]>, Option<Box<[u8]>>>,
    /// Bytes of what was found.
    bytes: usize,
    /// So many are kept, and always a page.
    room: u64,
    /// Nothing was left out.
    is_whole: bool,
}

impl Nearest<'_> {
    /// What a key is called in the list: by itself, or as the folder that it lies in.
    fn name<'k>(&self, key: &'k [u8]) -> Option<(&'k [u8], bool)> {
        let prefix = self.list.prefix.as_bytes();
        let rest = key.strip_prefix(prefix)?;
        let delimiter = self.list.delimiter.as_ref().map(Key::as_bytes);
        let ends_at = delimiter.and_then(|delimiter| {
            let begins_at = rest.windows(delimiter.len()).position(|window| window == delimiter)?;
            Some(prefix.len() + begins_at + delimiter.len())
        });
        Some(ends_at.map_or((key, false), |end| (&key[..end], true)))
    }

    fn offer(&mut self, key: &[u8]) {
        let Some((name, is_folder)) = self.name(key) else { return };
        if self.after.is_some_and(|after| name <= after) {
            return;
        }
        // What was left out is behind all that is kept.
        if !self.is_whole && self.names.last_key_value().is_some_and(|(last, _)| name > &**last) {
            return;
        }
        if is_folder && self.names.contains_key(name) {
            return;
        }
        let within = is_folder.then(|| key.into());
        self.bytes += cost(name, within.as_deref());
        self.names.insert(name.into(), within);
        while self.is_too_much() {
            let last = self.names.pop_last();
            self.bytes -= last.map_or(0, |(name, within)| cost(&name, within.as_deref()));
            self.is_whole = false;
        }
    }

    fn is_too_much(&self) -> bool {
        let (count, bytes) = (self.names.len(), self.bytes as u64);
        // One more than the page has: that tells whether another follows.
        bytes > self.room && (count > self.list.limit.max(1) + 1 || count > 1 && self.bytes > PAGE_BYTES_MAX)
    }
}
