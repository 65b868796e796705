//! The commit protocol, which connects the sequencer (SEQ) and the index. The caller supplies a `decide` function that
//! evaluates conditions and chooses the mutations.
//!
//! | Step | On failure |
//! |---|---|
//! | Reserve memory and journal space | Reject; nothing has changed |
//! | Lock the home buckets of all keys read or written, by database and address | A request thread gives up |
//! | Call `decide` on the newest versions, at NOW | Reject, finish without changes, reserve more, or remove expired keys |
//! | Build the records, find the slots, install version nodes | Cannot fail |
//! | In SEQ: check that no key read has expired, and that there was no clock change or clear | Undo the nodes; retry or reject |
//! | In SEQ: check that the store is not a follower, and that its access mode admits the writer | Undo the nodes; reject |
//! | In SEQ: check that no last attempt excludes the commit, and no new watch has turned on queueing | Undo the nodes; retry |
//! | In SEQ: assign the revision, queue, publish | Cannot fail; this is the commit point |
//! | Prune each key's old versions, unlock, retire the garbage | Cannot fail |
//! | Wake the clients that wait for a changed collection | Cannot fail |
//!
//! `pass` takes these steps for commits of one key. If no reader needs the old version (checked in SEQ), their records go
//! straight into the slots, without version nodes. `large_delete` takes them for a delete of thousands of keys.
//!
//! `decide` runs under the bucket locks, so what it reads stays valid until the commit and contention causes no
//! retries. The size of the result may only be known at that point. A commit must not wait for capacity while it holds
//! locks, so it restarts with a larger reservation instead.

use kvd_failpoints::failpoint;
use kvd_journal::{BatchSize, Purpose};
use kvd_platform::prefetch;
use kvd_types::{Database, Error, Expiry, Key, Revision};

use crate::command::current::{Current, EarliestExpiry, Located};
use crate::command::moment::Moment;
use crate::commit::cleanup::{after_commit, free_replaced_nodes, prune_targets, resize};
use crate::commit::faulty_steps;
use crate::commit::last_attempt::{self, Retries};
use crate::commit::mutation::{CapacityDemand, Mutation};
use crate::commit::pass::{self, Pass};
use crate::commit::position::Position;
pub(crate) use crate::commit::preconditions::{CommitAbort, Committed};
use crate::commit::preconditions::{CommitPreconditions, Roots};
use crate::commit::queue::LaneWriter;
use crate::commit::sequencer::Writer;
use crate::durability::space::Space;
use crate::index::{
    Commit, CompactTarget, Hashed, HomeBucket, Index, PREFETCH_DISTANCE, ReadPoints, Target, prefetch_ahead,
};
use crate::large_commit;
use crate::memory::access_log::AccessLog;
use crate::memory::reclaim::{Guard, Trash};
use crate::request_thread;
use crate::stats::Delta;
use crate::store::{EngineState, Worker};

/// The buckets and records of more keys than this leave the CPU cache between the steps of a commit.
const CACHED_KEYS_MAX: usize = 1_024;

/// The number of keys that are pruned before they are counted. Counting is atomic, and so waits for all earlier writes to memory.
const PRUNED_KEYS: usize = 32;

/// Checks that the reserved capacity covers what the commit needs.
pub(crate) fn check_capacity(granted: &CapacityDemand, needed: CapacityDemand) -> Result<(), CommitAbort> {
    if granted.covers(&needed) || failpoint!(ReservationNotChecked) {
        Ok(())
    } else {
        Err(CommitAbort::NeedsCapacity(needed))
    }
}

/// Returns whether `mutation` overwrites a key that has expired. Such a key must first be removed in a commit of its own, or
/// watches and notifications would miss its expiry.
#[inline]
pub(crate) fn overwrites_expired(current: &Current<'_>, mutation: &Mutation<'_>) -> bool {
    current.has_expired() && !matches!(mutation, Mutation::Delete(_))
}

