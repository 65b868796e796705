//! Removes expired keys and hash fields in the background. Readers already treat them as missing. The sweep frees their memory
//! with ordinary commits, so the journal and watches see the removals.

use kvd_types::{Database, Error, Key, Kind, Operands, OperationKey};

use crate::command::operation;
use crate::commit::mutation::CapacityDemand;
use crate::commit::sequencer::Writer;
use crate::index::{Expired, Index};
use crate::memory::admit;
use crate::store::{EngineState, Worker};

/// The maximum number of fields that one commit removes.
const FIELDS_PER_COMMIT: usize = 1_000;

/// The maximum number of commits for one hash in one pass, so that a large hash does not delay the other keys.
const COMMITS_PER_HASH: usize = 32;

/// Sweeps the next `segments` index segments. Returns how long ago the most overdue key expired, in milliseconds.
pub(crate) fn sweep(store: &EngineState, worker: &mut Worker, segments: usize) -> u64 {
    let mut lag_ms = 0;
    // A follower removes expired keys only by applying the leader's commits.
    if !store.indexes().any(Index::has_expiries) || store.sequencer.follows() {
        return lag_ms;
    }

    for _ in 0..segments {
        let (database, from) = *store.sweep_from();
        let now = store.sequencer.now();
        let mut expired = Expired::default();
        let guard = worker.reader.pin();
        let (next, late_ms) = store.index_of(database).expired(from, now, &mut expired, &guard);
        drop(guard);

        let next = next.map(|hash| (database, hash)).or_else(|| Some((store.in_use.after(database)?, 0)));
        *store.sweep_from() = next.unwrap_or_default();

        for key in expired.hashes {
            remove_fields(store, worker, database, key);
        }
        if !expired.keys.is_empty() {
            lag_ms = lag_ms.max(late_ms);
            remove(store, worker, database, expired.keys);
            // Submit retired memory after each segment. It is not counted until it reaches the collector, and could
            // grow to gigabytes.
            worker.trash.submit_if_full();
        }

        if next.is_none() {
            break;
        }
    }

    // A sweep can raise the bounds without a commit.
    *store.next_expiry() = None;
    lag_ms
}

fn remove(store: &EngineState, worker: &mut Worker, database: Database, expired: Vec<Vec<u8>>) {
    let keys: Vec<Key<'_>> =
        expired.into_iter().filter_map(|key| Some(Key::new(key).ok()?.in_database(database))).collect();
    // This fails if the store is closed or its disk is full or failed. The keys then stay hidden until a later sweep
    // removes them.
    let _ = admit::remove_expired(store, worker, &keys);
}

/// Removes expired fields from a hash. If any remain, or if a commit fails as in `remove`, the next pass finds the hash again.
fn remove_fields(store: &EngineState, worker: &mut Worker, database: Database, key: Vec<u8>) {
    let Ok(key) = Key::new(key) else { return };
    // A mirror may still edit a field that has expired here. Its edit would recreate a removed field without an expiry time.
    if store.sequencer.enter().read_only_mut().as_ref().is_some_and(|mode| mode.writer().is_some()) {
        return;
    }

    let operand = OperationKey { key: key.in_database(database), is_written: true };
    for _ in 0..COMMITS_PER_HASH {
        let committed = worker.as_writer(Writer::Store, |worker| {
            operation::write(store, worker, &operand, CapacityDemand::NONE.delete(&operand.key), remove_some_fields)
        });
        worker.trash.submit_if_full();
        if !committed.is_ok_and(|committed| committed.changed > 0) {
            return;
        }
    }
}

fn remove_some_fields(operands: &mut Operands<'_>) -> Result<(), Error> {
    let Some(hash) = operands.get(0, Kind::Hash)? else {
        // If all fields have expired, an empty replacement deletes the key.
        operands.replace(0, Kind::Hash);
        return Ok(());
    };

    let count = hash.fields_expired_by(operands.now_ms()).min(FIELDS_PER_COMMIT);
    let mut fields = hash.fields_by_expiry(0..count);
    let mut names = Vec::new();
    while let Some((name, _)) = fields.next_pair() {
        names.push(name.to_vec());
    }
    drop(fields);

    if !names.is_empty() {
        let hash = operands.edit(0, Kind::Hash)?;
        for name in &names {
            hash.remove(name);
        }
        hash.notify("hexpired");
    }
    Ok(())
}
