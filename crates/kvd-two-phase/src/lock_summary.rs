//! A summary of a partition's prepared locks, with which a read can skip the lock table.
//!
//! A prepared lock exists from before the commit decision until its change is visible. So if no lock on a key exists at any
//! time during a read, the read cannot see one part of a write and miss another. The reader checks the summary before and after
//! it reads, and writes no shared memory. If a check fails, it takes a latch instead.

use std::sync::atomic::{AtomicU64, Ordering, fence};

use kvd_failpoints::failpoint;

use crate::lock_set::{LockSet, hash};

/// The number of words for keys. A collision only sends a read to the slower path.
const WORDS: usize = 256;

/// The low half of a word counts the existing locks, and the high half counts all locks that were ever added.
const EXISTING: u64 = u32::MAX as u64;
const ADDED: u64 = 1 << 32;

pub(crate) struct LockSummary {
    keys: [AtomicU64; WORDS],
    whole: AtomicU64,
}

/// Evidence that some keys had no prepared lock. Two stamps for the same keys are equal only if there was none in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unlocked(u64);

impl Default for LockSummary {
    fn default() -> LockSummary {
        LockSummary { keys: [const { AtomicU64::new(0) }; WORDS], whole: AtomicU64::new(0) }
    }
}

impl LockSummary {
    pub(crate) fn add(&self, locks: &LockSet) {
        // SeqCst: pairs with the loads in `check`. A read that starts after the lock is granted must see it.
        self.each_word(locks, |word| word.fetch_add(ADDED + 1, Ordering::SeqCst));
    }

    pub(crate) fn remove(&self, locks: &LockSet) {
        // Release: pairs with the loads in `check`, so that a reader who finds no lock also finds the lock's change.
        self.each_word(locks, |word| word.fetch_sub(1, Ordering::Release));
    }

    fn each_word(&self, locks: &LockSet, change: impl Fn(&AtomicU64) -> u64) {
        match locks {
            LockSet::Keys(hashes) => {
                for hash in hashes {
                    change(&self.keys[*hash as usize % WORDS]);
                }
            }
            LockSet::Whole => _ = change(&self.whole),
        }
    }

    /// Returns `None` if one of the keys may have a prepared lock.
    pub(crate) fn check<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> Option<Unlocked> {
        failpoint!(UnlatchedPassesHolds, return Some(Unlocked(0)));
        fence(Ordering::Acquire); // Acquire: keeps the caller's earlier reads before the loads that pair with `add`
        let mut words = keys.into_iter().map(|key| &self.keys[hash(key) as usize % WORDS]).chain([&self.whole]);
        let stamp = words.try_fold(0_u64, |stamp, word| {
            let word = word.load(Ordering::SeqCst); // SeqCst: pairs with `add` and `remove`
            (word & EXISTING == 0).then_some(stamp.wrapping_add(word))
        });
        stamp.map(Unlocked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_changes_after_a_lock_on_its_keys() {
        let summary = LockSummary::default();
        let mut locks = LockSet::NONE;
        locks.add(b"a");

        for locks in [locks, LockSet::Whole] {
            let before = [b"a", b"b"].map(|key| summary.check([&key[..]]).unwrap());
            summary.add(&locks);
            assert_eq!(summary.check([&b"a"[..]]), None);
            assert_eq!(summary.check([&b"b"[..]]), (locks != LockSet::Whole).then_some(before[1]));
            summary.remove(&locks);
            assert_ne!(summary.check([&b"a"[..]]).unwrap(), before[0]);
        }
    }
}
