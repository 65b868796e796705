//! Commits: the file where the order of commits and the index meet. Owns the steps and their order. What is decided on the way,
//! and by which conditions, is told by the caller; how versions are kept is the index's business, what a revision is
//! `commit_order`'s.
//!
//! | step | can it fail? |
//! |---|---|
//! | make room, in memory and in the journal | refused: nothing has happened |
//! | lock the homes of all keys read or written, by database and address | no |
//! | **decide** by the newest commits, at NOW | refused; nothing to do; or it takes more room than was made: unlock, again |
//! | build the records, find the slots, install nodes | no |
//! | SEQ: has a record judged alive expired? was the clock set? the store cleared? | take the nodes back; again, or refused |
//! | SEQ: does another store decide by now? | take the nodes back; refused |
//! | SEQ: is it to be queued by now, for someone who began to watch? | take the nodes back; again |
//! | SEQ: revision, queue, publish | no: this is the commit |
//! | settle each key, unlock, retire what went | no |
//!
//! *Short cut*: one key, and nobody reads below the newest (seen inside SEQ): no node; the slot takes the record at once.
//!
//! Since deciding comes after the locks, what was looked at holds until the commit: no conflict, no loop under contention. How
//! large a result is may show only then; it must not wait for room with locks held, so it begins again with what it needs.

use kvd_journal::{BatchSize, Encoded, Purpose, Reservation, Space};
use kvd_types::{Database, Databases, Effect, Error, Expiry, Key, Now, Revision};

use crate::command::current::{Current, Ends};
use crate::command::moment::Moment;
use crate::commit::faulty_steps;
use crate::commit::mutation::{Demand, Mutation};
use crate::commit::position::Position;
use crate::commit::queue::Batch;
use crate::commit::sequencer::Seq;
use crate::durability::flusher;
use crate::index::{Commit, Hashed, Home, Index, ReadPoints, Root, Target};
use crate::memory::reclaim::{Guard, Trash};
use crate::memory::version_gc;
use crate::planted::{self, Bug};
use crate::stats::Delta;
use crate::store::{Store, Worker};
use crate::{large_commit, rehash};

/// Keys that every commit settles beside its own, so that what transactions held back is freed in passing.
const SETTLED_IN_PASSING: usize = 4;

/// Buckets that every commit re-keys while keys are moving.
const MOVED_IN_PASSING: usize = 2;

/// What a commit did.
pub(crate) struct Committed {
    /// The commit's; if it changed nothing, LAST when that was seen.
    pub(crate) revision: Revision,
    /// Keys that were changed.
    pub(crate) changed: usize,
    /// Whether keys came or went, so that segments may have to grow or shrink.
    counted: bool,
}

/// Why a try ended without an answer, or with a refusal. Nothing has happened.
pub(crate) enum Stop {
    /// Time has passed that makes a difference, or the store was cleared: begin again.
    Again,
    /// It takes this much room: begin again with that.
    Short(Demand),
    Refused(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Refused(error)
    }
}

/// Whether what was decided has the room that it takes.
pub(crate) fn check_room(granted: &Demand, needed: Demand) -> Result<(), Stop> {
    if granted.covers(&needed) || planted::is_at_disk(Bug::RoomByEstimate) { Ok(()) } else { Err(Stop::Short(needed)) }
}

/// What is decided for keys of a commit, each by its position.
pub(crate) type Mutations<'c> = Vec<(usize, Mutation<'c>)>;

/// What has become of a commit.
pub(crate) enum Outcome {
    Done(Committed),
    /// Nothing has happened: it takes this much room.
    Short(Demand),
}

/// The commit of a single key, in this room. `decide` is called under the lock of its home, as often as it must begin again.
pub(crate) fn one<'c>(
    store: &Store,
    worker: &mut Worker,
    key: &'c Key<'_>,
    room: &Demand,
    decide: &mut impl FnMut(&Current<'_>, Moment, &Demand) -> Result<Option<Mutation<'c>>, Stop>,
) -> Result<Outcome, Error> {
    let hashed = store.hash(key);
    let outcome = attempt(store, worker, room, |worker, reservation| {
        try_one(store, worker, key, hashed, reservation, |current, moment| decide(current, moment, room))
    })?;
    if let Outcome::Done(committed) = &outcome {
        if committed.counted {
            resize(store.index_of(key.database()), worker, &[hashed]);
        }
        keep_house(store, worker);
    }
    Ok(outcome)
}