/// The mutations of a commit, each with the index of its key in the key list.
pub(crate) type Mutations<'c> = Vec<(usize, Mutation<'c>)>;

pub(crate) enum Outcome {
    Done(Committed),
    /// Nothing has changed, because the commit needs this larger reservation.
    NeedsCapacity(CapacityDemand),
    /// Nothing has changed, because these expired keys must be removed first.
    Expired(Vec<Key<'static>>),
}

/// Commits the single-key writes that `add_writes` adds to a pass. It is called once per attempt, with the capacity that is
/// reserved for the first write.
#[inline]
pub(crate) fn commit_pass<'k>(
    store: &EngineState,
    worker: &mut Worker,
    database: Database,
    demand: &CapacityDemand,
    mut add_writes: impl FnMut(&mut Pass<'_, 'k>, &CapacityDemand) -> Result<(), CommitAbort>,
) -> Result<Outcome, Error> {
    attempt(store, worker, 1, demand, |worker, space| {
        let granted = CapacityDemand { journal: space.granted(worker, demand.journal), ..*demand };
        pass::run(store, worker, database, space, |pass| add_writes(pass, &granted))
    })
}

/// Decides the changes of a multi-key commit. It is a trait object, so that all callers share one copy of [`commit_many`].
type DecideMany<'a, 'c> = dyn FnMut(&[Current<'_>], Moment, &CapacityDemand) -> Result<Mutations<'c>, CommitAbort> + 'a;

/// Commits changes to several keys atomically. A key may be listed more than once but may be changed only once.
pub(crate) fn commit_many<'c>(
    store: &EngineState,
    worker: &mut Worker,
    keys: &[&'c Key<'_>],
    demand: &CapacityDemand,
    decide: &mut DecideMany<'_, 'c>,
) -> Result<Outcome, Error> {
    free_replaced_nodes(store);
    let hashed: Vec<Hashed<'_>> = keys.iter().map(|key| store.hash(key)).collect();
    let database_of = |at: usize| keys[at].database();
    if keys.len() <= CACHED_KEYS_MAX {
        store.by_database(&hashed, database_of, |index, hashed| index.prefetch(hashed, &worker.reader.pin()));
    }

    let mut presized = Vec::new();
    store.by_database(&hashed, database_of, |index, hashed| {
        let new_keys = demand.puts.min(hashed.len());
        presized.extend(index.presize(new_keys, &worker.reader.pin(), &mut worker.trash).then_some((index, new_keys)));
    });

    let mut wakeups = Vec::new();
    let mut is_counted = false;
    let outcome = attempt(store, worker, keys.len(), demand, |worker, space| {
        let granted = CapacityDemand { journal: space.granted(worker, demand.journal), ..*demand };
        try_many(store, worker, keys, &hashed, space, &mut is_counted, |current, moment| {
            let mutations = decide(current, moment, &granted)?;
            wakeups.clear();
            if store.blocked.is_empty() {
                return Ok(mutations);
            }

            for (at, mutation) in &mutations {
                let of_key = mutation.wakeups(store, current[*at].is_stream());
                wakeups.extend(of_key.into_iter().map(|wakeup| (*at, wakeup)));
            }
            Ok(mutations)
        })
    });

    for (index, new_keys) in presized {
        index.end_presize(new_keys, &worker.reader.pin(), &mut worker.trash);
    }

    if let Ok(Outcome::Done(_)) = &outcome {
        for (at, wakeup) in wakeups {
            store.blocked.wake(keys[at], &wakeup);
        }
        if is_counted {
            store.by_database(&hashed, database_of, |index, hashed| resize(index, worker, hashed));
        }
        after_commit(store, worker);
    }
    outcome
}

/// Makes an empty commit, which gets a revision and appears in the journal and in watches.
pub(crate) fn commit_empty(store: &EngineState, worker: &mut Worker) -> Result<(), Error> {
    let mut space = Space::reserve(store, worker, BatchSize::EMPTY, Purpose::Delete)?;
    let leadership_epoch = store.sequencer.leadership_epoch();
    space.encode(&mut worker.lane, &mut worker.encode_buffer, None, &[], &[], &worker.mark);

    let mut seq = store.sequencer.enter();
    if let Err(error) = store.check_writable().and_then(|()| seq.check_role(worker.is_applying)) {
        drop(seq);
        worker.lane.discard();
        return Err(error);
    }
    let lane = seq.queues().then_some(&mut worker.lane);
    let revision = seq.commit(&Delta::default(), lane, |_| {});
    worker.position = Position::new(leadership_epoch, revision);
    drop(seq);

    // A store that queues nothing has left the batch behind.
    worker.lane.discard();
    after_commit(store, worker);
    Ok(())
}

/// Retries `try_commit` until it succeeds or fails permanently. The attempt may have read commits that are not visible yet,
/// so this sets `worker.position` to the position that the response must wait for.
#[inline]
pub(super) fn attempt(
    store: &EngineState,
    worker: &mut Worker,
    key_count: usize,
    demand: &CapacityDemand,
    mut try_commit: impl FnMut(&mut Worker, Space) -> Result<Committed, CommitAbort>,
) -> Result<Outcome, Error> {
    // A TTL must not count from a time that was frozen before the write arrived.
    if store.sequencer.clocks.is_frozen() && demand.journal != BatchSize::EMPTY && !failpoint!(FrozenTimeNotChecked) {
        last_attempt::wait_unless_owner(store, worker)?;
    }

    let mut retries = Retries::default();
    loop {
        let space = Space::reserve(store, worker, demand.journal, demand.purpose)?;
        let leadership_epoch = store.sequencer.leadership_epoch();
        match try_commit(worker, space) {
            Ok(committed) => {
                worker.position = Position::new(leadership_epoch, committed.revision);
                return Ok(Outcome::Done(committed));
            }
            Err(CommitAbort::Retry) => retries.note_failure(store, worker, key_count)?,
            // This counts as for a small commit, so that one last attempt does not cause the next.
            Err(CommitAbort::Excluded) => retries.note_failure(store, worker, 1)?,
            Err(CommitAbort::NeedsCapacity(needed)) => return Ok(Outcome::NeedsCapacity(needed)),
            Err(CommitAbort::Expired(keys)) => return Ok(Outcome::Expired(keys)),
            Err(CommitAbort::Rejected(error)) => {
                // These errors reveal no data, and must not wait for commits that will never become visible.
                let reveals_no_data =
                    matches!(error, Error::Closed | Error::JournalFailed | Error::OutcomeUnknown | Error::NotLeader);
                if !reveals_no_data && !failpoint!(RefusedAtOnce) {
                    // The error may depend on commits that are not visible yet, so the response waits for the newest
                    // revision as of now.
                    worker.position = Position::new(leadership_epoch, store.sequencer.last());
                }
                return Err(error);
            }
        }
    }
}

/// Makes one attempt at a multi-key commit. Sets `is_counted` if the commit has added or removed keys, so that segments may need
/// resizing.
fn try_many<'c>(
    store: &EngineState,
    worker: &mut Worker,
    keys: &[&'c Key<'_>],
    hashed: &[Hashed<'_>],
    mut space: Space,
    is_counted: &mut bool,
    decide: impl FnOnce(&[Current<'_>], Moment) -> Result<Mutations<'c>, CommitAbort>,
) -> Result<Committed, CommitAbort> {
    let guard = worker.reader.pin();
    let (roots, buckets, bucket_of) = lock_many(store, keys, hashed, &guard)?;
    let preconditions = CommitPreconditions::new(store, roots, worker.unchanged, worker.is_applying, &guard);
    let now = preconditions.now;
    let is_queued = preconditions.is_queued;
    let mut locked = LockedKeys::look_up(store, keys, hashed, buckets, bucket_of, preconditions, &guard);

    let mutations = decide(&locked.current, store.moment(now))?;
    if mutations.is_empty() {
        return locked.preconditions.finish_without_changes();
    }
    locked.reserve(&mutations);

    // Install a version node for each key, and encode its effect. Readers ignore the nodes until `commit` has a revision.
    let commit = Commit::new();
    let time_ms = store.version_time(now, worker.applied_time_ms);
    let mut whole_strings = Vec::new();
    let mut install = |(at, mutation): (usize, Mutation<'c>)| {
        locked.install(at, &mutation, commit, time_ms, &mut worker.access_log);
        if !is_queued || faulty_steps::is_forgotten(&mutation) {
            return None;
        }
        whole_strings.extend(mutation.keep_for_watches(store, keys[at], now, 0));
        Some(mutation.effect(keys[at], now))
    };
    if large_commit::is_streamed(store, &mutations, is_queued) {
        let mut effects = large_commit::drain(store, mutations).filter_map(install);
        if is_queued {
            space.encode_each(&mut worker.lane, &mut worker.encode_buffer, time_ms, &mut effects, &worker.mark);
        } else {
            effects.for_each(drop);
        }
    } else {
        let mut effects = Vec::with_capacity(if is_queued { mutations.len() } else { 0 });
        for mutation in mutations {
            if let Some(effect) = install(mutation) {
                effects.push(effect);
            }
        }
        if is_queued {
            space.encode(&mut worker.lane, &mut worker.encode_buffer, time_ms, &effects, &whole_strings, &worker.mark);
        }
    }

    let revision = locked.publish(
        commit,
        &worker.writer,
        worker.number,
        &mut worker.lane,
        &mut worker.points,
        &mut worker.trash,
    )?;
    *is_counted |= locked.prune(revision, worker.number, &worker.points, &mut worker.trash);

    let changed = locked.changed.len();
    drop(locked);
    worker.trash.retire(commit.as_garbage());
    Ok(Committed { revision, changed })
}

/// The state of one attempt at a multi-key commit. Dropping it unlocks the keys. A parameter `at` is a position in `keys`.
struct LockedKeys<'g> {
    store: &'g EngineState,
    keys: &'g [&'g Key<'g>],
    hashed: &'g [Hashed<'g>],
    guard: &'g Guard<'g>,
    buckets: Vec<HomeBucket<'g>>,
    /// The position in `buckets` of each key's bucket.
    bucket_of: Vec<usize>,
    preconditions: CommitPreconditions<'g>,
    current: Vec<Current<'g>>,
    /// The slot of each key. A new key has none until its version node is installed.
    targets: Vec<Option<CompactTarget<'g>>>,
    /// The position and the sweep time of each key that has a version node.
    changed: Vec<(usize, Option<Expiry>)>,
    delta: Delta,
}

impl<'g> LockedKeys<'g> {
    /// Finds the state and the slot of each key in its locked bucket.
    #[inline]
    fn look_up(
        store: &'g EngineState,
        keys: &'g [&'g Key<'g>],
        hashed: &'g [Hashed<'g>],
        buckets: Vec<HomeBucket<'g>>,
        bucket_of: Vec<usize>,
        preconditions: CommitPreconditions<'g>,
        guard: &'g Guard<'g>,
    ) -> Self {
        let mut locked = LockedKeys {
            store,
            keys,
            hashed,
            guard,
            buckets,
            bucket_of,
            preconditions,
            current: Vec::new(),
            targets: Vec::new(),
            changed: Vec::new(),
            delta: Delta::default(),
        };
        (locked.current, locked.targets) = (0..keys.len()).map(|at| locked.find(at)).unzip();
        locked
    }

    /// Reserves the slots of all new keys at once. That can move entries, so it looks up the other keys of those buckets again.
    #[inline]
    fn reserve(&mut self, mutations: &Mutations<'_>) {
        self.changed = Vec::with_capacity(mutations.len());
        if self.targets.iter().all(Option::is_some) {
            return;
        }

        let mut new_keys = vec![0; self.buckets.len()];
        for (at, _) in mutations.iter().filter(|(at, _)| self.targets[*at].is_none()) {
            new_keys[self.bucket_of[*at]] += 1;
        }
        for (bucket, new_keys) in self.buckets.iter().zip(&new_keys) {
            failpoint!(SlotsReservedPerKey, break);
            bucket.reserve(*new_keys, self.guard);
        }

        for at in 0..self.keys.len() {
            if self.targets[at].is_some() && new_keys[self.bucket_of[at]] > 0 {
                (self.current[at], self.targets[at]) = self.find(at);
            }
        }
    }

    /// Builds the record of one mutation, and installs it in a version node of `commit`.
    #[inline(always)]
    fn install(
        &mut self,
        at: usize,
        mutation: &Mutation<'_>,
        commit: &Commit,
        time_ms: Option<u64>,
        access_log: &mut AccessLog,
    ) {
        self.prefetch_after(at);
        let key = self.keys[at];
        let hashed = self.hashed[at];
        let change = mutation.change(key.as_bytes(), time_ms);
        let sweep_time = mutation.sweep_time(self.preconditions.now);
        self.preconditions.has_durations |= matches!(mutation.expiry(), Some(Expiry::Elapsed(_)));
        self.current[at].record_access(&change, hashed, access_log);
        self.current[at].count(&change, self.delta.of(key.database()));

        // Fill each slot before searching for the next, so that two new keys in one bucket cannot get the same slot.
        let bucket = self.bucket(at);
        failpoint!(SlotsReservedPerKey, bucket.reserve(usize::from(self.targets[at].is_none()), self.guard));
        let target = match self.targets[at] {
            Some(target) => bucket.expand(self.index(at), hashed, target),
            None => bucket.vacant(self.index(at), hashed, self.guard),
        };
        self.targets[at] = Some(target.compact());
        target.install(change, Some(commit));
        self.changed.push((at, sweep_time));
    }

    /// Gives `commit` its revision under the sequencer lock, and copies the read points. If a precondition fails, it removes the
    /// version nodes instead.
    #[inline]
    fn publish(
        &mut self,
        commit: &'static Commit,
        writer: &Writer,
        worker_number: usize,
        lane: &mut LaneWriter,
        points: &mut ReadPoints,
        trash: &mut Trash,
    ) -> Result<Revision, CommitAbort> {
        let expiries = self.current.iter().map(Current::expiry);
        self.preconditions.earliest_expiry = expiries.fold(EarliestExpiry::NEVER, EarliestExpiry::or);

        let mut seq = self.preconditions.enter(&self.delta, writer, worker_number).inspect_err(|_| {
            lane.discard();
            failpoint!(UndoForgetsSlot, self.changed.remove(0));
            for (at, _) in &self.changed {
                self.target(*at).undo(self.hashed[*at], self.guard, trash);
            }
            trash.retire(commit.as_garbage());
        })?;

        if failpoint!(CommitKeyByKey) {
            for (at, _) in &self.changed {
                seq.commit(&Delta::default(), None, |revision| self.target(*at).set_revision(revision, self.guard));
                drop(seq);
                seq = self.store.sequencer.enter();
            }
        }
        let lane = self.preconditions.is_queued.then_some(lane);
        let revision = seq.commit(&self.delta, lane, |revision| commit.store(revision));
        seq.read_points(points);
        Ok(revision)
    }

    /// Prunes the old versions of the changed keys. Returns whether the commit has added or removed keys.
    #[inline]
    fn prune(&mut self, revision: Revision, worker_number: usize, points: &ReadPoints, trash: &mut Trash) -> bool {
        // Pruning retires a version node and a record for each key. Free `current` first, to lower the peak of memory use.
        self.current = Vec::new();
        trash.reserve(2 * self.changed.len() + 1);

        let mut is_counted = false;
        for group in self.changed.chunks(PRUNED_KEYS) {
            for (at, _) in group {
                self.prefetch_after(*at);
                let target = self.target(*at);
                target.set_revision(revision, self.guard);
                prune_targets(
                    self.store,
                    self.index(*at).database,
                    worker_number,
                    [&target],
                    points,
                    self.guard,
                    trash,
                );
            }
            for (at, sweep_time) in group {
                is_counted |= self.target(*at).account(self.index(*at), self.hashed[*at], *sweep_time, self.guard);
            }
        }
        is_counted
    }

    #[inline(always)]
    fn find(&self, at: usize) -> (Current<'g>, Option<CompactTarget<'g>>) {
        self.prefetch_after(at);
        let located =
            Located::find(self.index(at), self.bucket(at), self.hashed[at], self.preconditions.now, self.guard);
        (located.current, located.target.map(Target::compact))
    }

    #[inline(always)]
    fn index(&self, at: usize) -> &'g Index {
        self.store.index_of(self.keys[at].database())
    }

    #[inline(always)]
    fn bucket(&self, at: usize) -> &HomeBucket<'g> {
        &self.buckets[self.bucket_of[at]]
    }

    #[inline(always)]
    fn target(&self, at: usize) -> Target<'g> {
        let target = self.targets[at].expect("a changed key has a slot");
        self.bucket(at).expand(self.index(at), self.hashed[at], target)
    }

    /// Prefetches the keys that follow `at`, if the commit is too large for the CPU cache.
    #[inline(always)]
    fn prefetch_after(&self, at: usize) {
        if self.keys.len() > CACHED_KEYS_MAX {
            prefetch_ahead(&self.buckets, &self.bucket_of[at..], &self.hashed[at..], self.guard);
            if let Some(later) = self.keys.get(at + PREFETCH_DISTANCE) {
                prefetch(std::ptr::from_ref(*later).cast());
                prefetch(self.hashed[at + PREFETCH_DISTANCE].key().as_ptr());
            }
        }
    }
}

