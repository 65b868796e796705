//! Sets and deletes, one or many: whether they happen, and to which keys, once it is known what these hold. The one home of
//! that, for commands that are a commit of their own (`write`) and for those in a transaction (`overlay`). Knows nothing of how
//! keys are looked up or written.

use std::collections::BTreeSet;

use kvd_types::{Delete, Epoch, Error, Key, Set};
use rapidhash::v3::rapidhash_v3;

use crate::command::condition::{self, Held};

/// Whether a key is new that is to be set.
///
/// # Errors
/// [`Error::PreconditionFailed`].
pub(crate) fn set(set: &Set<'_>, before: Option<impl Held>, epoch: Epoch) -> Result<bool, Error> {
    condition::one(&set.condition, before, epoch)?;
    Ok(before.is_none())
}

/// Whether there is something to delete.
///
/// # Errors
/// [`Error::PreconditionFailed`].
pub(crate) fn delete(delete: &Delete<'_>, before: Option<impl Held>, epoch: Epoch) -> Result<bool, Error> {
    condition::one(&delete.condition, before, epoch)?;
    Ok(before.is_some())
}

/// A batch of sets.
pub(crate) struct Sets<'c, 'k> {
    sets: &'c [Set<'k>],
    pub(crate) keys: Vec<&'c Key<'k>>,
}

impl<'c, 'k> Sets<'c, 'k> {
    /// # Errors
    /// [`Error::EmptyBatch`]; [`Error::DuplicateKey`], since only one of two values could stay.
    pub(crate) fn new(sets: &'c [Set<'k>]) -> Result<Self, Error> {
        if sets.is_empty() {
            return Err(Error::EmptyBatch);
        }
        let keys: Vec<&Key<'k>> = sets.iter().map(|set| &set.key).collect();
        refuse_duplicates(&keys)?;
        Ok(Sets { sets, keys })
    }

    /// How many of the keys have a value that is replaced. All are set.
    ///
    /// # Errors
    /// [`Error::PreconditionFailed`].
    pub(crate) fn replaced<V: Held>(
        &self,
        before: impl Iterator<Item = Option<V>> + Clone,
        epoch: Epoch,
    ) -> Result<usize, Error> {
        condition::all(self.sets.iter().map(|set| &set.condition), before.clone(), epoch)?;
        Ok(before.flatten().count())
    }
}

/// A batch of deletes.
pub(crate) struct Deletes<'c, 'k> {
    deletes: &'c [Delete<'k>],
    pub(crate) keys: Vec<&'c Key<'k>>,
    /// Whether one before it names the same key: then that one deletes it.
    is_repeated: Vec<bool>,
    require_all: bool,
}

impl<'c, 'k> Deletes<'c, 'k> {
    /// # Errors
    /// [`Error::EmptyBatch`].
    pub(crate) fn new(deletes: &'c [Delete<'k>], require_all: bool) -> Result<Self, Error> {
        if deletes.is_empty() {
            return Err(Error::EmptyBatch);
        }
        let keys: Vec<&Key<'k>> = deletes.iter().map(|delete| &delete.key).collect();
        let mut seen = BTreeSet::new();
        let is_repeated = keys.iter().map(|key| !seen.insert(*key)).collect();
        Ok(Deletes { deletes, keys, is_repeated, require_all })
    }

    /// The positions of those that delete something.
    ///
    /// # Errors
    /// [`Error::PreconditionFailed`]; [`Error::Missing`] where all are required.
    pub(crate) fn found<V: Held>(
        &self,
        before: impl Iterator<Item = Option<V>> + Clone,
        epoch: Epoch,
    ) -> Result<Vec<usize>, Error> {
        condition::all(self.deletes.iter().map(|delete| &delete.condition), before.clone(), epoch)?;
        let (mut found, mut missing) = (Vec::with_capacity(self.keys.len()), Vec::new());
        for (at, (before, is_repeated)) in before.zip(&self.is_repeated).enumerate() {
            let positions = if before.is_some() && !is_repeated { &mut found } else { &mut missing };
            positions.push(at);
        }
        if self.require_all && !missing.is_empty() {
            return Err(Error::Missing { missing, total: self.keys.len() });
        }
        Ok(found)
    }
}

/// # Errors
/// [`Error::DuplicateKey`] names the lowest pair of items that name one key.
fn refuse_duplicates(keys: &[&Key<'_>]) -> Result<(), Error> {
    // Numbers sort several times faster than keys. Hashes that collide only lead to the sort below.
    let mut hashes: Vec<u64> = keys.iter().map(|key| rapidhash_v3(key.as_bytes())).collect();
    hashes.sort_unstable();
    if hashes.windows(2).all(|pair| pair[0] != pair[1]) {
        return Ok(());
    }
    let mut order: Vec<usize> = (0..keys.len()).collect();
    order.sort_unstable_by_key(|item| (keys[*item], *item));
    let twice = |pair: &&[usize]| keys[pair[0]] == keys[pair[1]];
    let lowest = order.windows(2).filter(twice).map(|pair| (pair[1], pair[0])).min();
    lowest.map_or(Ok(()), |(second, first)| Err(Error::DuplicateKey { first, second }))
}
