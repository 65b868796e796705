//! Decides the outcome of sets and deletes from the current state of their keys. Shared by individual commands
//! (`single` and `write`) and transactions (`overlay`).

use kvd_types::{Delete, Epoch, Error, Key, Set};
use rapidhash::v3::rapidhash_v3;

use crate::command::condition::{self, ConditionTarget};

/// Checks the condition of a set, and returns whether the set creates the key.
#[inline]
pub(crate) fn set(set: &Set<'_>, before: Option<impl ConditionTarget>, epoch: Epoch) -> Result<bool, Error> {
    condition::check_one(&set.condition, before, epoch)?;
    Ok(before.is_none())
}

/// Checks the condition of a delete, and returns whether the key exists.
pub(crate) fn delete(delete: &Delete<'_>, before: Option<impl ConditionTarget>, epoch: Epoch) -> Result<bool, Error> {
    condition::check_one(&delete.condition, before, epoch)?;
    Ok(before.is_some())
}

pub(crate) struct Sets<'c, 'k> {
    sets: &'c [Set<'k>],
    pub(crate) keys: Vec<&'c Key<'k>>,
}

impl<'c, 'k> Sets<'c, 'k> {
    /// Rejects an empty batch, and a batch with duplicate keys because only one of the values could be stored.
    pub(crate) fn new(sets: &'c [Set<'k>]) -> Result<Self, Error> {
        if sets.is_empty() {
            return Err(Error::EmptyBatch);
        }
        let keys: Vec<&Key<'k>> = sets.iter().map(|set| &set.key).collect();
        if let Some((second, first)) = duplicates(&keys).into_iter().min() {
            return Err(Error::DuplicateKey { first, second });
        }
        Ok(Sets { sets, keys })
    }

    /// Checks all conditions, and returns the number of existing keys that the batch overwrites.
    pub(crate) fn replaced<V: ConditionTarget>(
        &self,
        before: impl Iterator<Item = Option<V>> + Clone,
        epoch: Epoch,
    ) -> Result<usize, Error> {
        condition::check_all(self.sets.iter().map(|set| &set.condition), before.clone(), epoch)?;
        Ok(before.flatten().count())
    }
}

pub(crate) struct Deletes<'c, 'k> {
    deletes: &'c [Delete<'k>],
    pub(crate) keys: Vec<&'c Key<'k>>,
    /// For each item, whether an earlier item already deletes the same key.
    is_repeated: Vec<bool>,
    require_all: bool,
}

impl<'c, 'k> Deletes<'c, 'k> {
    pub(crate) fn new(deletes: &'c [Delete<'k>], require_all: bool) -> Result<Self, Error> {
        if deletes.is_empty() {
            return Err(Error::EmptyBatch);
        }

        let keys: Vec<&Key<'k>> = deletes.iter().map(|delete| &delete.key).collect();
        let mut is_repeated = vec![false; keys.len()];
        for (second, _) in duplicates(&keys) {
            is_repeated[second] = true;
        }
        Ok(Deletes { deletes, keys, is_repeated, require_all })
    }

    /// Checks all conditions, and returns the positions of the items that delete a key. Fails with [`Error::Missing`]
    /// if `require_all` is set and a key is missing.
    pub(crate) fn found<V: ConditionTarget>(
        &self,
        before: impl Iterator<Item = Option<V>> + Clone,
        epoch: Epoch,
    ) -> Result<Vec<usize>, Error> {
        condition::check_all(self.deletes.iter().map(|delete| &delete.condition), before.clone(), epoch)?;
        self.existing(before.map(|before| before.is_some()))
    }

    /// Works like [`Deletes::found`] for items whose conditions hold. `exists` says whether each item's key has a value.
    pub(crate) fn existing(&self, exists: impl Iterator<Item = bool>) -> Result<Vec<usize>, Error> {
        let mut found = Vec::with_capacity(self.keys.len());
        let mut missing = Vec::new();
        for (at, (exists, is_repeated)) in exists.zip(&self.is_repeated).enumerate() {
            if exists && !is_repeated {
                found.push(at);
            } else if self.require_all {
                missing.push(at);
            }
        }

        if !missing.is_empty() {
            return Err(Error::Missing { missing, total: self.keys.len() });
        }
        Ok(found)
    }
}

/// Returns the position of each repeated key, with the position of its previous occurrence.
fn duplicates(keys: &[&Key<'_>]) -> Vec<(usize, usize)> {
    // Sorting hashes is several times faster than sorting keys. A hash collision only falls through to the exact check
    // below.
    let mut hashes: Vec<u64> = keys.iter().map(|key| rapidhash_v3(key.as_bytes())).collect();
    hashes.sort_unstable();
    if hashes.windows(2).all(|pair| pair[0] != pair[1]) {
        return Vec::new();
    }

    let mut order: Vec<usize> = (0..keys.len()).collect();
    order.sort_unstable_by_key(|item| (keys[*item], *item));
    let is_duplicate = |pair: &&[usize]| keys[pair[0]] == keys[pair[1]];
    order.windows(2).filter(is_duplicate).map(|pair| (pair[1], pair[0])).collect()
}
