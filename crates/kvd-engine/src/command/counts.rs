//! Remembers the cardinalities of HyperLogLogs for each thread, because a read cannot store them in the value.
//!
//! A store, a key and a visible revision identify a value permanently, so a count never has to be invalidated. Transactions use
//! no counts, because they can read commits that a cluster later discards.
//!
//! The counts are outside the memory limit. All stores share a thread's table, so its size does not grow with the partitions.

use std::cell::RefCell;
// This is a standard atomic even in model checker builds, because it synchronizes no other data.
use std::sync::atomic::{AtomicU64, Ordering};

use hashbrown::HashTable;
use kvd_types::{CountMemo, Error, Key, Revision};
use siphasher::sip::SipHasher13;

/// The number of keys after which a thread forgets all counts. The table then has 200 KiB.
const KEYS_MAX: usize = 7_000;

thread_local! {
    static COUNTS: RefCell<HashTable<Count>> = const { RefCell::new(HashTable::new()) };
}

/// Distinguishes a store's counts from those of all other stores that the process has opened.
#[derive(Clone, Copy)]
pub(crate) struct CountsId(u64);

impl CountsId {
    pub(crate) fn unique() -> CountsId {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        CountsId(NEXT.fetch_add(1, Ordering::Relaxed)) // Relaxed: the number only has to be unique
    }
}

struct Count {
    /// A keyed hash of the key, its database and its store. A collision would matter only between keys with the same revision,
    /// and clients cannot cause one.
    key_hash: u64,
    revision: Revision,
    count: i64,
}

/// The count of one visible version of a key.
pub(crate) struct VersionCount<'a> {
    pub(crate) store: CountsId,
    pub(crate) hasher: &'a SipHasher13,
    pub(crate) key: &'a Key<'a>,
    pub(crate) revision: Revision,
}

impl CountMemo for VersionCount<'_> {
    fn get_or_count(&mut self, count: &dyn Fn() -> Result<i64, Error>) -> Result<i64, Error> {
        COUNTS.with_borrow_mut(|table| self.get_or_count_in(table, count))
    }
}

impl VersionCount<'_> {
    fn get_or_count_in(
        &self,
        table: &mut HashTable<Count>,
        count: &dyn Fn() -> Result<i64, Error>,
    ) -> Result<i64, Error> {
        let revision = self.revision;
        let scope = self.store.0 << u8::BITS | self.key.database().index() as u64;
        let key_hash = self.hasher.hash(self.key.as_bytes()) ^ scope;

        if let Some(known) = table.find_mut(key_hash, |known| known.key_hash == key_hash) {
            if known.revision != revision {
                *known = Count { key_hash, revision, count: count()? };
            }
            return Ok(known.count);
        }

        let count = count()?;
        if table.len() == KEYS_MAX {
            table.clear();
        }
        table.insert_unique(key_hash, Count { key_hash, revision, count }, |known| known.key_hash);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the remembered count of a key, or else remembers and returns `count`.
    fn get_or(store: CountsId, key_number: usize, count: i64) -> i64 {
        let key = Key::new(key_number.to_string().into_bytes()).unwrap();
        let mut memo = VersionCount { store, hasher: &SipHasher13::new(), key: &key, revision: Revision(1) };
        memo.get_or_count(&|| Ok(count)).unwrap()
    }

    #[test]
    fn a_count_belongs_to_one_store() {
        let stores = [CountsId::unique(), CountsId::unique()];
        assert_eq!([get_or(stores[0], 0, 10), get_or(stores[1], 0, 20)], [10, 20]);
        assert_eq!([get_or(stores[0], 0, 0), get_or(stores[1], 0, 0)], [10, 20]);
    }

    #[test]
    fn the_counts_of_many_stores_take_200_kib() {
        for _ in 0..64 {
            let store = CountsId::unique();
            for key_number in 0..KEYS_MAX {
                get_or(store, key_number, 1);
            }
        }
        assert_eq!(COUNTS.with_borrow(HashTable::allocation_size) >> 10, 200);
    }
}
