//! Remembers the cardinalities of HyperLogLogs for one worker, because a read cannot store them in the value.
//!
//! A key and a visible revision identify a value permanently, so a count never has to be invalidated. Transactions use no counts,
//! because they can read commits that a cluster later discards.

use hashbrown::HashTable;
use kvd_types::{CountMemo, Error, Key, Revision};
use siphasher::sip::SipHasher13;

/// The number of keys after which a worker forgets all counts. The table then has 200 KiB.
const KEYS_MAX: usize = 7_000;

#[derive(Default)]
pub(crate) struct Counts(HashTable<Count>);

struct Count {
    /// A keyed hash of the key. A collision would matter only between keys of one commit, and clients cannot cause one.
    key_hash: u64,
    revision: Revision,
    count: i64,
}

/// The count of one visible version of a key.
pub(crate) struct VersionCount<'a> {
    pub(crate) counts: &'a mut Counts,
    pub(crate) hasher: &'a SipHasher13,
    pub(crate) key: &'a Key<'a>,
    pub(crate) revision: Revision,
}

impl CountMemo for VersionCount<'_> {
    fn get_or_count(&mut self, count: &dyn Fn() -> Result<i64, Error>) -> Result<i64, Error> {
        let table = &mut self.counts.0;
        let revision = self.revision;
        let key_hash = self.hasher.hash(self.key.as_bytes()) ^ self.key.database().index() as u64;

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