/// The commit of many keys: all change by one store. A key may be named more than once, and changed once.
pub(crate) fn many<'c>(
    store: &Store,
    worker: &mut Worker,
    keys: &[&'c Key<'_>],
    room: &Demand,
    decide: &mut impl FnMut(&[Current<'_>], Moment, &Demand) -> Result<Mutations<'c>, Stop>,
) -> Result<Outcome, Error> {
    let hashed: Vec<Hashed<'_>> = keys.iter().map(|key| store.hash(key)).collect();
    let database_of = |at: usize| keys[at].database();
    store.by_database(&hashed, database_of, |index, hashed| index.prefetch(hashed, &worker.reader.pin()));
    let (mut presized, mut tries) = (Vec::new(), 0);
    store.by_database(&hashed, database_of, |index, hashed| {
        let new_keys = room.puts.min(hashed.len());
        presized.extend(index.presize(new_keys, &worker.reader.pin(), &mut worker.trash).then_some((index, new_keys)));
    });
    let outcome = attempt(store, worker, room, |worker, reservation| {
        tries += 1;
        large_commit::check_tries(worker, keys.len(), tries)?;
        try_many(store, worker, keys, &hashed, reservation, |current, moment| decide(current, moment, room))
    });
    for (index, new_keys) in presized {
        index.end_presize(new_keys, &worker.reader.pin(), &mut worker.trash);
    }
    if let Ok(Outcome::Done(committed)) = &outcome {
        if committed.counted {
            store.by_database(&hashed, database_of, |index, hashed| resize(index, worker, hashed));
        }
        keep_house(store, worker);
    }
    outcome
}

/// A commit that changes nothing: a revision, and its place in the journal and in watches.
pub(crate) fn nothing(store: &Store, worker: &mut Worker) -> Result<(), Error> {
    let reservation = flusher::reserve(store, worker, BatchSize::EMPTY, Purpose::Delete)?;
    store.sequence.make_place();
    let reign = store.sequence.reign();
    let batch = batch(&mut worker.space, None, &[], reservation).marked(&worker.mark);
    let mut seq = store.sequence.enter();
    store.check_writable()?;
    seq.check_own(worker.is_applying)?;
    let batch = seq.queues().then_some(batch);
    worker.position = Position::new(reign, seq.commit(&Delta::default(), batch, |_| {}));
    drop(seq);
    keep_house(store, worker);
    Ok(())
}

/// Tries until there is an answer. Leaves in the worker what it must wait for: what was looked at was the newest, seen by readers
/// or not.
fn attempt(
    store: &Store,
    worker: &mut Worker,
    room: &Demand,
    mut try_it: impl FnMut(&mut Worker, Option<Reservation>) -> Result<Committed, Stop>,
) -> Result<Outcome, Error> {
    loop {
        let reservation = flusher::reserve(store, worker, room.journal, room.purpose)?;
        store.sequence.make_place();
        let reign = store.sequence.reign();
        match try_it(worker, reservation) {
            Ok(committed) => {
                worker.position = Position::new(reign, committed.revision);
                return Ok(Outcome::Done(committed));
            }
            Err(Stop::Again) => {}
            Err(Stop::Short(needed)) => return Ok(Outcome::Short(needed)),
            Err(Stop::Refused(error)) => {
                // Nothing that was looked at shows in these, and they must not wait for what will never be visible.
                let shows_nothing = matches!(error, Error::Closed | Error::JournalFailed | Error::OutcomeUnknown);
                if !shows_nothing && !planted::is_at_disk(Bug::RefusedAtOnce) {
                    // After the last look, and no later than that: see `flusher`.
                    worker.position = Position::new(reign, store.sequence.last());
                }
                return Err(error);
            }
        }
    }
}

fn try_one<'c>(
    store: &Store,
    worker: &mut Worker,
    key: &'c Key<'_>,
    hashed: Hashed<'_>,
    reservation: Option<Reservation>,
    decide: impl FnOnce(&Current<'_>, Moment) -> Result<Option<Mutation<'c>>, Stop>,
) -> Result<Committed, Stop> {
    let guard = worker.reader.pin();
    let index = store.index_of(key.database());
    let roots = Roots { first: (index, index.newest(&guard)), others: Vec::new() };
    let home = index.lock(roots.first.1, hashed, &guard);
    let now = store.sequence.now();
    let current = Current::find(index, &home, hashed, now, &guard);
    let Some(mutation) = decide(&current, store.moment(now))? else {
        let revision = last_under(store, &roots, worker.unchanged, &guard)?;
        return Ok(Committed { revision, changed: 0, counted: false });
    };
    let time_ms = store.version_time(now, worker.applied_time_ms);
    let (change, expiry) = (mutation.change(key.as_bytes(), time_ms), mutation.expiry());
    current.note_use(&change, hashed, &mut worker.uses);
    let batch =
        store.sequence.queues().then(|| batch(&mut worker.space, time_ms, &[mutation.effect(key, now)], reservation));
    let ends = Ends::NEVER.or(current.expiry());
    let has_durations = matches!(expiry, Some(Expiry::Elapsed(_)));
    let (is_queued, is_applied, unchanged) = (batch.is_some(), worker.is_applying, worker.unchanged);
    let premise = Premise { store, roots, unchanged, guard: &guard, now, ends, has_durations, is_queued, is_applied };
    let target = current.target.unwrap_or_else(|| {
        home.reserve(1, &guard);
        home.vacant(index, hashed, &guard)
    });
    let mut delta = Delta::default();
    current.count(&change, delta.of(key.database()));

    if target.is_plain() && !store.sequence.keeps_versions() {
        let mut seq = store.sequence.enter();
        premise.check(&mut seq, &delta)?;
        if !seq.keeps_versions() {
            let mut gone = None;
            let revision = seq.commit(&delta, batch, |revision| gone = target.replace(change, revision));
            drop(seq);
            let counted = target.account(index, expiry, &guard);
            drop(home);
            if let Some(record) = gone {
                worker.trash.retire(record.into_garbage());
            }
            return Ok(Committed { revision, changed: 1, counted });
        }
        // Someone began to read in between: with a node after all.
    }
    target.install(change, None);
    let mut seq = store.sequence.enter();
    if let Err(stop) = premise.check(&mut seq, &delta) {
        drop(seq);
        target.undo(&guard, &mut worker.trash);
        return Err(stop);
    }
    let revision = seq.commit(&delta, batch, |revision| target.set_revision(revision, &guard));
    seq.read_points(&mut worker.points);
    settle_target(store, index.database, &worker.points, &mut worker.trash, &target, &guard);
    let counted = target.account(index, expiry, &guard);
    Ok(Committed { revision, changed: 1, counted })
}

fn try_many<'c>(
    store: &Store,
    worker: &mut Worker,
    keys: &[&'c Key<'_>],
    hashed: &[Hashed<'_>],
    reservation: Option<Reservation>,
    decide: impl FnOnce(&[Current<'_>], Moment) -> Result<Mutations<'c>, Stop>,
) -> Result<Committed, Stop> {
    let guard = worker.reader.pin();
    let (roots, homes, home_of) = lock_many(store, keys, hashed, &guard)?;
    let index_of = |at: usize| store.index_of(keys[at].database());
    let now = store.sequence.now();
    let find = |at: usize| -> Current<'_> { Current::find(index_of(at), &homes[home_of[at]], hashed[at], now, &guard) };
    let mut current: Vec<Current<'_>> = (0..keys.len()).map(find).collect();
    let mutations = decide(&current, store.moment(now))?;
    if mutations.is_empty() {
        let revision = last_under(store, &roots, worker.unchanged, &guard)?;
        return Ok(Committed { revision, changed: 0, counted: false });
    }

    // New keys need slots: all are made sure of first, since that may move words, and then every slot is looked for again.
    let mut new_keys = vec![0; homes.len()];
    for (at, _) in mutations.iter().filter(|(at, _)| current[*at].target.is_none()) {
        new_keys[home_of[*at]] += 1;
    }
    for (home, new_keys) in homes.iter().zip(&new_keys) {
        home.reserve(*new_keys, &guard);
    }
    for (at, _) in mutations.iter().filter(|(at, _)| new_keys[home_of[*at]] > 0) {
        current[*at] = find(*at);
    }

    let commit = Commit::new();
    let time_ms = store.version_time(now, worker.applied_time_ms);
    let mut delta = Delta::default();
    let is_queued = store.sequence.queues();
    let mut effects = Vec::with_capacity(if is_queued { mutations.len() } else { 0 });
    let mut targets: Vec<(Target<'_>, Option<Expiry>, &Index)> = Vec::with_capacity(mutations.len());
    for (at, mutation) in mutations {
        let (change, expiry) = (mutation.change(keys[at].as_bytes(), time_ms), mutation.expiry());
        current[at].note_use(&change, hashed[at], &mut worker.uses);
        if is_queued && !faulty_steps::is_forgotten(&mutation) {
            effects.push(mutation.effect(keys[at], now));
        }
        current[at].count(&change, delta.of(keys[at].database()));
        // Each slot is taken before the next is looked for: two new keys of one bucket can't get the same.
        let home = &homes[home_of[at]];
        let target = current[at].target.take().unwrap_or_else(|| home.vacant(index_of(at), hashed[at], &guard));
        target.install(change, Some(commit));
        targets.push((target, expiry, index_of(at)));
    }
    let batch = is_queued.then(|| batch(&mut worker.space, time_ms, &effects, reservation).marked(&worker.mark));

    let judged = if worker.expired_meanwhile.is_some() { &[] } else { &current[..] };
    let ends = judged.iter().map(Current::expiry).fold(Ends::NEVER, Ends::or);
    let has_durations = targets.iter().any(|(_, expiry, _)| matches!(expiry, Some(Expiry::Elapsed(_))));
    let (is_applied, unchanged) = (worker.is_applying, worker.unchanged);
    let premise = Premise { store, roots, unchanged, guard: &guard, now, ends, has_durations, is_queued, is_applied };
    let mut seq = store.sequence.enter();
    if let Err(stop) = premise.check(&mut seq, &delta) {
        drop(seq);
        targets.iter().for_each(|(target, ..)| target.undo(&guard, &mut worker.trash));
        worker.trash.retire(commit.as_garbage());
        return Err(stop);
    }
    let revision = seq.commit(&delta, batch, |revision| commit.store(revision));
    let committed_at = seq.now();
    seq.read_points(&mut worker.points);
    if let Some(expired) = &mut worker.expired_meanwhile {
        *expired = large_commit::expired_by(committed_at, keys, &current);
    }
    let mut counted = false;
    for (target, expiry, index) in &targets {
        target.set_revision(revision, &guard);
        settle_target(store, index.database, &worker.points, &mut worker.trash, target, &guard);
        counted |= target.account(index, *expiry, &guard);
    }
    drop(homes);
    worker.trash.retire(commit.as_garbage());
    Ok(Committed { revision, changed: targets.len(), counted })
}

/// The roots that a commit began under, one for each database of its keys.
struct Roots<'g> {
    /// Apart from the others, so that a commit in one database allocates nothing.
    first: (&'g Index, &'g Root),
    others: Vec<(&'g Index, &'g Root)>,
}

impl Roots<'_> {
    fn are_newest(&self, guard: &Guard<'_>) -> bool {
        let is_newest = |(index, root): &(&Index, &Root)| index.is_newest(root, guard);
        is_newest(&self.first) && (self.others.iter().all(is_newest) || planted::is(Bug::OtherRootsNotChecked))
    }
}

/// Locks the homes of all keys, the lowest database first. The last result tells for each key which home it has.
fn lock_many<'g>(
    store: &'g Store,
    keys: &[&Key<'_>],
    hashed: &[Hashed<'_>],
    guard: &'g Guard<'_>,
) -> Result<(Roots<'g>, Vec<Home<'g>>, Vec<usize>), Stop> {
    let index = store.index_of(keys.first().map_or(Database::ZERO, |key| key.database()));
    if keys.iter().all(|key| key.database() == index.database) {
        let root = index.newest(guard);
        let (homes, home_of) = index.lock_many(root, hashed, guard);
        return Ok((Roots { first: (index, root), others: Vec::new() }, homes, home_of));
    }
    let (mut roots, mut homes, mut home_of) = (Vec::new(), Vec::new(), vec![0; keys.len()]);
    let database_of = |at: usize| keys[at].database();
    store.by_database(hashed, database_of, |index, hashed| {
        let root = index.newest(guard);
        let (own_homes, own_home_of) = index.lock_many(root, hashed, guard);
        let positions = (0..keys.len()).filter(|at| database_of(*at) == index.database);
        positions.zip(own_home_of).for_each(|(at, home)| home_of[at] = homes.len() + home);
        homes.extend(own_homes);
        roots.push((index, root));
    });
    let roots = Roots { first: roots.remove(0), others: roots };
    // A clear changes its roots one by one inside SEQ. Not even a read or a refusal may come of a mix of old and new ones.
    let seq = store.sequence.enter();
    let are_newest = roots.are_newest(guard);
    drop(seq);
    if are_newest { Ok((roots, homes, home_of)) } else { Err(Stop::Again) }
}

/// What a commit relies on that others may have changed by the time it is inside SEQ.
struct Premise<'a> {
    store: &'a Store,
    roots: Roots<'a>,
    /// As in [`Worker`].
    unchanged: Option<(Databases, Revision)>,
    guard: &'a Guard<'a>,
    /// When it was judged: its batch has times by the system clock as it stood then.
    now: Now,
    /// When the first of the keys that were judged alive goes by itself.
    ends: Ends,
    /// It gives a key a duration.
    has_durations: bool,
    /// It has a batch to be queued, which it has not if nobody watched when it began.
    is_queued: bool,
    /// It is another store's.
    is_applied: bool,
}

impl Premise<'_> {
    /// Whether the commit may go on. Inside SEQ.
    fn check(&self, seq: &mut Seq<'_>, delta: &Delta) -> Result<(), Stop> {
        self.store.check_writable()?;
        seq.check_own(self.is_applied)?;
        let now = seq.now();
        let has_ended = self.ends.is_past(now);
        let is_clock_set = now.offset_ms != self.now.offset_ms;
        let is_missed = seq.queues() && !self.is_queued;
        if has_ended || is_clock_set || is_missed || !self.roots.are_newest(self.guard) {
            return Err(Stop::Again);
        }
        if let Some(unchanged) = self.unchanged {
            seq.check_unchanged(unchanged)?;
        }
        for part in delta.parts().filter(|part| part.database != Database::ZERO) {
            if !self.is_applied {
                self.store.in_use.check_allowed(part.database)?;
            }
            self.store.in_use.add(part.database);
        }
        if self.has_durations {
            seq.note_duration();
        }
        Ok(())
    }
}

/// A commit as the journal and who watches have it, encoded before it has a revision.
fn batch(space: &mut Space, time_ms: Option<u64>, effects: &[Effect<'_>], reservation: Option<Reservation>) -> Batch {
    let encoded = Encoded::within(space, time_ms, effects).expect("a size that is too large was refused before");
    Batch::new(encoded, reservation)
}

/// LAST, for an answer that nothing was to do. Begins again if a database was cleared since its root was found: keys may be back
/// by then.
fn last_under(
    store: &Store,
    roots: &Roots<'_>,
    unchanged: Option<(Databases, Revision)>,
    guard: &Guard<'_>,
) -> Result<Revision, Stop> {
    let last = store.sequence.last(); // before the roots: a clear that it counts is seen
    if let Some(unchanged) = unchanged {
        store.sequence.enter().check_unchanged(unchanged)?;
    }
    if roots.are_newest(guard) { Ok(last) } else { Err(Stop::Again) }
}

/// Settles one key after its commit, under the lock of its home.
fn settle_target(
    store: &Store,
    database: Database,
    points: &ReadPoints,
    trash: &mut Trash,
    target: &Target<'_>,
    guard: &Guard<'_>,
) {
    // A key that had more than one version waits already, unless they were kept as history alone.
    if let Some(revision) = target.settle(points, guard, trash)
        && (target.is_plain() || points.history > 0)
    {
        store.settling.note(revision, database, target.hash());
    }
    if points.history > 0
        && let Some(revision) = target.deleted_at(guard)
    {
        store.history.note_deleted(revision, database, target.hash());
    }
}

/// Grows or shrinks the segments of keys that came or went, when no lock is held any more.
pub(crate) fn resize(index: &Index, worker: &mut Worker, counted: &[Hashed<'_>]) {
    index.resize_due(counted, &worker.reader.pin(), &mut worker.trash);
}

/// What comes after a commit, when no lock is held any more.
pub(crate) fn keep_house(store: &Store, worker: &mut Worker) {
    if store.sequence.queues() {
        store.waiting.ring(&store.sequence);
    }
    version_gc::settle_due(store, worker, SETTLED_IN_PASSING);
    version_gc::forget_due(store, worker);
    rehash::move_some(store, worker, MOVED_IN_PASSING);
}
