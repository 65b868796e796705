//! A checksum of all keys at one revision, used to compare two stores. Cluster members that run different kvd versions
//! compare checksums, so the definition must not change.

use std::hash::Hasher as _;

use kvd_types::{Database, Now};
use siphasher::sip::SipHasher13;

use crate::index::{At, Version};
use crate::rehash;
use crate::store::{EngineState, Worker};
use crate::txn::pinned::Pinned;

/// The number of buckets scanned between calls of `proceeds`, which can pause or cancel the scan.
const SLICE_BUCKETS: usize = 64;

/// Returns the sum of the hashes of all entries, which does not depend on the scan order. Expired keys count until a
/// commit removes them, so the result does not depend on the time either.
pub(crate) fn of(
    store: &EngineState,
    worker: &mut Worker,
    pinned: &Pinned,
    proceeds: impl Fn() -> bool,
) -> Option<u64> {
    let horizon = At(pinned.revision);
    let mut sum = 0_u64;
    for database in store.in_use.iter() {
        rehash::move_all_at(store, worker, database, horizon);
        let index = store.index_of(database);
        let is_keyed = index.is_keyed(horizon, &worker.reader.pin());

        let mut from = Some(0);
        let mut buckets = 0;
        while let Some(hash) = from {
            if buckets % SLICE_BUCKETS == 0 && !proceeds() {
                return None;
            }
            let guard = worker.reader.pin();
            let mut found = Vec::new();
            from = index.scan(hash, is_keyed, horizon, &mut found, &guard).ok()?;
            sum = found.iter().fold(sum, |sum, (_, version)| sum.wrapping_add(hash_of(database, version, pinned.now)));
            buckets += 1;
        }
    }

    pinned.check().is_ok().then_some(sum)
}

fn hash_of(database: Database, Version { record, revision, .. }: &Version<'_>, now: Now) -> u64 {
    let mut hasher = SipHasher13::new();
    let expires_at_ms = record.expiry().map_or(0, |expiry| now.wall_ms_at(expiry));
    for number in [database.index() as u64, revision.0, expires_at_ms] {
        hasher.write(&number.to_le_bytes());
    }

    let content_type = record.content_type();
    for bytes in [record.key(), record.value(), content_type.as_ref().map_or(&[], |name| name.as_str().as_bytes())] {
        hasher.write(&(bytes.len() as u64).to_le_bytes());
        hasher.write(bytes);
    }

    if let Some(collection) = record.collection() {
        hasher.write(&[collection.kind() as u8]);
        hasher.write(&collection.checksum().to_le_bytes());
    }
    hasher.finish()
}