/// Locks the home buckets of all keys, in database order. The third result maps each key to the index of its bucket.
fn lock_many<'g>(
    store: &'g EngineState,
    keys: &[&Key<'_>],
    hashed: &[Hashed<'_>],
    guard: &'g Guard<'_>,
) -> Result<(Roots<'g>, Vec<HomeBucket<'g>>, Vec<usize>), CommitAbort> {
    let index = store.index_of(keys.first().map_or(Database::ZERO, |key| key.database()));
    if keys.iter().all(|key| key.database() == index.database) {
        let root = index.newest(guard);
        let (buckets, bucket_of) = index.lock_many(root, hashed, guard).ok_or_else(request_thread::give_up)?;
        return Ok((Roots::one(index, root), buckets, bucket_of));
    }

    let mut has_given_up = false;
    let mut roots = Vec::new();
    let mut buckets = Vec::new();
    let mut bucket_of = vec![0; keys.len()];
    let database_of = |at: usize| keys[at].database();
    store.by_database(hashed, database_of, |index, hashed| {
        let root = index.newest(guard);
        let Some((database_buckets, database_bucket_of)) = index.lock_many(root, hashed, guard) else {
            has_given_up = true;
            return;
        };
        let positions = (0..keys.len()).filter(|at| database_of(*at) == index.database);
        for (at, bucket) in positions.zip(database_bucket_of) {
            bucket_of[at] = buckets.len() + bucket;
        }
        buckets.extend(database_buckets);
        roots.push((index, root));
    });
    if has_given_up {
        return Err(request_thread::give_up().into());
    }
    let roots = Roots { first: roots.remove(0), others: roots };

    // A clear replaces its roots one at a time under the sequencer lock. No read or error may be based on a mix of old
    // and new roots.
    let seq = store.sequencer.enter();
    let are_newest = roots.are_newest(guard);
    drop(seq);
    if are_newest { Ok((roots, buckets, bucket_of)) } else { Err(CommitAbort::Retry) }
}
