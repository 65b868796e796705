//! Caches the key and folder names that a sorted listing has found for its later pages, and bounds the cache's memory
//! and lifetime. A cache miss costs another scan of all keys.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use kvd_types::{Database, Key, ListSorted, Now, Revision};

use crate::memory::buffers::Buffers;
use crate::sync::{Mutex, lock};
use crate::txn::pinned::Pinned;

/// The base memory budget for the cached names of all listings, in bytes.
const BYTES_MIN: u64 = 64 << 20;

/// The divisor of the store's size that gives the list cache's memory budget in a large store, so that a listing needs
/// only a few scans at any size.
const STORE_SHARE: u64 = 16;

/// The list cache's memory budget never exceeds the memory limit divided by this number.
const LIMIT_SHARE: u64 = 16;

/// The fixed memory overhead of a cached listing, in bytes.
const REMAINDER_OVERHEAD_BYTES: usize = 256;

/// The fixed memory overhead of a cached name, in bytes.
const NAME_OVERHEAD_BYTES: usize = 64;

/// The state of the store that a listing reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// Each page reads the latest visible revision.
    Newest,
    /// All pages read the revision and time of a read-only transaction.
    Of { revision: Revision, now: Now },
}

impl State {
    pub(crate) fn of_view(pinned: &Pinned) -> State {
        State::Of { revision: pinned.revision, now: pinned.now }
    }
}

/// A listed name and, if it is a folder, a sample key from that folder.
pub(crate) type Name = (Box<[u8]>, Option<Box<[u8]>>);

/// The next names of a sorted listing, as found by one scan.
pub(crate) struct Names {
    /// The key and folder names found. Each folder maps to one of its keys, whose existence proves that the folder
    /// still exists.
    pub(crate) found: BTreeMap<Box<[u8]>, Option<Box<[u8]>>>,
    /// The memory used by `found`, in bytes.
    pub(crate) bytes: usize,
    /// Whether `found` reaches the end of the listing.
    pub(crate) is_complete: bool,
    /// The memory budget that the scan requested, in bytes.
    pub(crate) budget: u64,
    pub(crate) reservation: NameReservation,
}

impl Names {
    /// Returns whether all names are consumed and another scan is needed.
    pub(crate) fn are_used_up(&self) -> bool {
        self.found.is_empty() && !self.is_complete
    }

    /// Returns whether all names are consumed and the listing is complete.
    pub(crate) fn are_last(&self) -> bool {
        self.found.is_empty() && self.is_complete
    }

    /// Returns the first cached key or folder name, the key to look up to check that it still exists, and whether it is
    /// a folder.
    pub(crate) fn first(&self) -> Option<(&[u8], &[u8], bool)> {
        let (name, sample_key) = self.found.first_key_value()?;
        Some((name, sample_key.as_ref().unwrap_or(name), sample_key.is_some()))
    }

    /// Returns, for each cached name, the key to look up: the name itself, or a sample key if the name is a folder.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.found.iter().map(|(name, sample_key)| &**sample_key.as_ref().unwrap_or(name))
    }

    /// Removes the first name and returns it as a key in `database`.
    pub(crate) fn take_first(&mut self, database: Database) -> Option<Key<'static>> {
        let (name, sample_key) = self.found.pop_first()?;
        self.bytes -= cost(&name, sample_key.as_deref());
        Some(Key::new(name.into_vec()).expect("a prefix of a valid key is a valid key").in_database(database))
    }

    pub(crate) fn put_back(&mut self, taken: Vec<Name>) {
        self.bytes += taken.iter().map(|(name, sample_key)| cost(name, sample_key.as_deref())).sum::<usize>();
        self.found.extend(taken);
    }

    /// Drops all names up to and including `last`.
    fn skip_through(&mut self, last: &[u8]) {
        while let Some(first) = self.found.first_entry().filter(|first| **first.key() <= *last) {
            let (name, sample_key) = first.remove_entry();
            self.bytes -= cost(&name, sample_key.as_deref());
        }
    }

    /// Drops all names, which forces a new scan.
    pub(crate) fn forget(&mut self) {
        self.found.clear();
        self.bytes = 0;
        self.is_complete = false;
    }

    /// Resizes the memory reservation to the remaining names plus `overhead_bytes`.
    pub(crate) fn count(&mut self, overhead_bytes: usize) {
        self.reservation.set((self.bytes + overhead_bytes) as u64);
    }

    /// Releases the memory reservation before the names are dropped.
    pub(crate) fn uncount(&mut self) {
        self.reservation.set(0);
    }
}

pub(crate) fn cost(name: &[u8], sample_key: Option<&[u8]>) -> usize {
    name.len() + sample_key.map_or(0, <[u8]>::len) + NAME_OVERHEAD_BYTES
}

/// A memory reservation for cached names, released on drop.
pub(crate) struct NameReservation {
    all: Buffers,
    buffers: Buffers,
    bytes: u64,
}

impl NameReservation {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn set(&mut self, bytes: u64) {
        for counter in [&self.all, &self.buffers] {
            counter.add(bytes);
            counter.remove(self.bytes);
        }
        self.bytes = bytes;
    }
}

