//! Commits the unconditional delete of many keys of one database, in as little memory as possible. A full store has little memory
//! for requests, and must still accept the deletes that make space.
//!
//! The steps are those of the [commit protocol](super::protocol), with two differences:
//!
//! - There are no lists of hashes, versions, slots or mutations. Each step before the commit point looks the keys up again, and
//!   the steps after it find the commit's version nodes in the locked buckets.
//! - The deleted records are pruned after the buckets are unlocked, as if a reader had needed them. The worker can then unpin
//!   between groups of keys, and so frees each group's garbage before it retires the next.

use kvd_failpoints::failpoint;
use kvd_journal::BatchSize;
use kvd_types::{Database, Effect, Error, Key, Reason};

use crate::command::current::{Current, Located};
use crate::commit::cleanup::{after_commit, free_replaced_nodes, prune_targets};
use crate::commit::mutation::{CapacityDemand, Mutation};
use crate::commit::preconditions::{CommitAbort, CommitPreconditions, Committed, Roots};
use crate::commit::protocol::{self, Outcome};
use crate::durability::space::Space;
use crate::index::{Commit, Hashed, HomeBucket, Index, PREFETCH_DISTANCE, prefetch_ahead, prefetch_installed};
use crate::memory::reclaim::Guard;
use crate::memory::version_gc;
use crate::stats::Delta;
use crate::store::{EngineState, Worker};
use crate::{large_commit, request_thread};

/// The number of keys that are hashed at a time.
const HASHED_KEYS: usize = 512;

const DELETE: Mutation<'static> = Mutation::Delete(Reason::Asked);

/// The keys to delete. A key may be listed more than once.
#[derive(Clone, Copy)]
pub(crate) struct Keys<'k> {
    pub(crate) database: Database,
    pub(crate) len: usize,
    /// Returns the bytes of the key at a position.
    pub(crate) name: &'k dyn Fn(usize) -> &'k [u8],
}

impl<'k> Keys<'k> {
    pub(crate) fn get(self, at: usize) -> Key<'k> {
        Key::new((self.name)(at)).expect("each name comes from a key").in_database(self.database)
    }
}

/// The locked home buckets of the keys.
struct Locks<'g> {
    buckets: Vec<HomeBucket<'g>>,
    /// The position in `buckets` of each key's bucket.
    bucket_of: Vec<usize>,
}

impl<'g> Locks<'g> {
    /// Calls `visit` with the position, the hash and the bucket of each key.
    fn each_key(
        &self,
        index: &Index,
        keys: Keys<'_>,
        guard: &Guard<'_>,
        mut visit: impl FnMut(usize, Hashed<'_>, &HomeBucket<'g>),
    ) {
        let mut hashed = Vec::new();
        for start in (0..keys.len).step_by(HASHED_KEYS) {
            let end = keys.len.min(start + HASHED_KEYS);
            hashed.clear();
            hashed.extend((start..keys.len.min(end + PREFETCH_DISTANCE)).map(|at| index.hash((keys.name)(at))));

            for at in start..end {
                prefetch_ahead(&self.buckets, &self.bucket_of[at..], &hashed[at - start..], guard);
                visit(at, hashed[at - start], &self.buckets[self.bucket_of[at]]);
            }
        }
    }
}

/// Deletes the keys that have a value, in one commit. Also returns the sum of `weigh` over the deleted keys.
pub(crate) fn commit(
    store: &EngineState,
    worker: &mut Worker,
    keys: Keys<'_>,
    demand: &CapacityDemand,
    weigh: &dyn Fn(&Key<'_>, &Current<'_>) -> i64,
) -> Result<(Committed, i64), Error> {
    free_replaced_nodes(store);

    let mut weight = 0;
    let mut wakeups = Vec::new();
    let outcome = protocol::attempt(store, worker, keys.len, demand, |worker, space| {
        weight = 0;
        wakeups.clear();
        try_commit(store, worker, keys, space, &mut |at, current| {
            weight += weigh(&keys.get(at), current);
            if !store.blocked.is_empty() {
                wakeups.extend(DELETE.wakeups(store, current.is_stream()).into_iter().map(|wakeup| (at, wakeup)));
            }
        })
    })?;
    let Outcome::Done(committed) = outcome else { unreachable!("a delete needs no memory, and overwrites no key") };

    for (at, wakeup) in wakeups {
        store.blocked.wake(&keys.get(at), &wakeup);
    }
    after_commit(store, worker);
    version_gc::settle_own(store, worker, committed.changed);
    Ok((committed, weight))
}

