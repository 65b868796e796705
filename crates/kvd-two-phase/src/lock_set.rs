//! Lock sets: the hashes of the keys that a request uses in one partition. A hash collision only causes extra waiting.

use kvd_types::Key;
use minicbor::{Decode, Encode};

/// The set of keys to lock. It is stored in the Raft log, so the hash function must never change.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LockSet {
    #[n(0)]
    Keys(#[n(0)] Vec<u32>),
    /// Every key in the partition, including keys that do not exist.
    #[n(1)]
    Whole,
}

pub(crate) fn hash(key: &[u8]) -> u32 {
    crc32c::crc32c(key)
}

impl LockSet {
    pub const NONE: LockSet = LockSet::Keys(Vec::new());

    /// Adds a key. The hash ignores the database, because a pipeline may switch databases.
    pub fn add(&mut self, key: &[u8]) {
        if let LockSet::Keys(hashes) = self {
            hashes.push(hash(key));
        }
    }

    pub fn of<'k>(keys: impl IntoIterator<Item = &'k Key<'k>>) -> LockSet {
        let mut lock_set = LockSet::NONE;
        for key in keys {
            lock_set.add(key.as_bytes());
        }
        lock_set
    }

    pub(crate) fn sorted(mut self) -> LockSet {
        if let LockSet::Keys(hashes) = &mut self {
            hashes.sort_unstable();
        }
        self
    }

    /// Returns whether the two sets intersect. Both must be sorted.
    pub(crate) fn overlaps(&self, other: &LockSet) -> bool {
        match (self, other) {
            (LockSet::Keys(this), LockSet::Keys(other)) => {
                let (few, many) = if this.len() < other.len() { (this, other) } else { (other, this) };
                few.iter().any(|hash| many.binary_search(hash).is_ok())
            }
            (LockSet::Keys(hashes), LockSet::Whole) | (LockSet::Whole, LockSet::Keys(hashes)) => !hashes.is_empty(),
            (LockSet::Whole, LockSet::Whole) => true,
        }
    }
}