impl Drop for NameReservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The cached names of all sorted listings.
pub(crate) struct ListCache {
    entries: Mutex<Entries>,
    /// The memory used by cached names or reserved by running scans.
    bytes: Buffers,
    /// The store-wide buffer counter, which also includes `bytes`.
    buffers: Buffers,
    /// The total number of keys examined by scans.
    examined: AtomicU64,
}

#[derive(Default)]
struct Entries {
    /// The cached listings by ID, oldest first.
    lists: BTreeMap<u64, CachedListing>,
    next_id: u64,
}

/// The cached names of one listing.
struct CachedListing {
    prefix: Key<'static>,
    delimiter: Option<Box<[u8]>>,
    /// The key or folder name after which the cached part of the listing starts.
    after: Box<[u8]>,
    state: State,
    names: Names,
    /// Whether the entry has gone unused since the last call to `forget_idle`.
    is_idle: bool,
}

impl CachedListing {
    /// Returns whether `list` continues this listing at its saved position or, with `may_pass`, at any later position.
    fn is_of(&self, list: &ListSorted<'_>, state: State, may_pass: bool) -> bool {
        let fits = |after: &[u8]| *self.after == *after || may_pass && *self.after < *after;
        self.state == state
            && list.after.as_ref().is_some_and(|after| fits(after.as_bytes()))
            && self.prefix == list.prefix
            && self.delimiter.as_deref() == list.delimiter.as_ref().map(|delimiter| delimiter.as_bytes())
    }
}

impl ListCache {
    pub(crate) fn new(buffers: Buffers) -> ListCache {
        let entries = Mutex::new(Entries::default());
        ListCache { entries, bytes: Buffers::default(), buffers, examined: AtomicU64::new(0) }
    }

    /// Removes and returns the cached names that continue `list`. A repeated request for the same page misses the
    /// cache, and so sees keys created in the meantime.
    pub(crate) fn take(&self, list: &ListSorted<'_>, state: State, may_pass: bool) -> Option<Names> {
        let id = list.rest?;
        let mut entries = lock(&self.entries);
        entries.lists.get(&id).filter(|listing| listing.is_of(list, state, may_pass))?;
        let mut names = entries.lists.remove(&id)?.names;
        drop(entries);

        names.skip_through(list.after.as_ref()?.as_bytes());
        Some(names)
    }

    /// Caches `names` for the page that follows `after`, and returns the ID of the cache entry.
    pub(crate) fn keep(&self, list: &ListSorted<'_>, after: &[u8], state: State, mut names: Names) -> u64 {
        let prefix = list.prefix.borrow().into_owned();
        let after: Box<[u8]> = after.into();
        let delimiter: Option<Box<[u8]>> = list.delimiter.as_ref().map(|delimiter| delimiter.as_bytes().into());
        let text_bytes = prefix.len() + after.len() + delimiter.as_ref().map_or(0, |delimiter| delimiter.len());
        names.count(REMAINDER_OVERHEAD_BYTES + text_bytes);

        let mut entries = lock(&self.entries);
        let id = entries.next_id;
        entries.next_id += 1;
        entries.lists.insert(id, CachedListing { prefix, delimiter, after, state, names, is_idle: false });
        id
    }

    /// Reserves up to `wanted` bytes for a scan, evicting the oldest cached listings if the budget is exhausted.
    pub(crate) fn reserve(&self, wanted: u64, used_bytes: u64, limit: u64) -> NameReservation {
        let bytes_max = BYTES_MIN.max(used_bytes / STORE_SHARE).min(limit / LIMIT_SHARE);
        let wanted = wanted.min(bytes_max);

        let mut entries = lock(&self.entries);
        let mut evicted = Vec::new();
        while self.bytes.bytes() + wanted > bytes_max {
            let Some((_, mut oldest)) = entries.lists.pop_first() else { break };
            oldest.names.uncount();
            evicted.push(oldest);
        }

        let mut reservation = NameReservation { all: self.bytes.clone(), buffers: self.buffers.clone(), bytes: 0 };
        reservation.set(wanted.min(bytes_max.saturating_sub(self.bytes.bytes())));
        drop(entries);

        // Free the evicted listings after releasing the lock.
        drop(evicted);
        reservation
    }

    /// Drops all cached names to free memory. Returns whether there were any.
    pub(crate) fn forget(&self) -> bool {
        let listings = std::mem::take(&mut lock(&self.entries).lists);
        !listings.is_empty()
    }

    pub(crate) fn forget_idle(&self) {
        let mut entries = lock(&self.entries);
        let idle: Vec<_> =
            entries.lists.extract_if(.., |_, listing| std::mem::replace(&mut listing.is_idle, true)).collect();
        drop(entries);
        // Free the idle listings after releasing the lock.
        drop(idle);
    }

    pub(crate) fn count_examined(&self, keys: usize) {
        self.examined.fetch_add(keys as u64, Ordering::Relaxed); // Relaxed: the value is only a statistic
    }

    pub(crate) fn examined(&self) -> u64 {
        self.examined.load(Ordering::Relaxed) // Relaxed: the value is only a statistic
    }
}
