//! Compares all keys of two stores, of which at least one is Redis or Valkey.
//!
//! A key can differ only because its last change is still on the way to the target. A differing key is therefore read several
//! times. It counts as a difference if both stores keep their values, even after a running mirror has caught up.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::ProgressBar;

use super::compare::{Difference, Pair, Walk};
use super::store::Store;
use crate::run::mirror::comparison::{Comparison, wait_for_mirror};
use crate::run::mirror::records::Name;
use crate::run::mirror::{Stopped, now_ms};

/// The pause before each further read of a differing key.
const RECHECK_PAUSES_MS: [u64; 5] = [10, 30, 60, 100, 200];

/// The memory for differing keys that have not been read again.
const SUSPECTS_BYTES_MAX: usize = 4 << 20;

pub(in crate::run::mirror) async fn compare(stores: Pair<'_>, progress: &ProgressBar) -> Result<Comparison, Stopped> {
    stores.source.require_other_than(stores.target).await?;
    let mut clusters = Vec::new();
    for store in [stores.source, stores.target] {
        if let Store::Redis(primaries) = store {
            clusters.push((primaries, primaries.read_slots().await?));
        }
    }

    let mut verifier = Verifier { stores, comparison: Comparison::default(), may_have_mirror: true };
    let mut suspects = Vec::new();
    let mut suspects_bytes = 0;
    let mut walk = Walk::start_sampled(stores).await?;
    while let Some(mut names) = walk.next(stores).await? {
        names.retain(|name| !name.is_staging_key());
        for suspect in Box::pin(stores.differences(&names)).await? {
            suspects_bytes += size_of::<Difference>() + suspect.name.key.len();
            suspects.push(suspect);
        }
        progress.set_position(walk.source_keys);

        if suspects_bytes > SUSPECTS_BYTES_MAX {
            verifier.recheck(std::mem::take(&mut suspects)).await?;
            suspects_bytes = 0;
        }
    }

    let omitted = walk.omitted(stores).await?;
    suspects.extend(Box::pin(stores.differences(&omitted)).await?);
    verifier.recheck(suspects).await?;

    for (primaries, slots) in clusters {
        primaries.require_unmoved(&slots).await?;
    }
    verifier.comparison.keys = walk.source_keys;
    Ok(verifier.comparison)
}

struct Verifier<'a> {
    stores: Pair<'a>,
    comparison: Comparison,
    may_have_mirror: bool,
}

impl Verifier<'_> {
    async fn recheck(&mut self, mut suspects: Vec<Difference>) -> Result<(), Stopped> {
        let found_at_ms = now_ms();
        for (round, pause_ms) in RECHECK_PAUSES_MS.into_iter().enumerate() {
            if suspects.is_empty() {
                break;
            }

            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            if let Store::Kvd(target) = self.stores.target
                && round == RECHECK_PAUSES_MS.len() - 1
                && self.may_have_mirror
            {
                self.may_have_mirror = wait_for_mirror(&target.client, Some(found_at_ms)).await?;
            }

            let fingerprints: BTreeMap<Name, u64> =
                suspects.into_iter().map(|suspect| (suspect.name, suspect.fingerprint)).collect();
            let names: Vec<Name> = fingerprints.keys().cloned().collect();
            suspects = Box::pin(self.stores.differences(&names)).await?;

            let differing = suspects.len();
            suspects.retain(|suspect| fingerprints[&suspect.name] == suspect.fingerprint);
            self.comparison.changing += (differing - suspects.len()) as u64;
        }

        for suspect in suspects {
            self.comparison.add(suspect.name, suspect.kind);
        }
        Ok(())
    }
}