/// Makes one attempt. It calls `on_delete` with the position and the state of each key that it is about to delete.
fn try_commit(
    store: &EngineState,
    worker: &mut Worker,
    keys: Keys<'_>,
    mut space: Space,
    on_delete: &mut dyn FnMut(usize, &Current<'_>),
) -> Result<Committed, CommitAbort> {
    let guard = worker.reader.pin();
    let index = store.index_of(keys.database);
    let root = index.newest(&guard);

    let hashed: Vec<Hashed<'_>> = (0..keys.len).map(|at| index.hash((keys.name)(at))).collect();
    let (mut buckets, bucket_of) = index.lock_many(root, &hashed, &guard).ok_or_else(request_thread::give_up)?;
    drop(hashed);
    buckets.shrink_to_fit();
    let locks = Locks { buckets, bucket_of };

    // Find the keys that have a value. A repeated key still counts each time.
    let roots = Roots::one(index, root);
    let mut preconditions = CommitPreconditions::new(store, roots, worker.unchanged, worker.is_applying, &guard);
    let now = preconditions.now;
    let is_queued = preconditions.is_queued;
    let mut is_deleted = vec![false; keys.len];
    let mut found = 0;
    let mut journal = BatchSize::EMPTY;
    locks.each_key(index, keys, &guard, |at, key, bucket| {
        let current = Located::find(index, bucket, key, now, &guard);
        if current.alive.is_some() {
            is_deleted[at] = true;
            found += 1;
            journal = journal.delete(key.key().len());
            preconditions.earliest_expiry = preconditions.earliest_expiry.or(current.expiry());
        }
    });
    if found == 0 {
        return preconditions.finish_without_changes();
    }
    let journal_bytes = if is_queued { journal.timed().bytes() } else { 0 };
    large_commit::reserve_tombstones(found, journal_bytes)?;

    // Install a version node for each key. Readers ignore the nodes until `commit` has a revision.
    let commit = Commit::new();
    let time_ms = store.version_time(now, worker.applied_time_ms);
    let mut delta = Delta::default();
    let mut changed = 0;
    locks.each_key(index, keys, &guard, |at, key, bucket| {
        if !is_deleted[at] {
            return;
        }
        let current = Located::find(index, bucket, key, now, &guard);
        let target = current.target.expect("a key with a value has a slot");
        if target.is_installed(&guard) {
            is_deleted[at] = false;
            return;
        }

        let change = DELETE.change(key.key(), time_ms);
        on_delete(at, &current.current);
        current.count(&change, delta.of(keys.database));
        target.install(change, Some(commit));
        changed += 1;
    });
    let Locks { buckets, bucket_of } = locks;
    drop(bucket_of);

    if is_queued {
        let deleted = (0..keys.len).filter(|at| is_deleted[*at]);
        let mut effects = deleted.map(|at| Effect::Delete { key: keys.get(at), reason: Reason::Asked });
        worker.encode_buffer.reserve(journal_bytes);
        space.encode_each(&mut worker.lane, &mut worker.encode_buffer, time_ms, &mut effects, &worker.mark);
    }

    let mut seq = preconditions.enter(&delta, &worker.writer, worker.number).inspect_err(|_| {
        worker.lane.discard();
        for bucket in &buckets {
            failpoint!(LargeDeleteNotUndone, break);
            bucket.each_installed(index, &guard, |target, key| target.undo(key, &guard, &mut worker.trash));
        }
        worker.trash.retire(commit.as_garbage());
    })?;
    let revision = seq.commit(&delta, is_queued.then_some(&mut worker.lane), |revision| commit.store(revision));
    seq.read_points(&mut worker.points);

    // Every key keeps its slot and its record for now, so pruning only schedules the key for `version_gc`.
    worker.points.retain_before(revision);
    store.settling.of(worker.number).reserve(changed);
    for (position, bucket) in buckets.iter().enumerate() {
        prefetch_installed(&buckets[position..], &guard);
        bucket.each_installed(index, &guard, |target, _| {
            target.set_revision(revision, &guard);
            prune_targets(store, keys.database, worker.number, [&target], &worker.points, &guard, &mut worker.trash);
        });
    }

    drop(buckets);
    worker.trash.retire(commit.as_garbage());
    Ok(Committed { revision, changed })
}
