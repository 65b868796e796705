//! Finds the keys in which two stores differ, one page at a time.

use std::collections::BTreeSet;
use std::iter;

use futures_util::future::try_join;

use super::digest::{Digest, hash_of};
use super::store::{Group, Scan, Store};
use super::{normalize, values};
use crate::run::mirror::Stopped;
use crate::run::mirror::comparison::DifferenceKind;
use crate::run::mirror::records::Name;

/// The number of keys whose sizes are read in one pipeline.
pub(super) const PIPELINE_KEYS_MAX: usize = 4_096;

pub(in crate::run::mirror) struct Difference {
    pub(in crate::run::mirror) name: Name,
    pub(super) kind: DifferenceKind,
    /// Changes if either store changes the key.
    pub(super) fingerprint: u64,
}

#[derive(Clone, Copy)]
pub(in crate::run::mirror) struct Pair<'a> {
    pub(in crate::run::mirror) source: Store<'a>,
    pub(in crate::run::mirror) target: Store<'a>,
}

impl Pair<'_> {
    /// Reads the keys from both stores, and returns those that differ.
    pub(in crate::run::mirror) async fn differences(self, names: &[Name]) -> Result<Vec<Difference>, Stopped> {
        let mut differences = Vec::new();
        for names in names.chunks(PIPELINE_KEYS_MAX) {
            let (source_sizes, target_sizes) = try_join(self.source.sizes(names), self.target.sizes(names)).await?;
            let sizes = iter::zip(source_sizes, target_sizes).map(|(source, target)| source.max(target));
            // The copy skips a key that has no size, so the comparison must read such a key.
            let keys = iter::zip(names.iter().cloned(), sizes.map(Option::unwrap_or_default));

            for group in Group::divide(keys) {
                let (expected, found) = try_join(digests(self.source, &group), digests(self.target, &group)).await?;
                let pairs = iter::zip(group.names, iter::zip(expected, found));
                differences.extend(pairs.filter_map(|(name, (expected, found))| difference(name, &expected, &found)));
            }
        }
        Ok(differences)
    }
}

pub(super) async fn digests(store: Store<'_>, group: &Group) -> Result<Vec<Digest>, Stopped> {
    let mut digests: Vec<Digest> = group.names.iter().map(|_| Digest::default()).collect();
    Box::pin(values::visit(store, group, &mut |index, record| digests[index].add(&normalize::as_compared(record))))
        .await?;
    Ok(digests)
}

fn difference(name: Name, expected: &Digest, found: &Digest) -> Option<Difference> {
    let kind = match (expected.exists(), found.exists()) {
        _ if expected.matches(found) => return None,
        (true, false) => DifferenceKind::Missing,
        (false, true) => DifferenceKind::Extra,
        _ => DifferenceKind::Different,
    };
    Some(Difference { name, kind, fingerprint: hash_of((expected, found)) })
}

/// Lists all keys of the source, and then those that only the target has.
pub(super) struct Walk {
    source: Scan,
    target: Scan,
    /// The number of the source's keys so far.
    pub(super) source_keys: u64,
    /// The sampled keys that the scan of the source has not listed yet.
    sample: BTreeSet<Name>,
}

impl Walk {
    /// Starts a walk through one database, or through all.
    pub(super) async fn start(stores: Pair<'_>, only_db: Option<u8>) -> Result<Walk, Stopped> {
        let source = Scan::start(stores.source, only_db).await?;
        let target = Scan::start(stores.target, only_db).await?;
        Ok(Walk { source, target, source_keys: 0, sample: BTreeSet::new() })
    }

    /// Starts a walk through all databases, with a random sample of the source's keys for [`Walk::omitted`].
    pub(super) async fn start_sampled(stores: Pair<'_>) -> Result<Walk, Stopped> {
        let sample = stores.source.random_keys().await?;
        Ok(Walk { sample, ..Walk::start(stores, None).await? })
    }

    /// Returns the sampled keys that still exist although the finished walk has not listed them. Unless a client has deleted and
    /// recreated them, the source's SCAN is incomplete, as with a proxy that scans only one shard.
    pub(super) async fn omitted(&self, stores: Pair<'_>) -> Result<Vec<Name>, Stopped> {
        let names: Vec<Name> = self.sample.iter().cloned().collect();
        let exist = stores.source.exist(&names).await?;
        Ok(iter::zip(names, exist).filter(|(_, exists)| *exists).map(|(name, _)| name).collect())
    }

    /// Starts a walk through the keys that only the target has.
    pub(super) async fn start_surplus(stores: Pair<'_>, only_db: Option<u8>) -> Result<Walk, Stopped> {
        Ok(Walk {
            source: Scan::default(),
            target: Scan::start(stores.target, only_db).await?,
            source_keys: 0,
            sample: BTreeSet::new(),
        })
    }

    pub(super) async fn next(&mut self, stores: Pair<'_>) -> Result<Option<Vec<Name>>, Stopped> {
        if let Some(names) = Box::pin(self.source.next(stores.source)).await? {
            self.source_keys += names.len() as u64;
            for name in &names {
                self.sample.remove(name);
            }
            return Ok(Some(names));
        }

        let Some(names) = Box::pin(self.target.next(stores.target)).await? else { return Ok(None) };
        let exist = stores.source.exist(&names).await?;
        Ok(Some(iter::zip(names, exist).filter(|(_, exists)| !exists).map(|(name, _)| name).collect()))
    }
}
