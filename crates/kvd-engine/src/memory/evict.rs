//! Removing keys to make room: which ones, and when. An eviction is a commit like any other, with a revision and an effect, so
//! that the journal and watchers see it, and what a reader found missing stays missing. Owns the choice; how much room is to be
//! made is `memory_limit`'s, how often a key was used `frequency_sketch`'s.
//!
//! # The choice
//!
//! | step | |
//! |---|---|
//! | take what the workers have used since the last time, and count it | `access_log`, `frequency_sketch` |
//! | look at the next keys in order of hash, some 64 | a walk that goes round and round: each key has its turn |
//! | those go that bring the fewest hits for their bytes | frequency / bytes; of those that are hardly used the oldest first |
//!
//! New keys have had no time to be used. So of the keys looked at the youngest, by revision, count as used some more times
//! than they were: a key that nobody asks for again falls behind by itself as others come after it, and a scan through many keys
//! pushes out little but itself.
//!
//! The walk goes through all databases side by side. So their keys compete with each other, and a small database of keys that
//! are much used loses none.
//!
//! The choice is made under a lock, loads alone; the commit comes after it. A key that was written meanwhile stays.

use kvd_types::{Database, Error, Key, Reason, Revision};

use crate::command::current::Current;
use crate::commit::mutation::{Demand, Mutation};
use crate::commit::protocol::{self, Outcome};
use crate::index::{Index, Newest, Reordered, Version};
use crate::memory::policy::Chooser;
use crate::memory::usage::Memory;
use crate::rehash;
use crate::store::{Store, Worker};

/// Keys looked at in one step.
const CANDIDATES: usize = if cfg!(any(kvd_loom, kvd_shuttle)) { 4 } else { 64 };

/// Of so many keys looked at one goes.
const CANDIDATES_PER_VICTIM: usize = if cfg!(any(kvd_loom, kvd_shuttle)) { 2 } else { 16 };

/// Empty buckets in a row after which a step gives up: what is left of a store whose keys are gone.
const BUCKETS_AT_ONCE: usize = 4_096;

/// What a key takes of the index and of the allocator beside its record, in bytes.
const SLOT_BYTES: u64 = 24;

/// Of the keys looked at, the share of the youngest that are spared: 1 / 8.
const YOUNG_SHARE: usize = 8;

/// They are spared as if they had been used so much more. Not without end, or a large one would push out many: figures are in
/// decision 8.
const YOUNG_USES: f64 = 3.0;

/// From so many uses on a key is known by them, and its age says nothing more. If the oldest of these went first, of keys that
/// are asked for in turn each would go just before it is due: what stays is then always the same part of them.
const USES_KNOWN: u64 = 3;

/// Steps between two looks at what else is to be done: some tens of milliseconds.
const STEPS_AHEAD: usize = 1_024;

/// A key that is to go.
struct Victim {
    key: Key<'static>,
    /// The version that was judged; a newer one stays.
    revision: Revision,
}

/// A key that was looked at.
struct Candidate<'g> {
    database: Database,
    version: Version<'g>,
    /// The key's.
    hash: u64,
    /// How often it was used of late.
    uses: u64,
    bytes: u64,
}

impl Chooser {
    /// Looks at the next keys, and says which of them are to go.
    ///
    /// # Errors
    /// Keys are on their way to another order.
    fn choose(&mut self, store: &Store, worker: &mut Worker) -> Result<Vec<Victim>, Reordered> {
        let guard = worker.reader.pin();
        let (mut found, mut orders) = (Vec::new(), [None; Database::COUNT]);
        let mut candidates: Vec<Candidate<'_>> = Vec::with_capacity(CANDIDATES + 16);
        for _ in 0..BUCKETS_AT_ONCE {
            let (from, database) = self.hindmost(store).expect("a round begins when the one before ends");
            let index = store.index_of(database);
            // One order for the whole step: in another one a key could come twice.
            let is_keyed = *orders[database.index()].get_or_insert_with(|| index.is_keyed(Newest, &guard));
            self.from[database.index()] = index.walk(from, is_keyed, Newest, &mut found, &guard)?;
            candidates.extend(found.drain(..).map(|(_, version)| self.candidate(index, version)));
            let is_end = self.hindmost(store).is_none();
            if is_end {
                self.from.fill(Some(0));
            }
            // Not past the end: of a few keys none may come twice.
            if candidates.len() >= CANDIDATES || is_end && !candidates.is_empty() {
                break;
            }
        }
        Ok(least_useful(candidates).map(Victim::new).collect())
    }

    /// Where the walk that is furthest behind goes on; none when all have come to their end.
    fn hindmost(&self, store: &Store) -> Option<(u64, Database)> {
        store.in_use.iter().filter_map(|database| Some((self.from[database.index()]?, database))).min()
    }

    fn candidate<'g>(&self, index: &Index, version: Version<'g>) -> Candidate<'g> {
        let hash = index.hash(version.record.key()).fast();
        Candidate {
            database: index.database,
            version,
            hash,
            uses: self.frequency.of(hash),
            bytes: version.record.bytes() + SLOT_BYTES,
        }
    }
}

impl Victim {
    fn new(candidate: Candidate<'_>) -> Victim {
        let Version { record, revision } = candidate.version;
        Victim {
            key: Key::new(record.key().to_vec()).expect("was a key when it was stored").in_database(candidate.database),
            revision,
        }
    }
}

/// As good as random, and always the same for a key.
fn fraction(hash: u64) -> f64 {
    f64::from(hash as u16) / f64::from(u16::MAX)
}

/// Those of the candidates that bring the fewest hits for their bytes.
fn least_useful(mut candidates: Vec<Candidate<'_>>) -> impl Iterator<Item = Candidate<'_>> {
    candidates.sort_unstable_by_key(|candidate| candidate.version.revision);
    let len = candidates.len();
    let young_from = len - len / YOUNG_SHARE;
    let mut worth: Vec<(f64, Candidate<'_>)> = Vec::with_capacity(len);
    for (rank, candidate) in candidates.into_iter().enumerate() {
        // Less than a use.
        let among_equals =
            if candidate.uses < USES_KNOWN { rank as f64 / len as f64 } else { fraction(candidate.hash) };
        let spared = if rank >= young_from { YOUNG_USES } else { 0.0 };
        worth.push(((candidate.uses as f64 + spared + among_equals) / candidate.bytes as f64, candidate));
    }
    worth.sort_unstable_by(|one, other| one.0.total_cmp(&other.0));
    worth.into_iter().map(|(_, candidate)| candidate).take(len.div_ceil(CANDIDATES_PER_VICTIM))
}

/// Removes some keys. Returns whether there were any, and any are evicted here.
///
/// # Errors
/// Why the store takes no commit.
pub(crate) fn step(store: &Store, worker: &mut Worker) -> Result<bool, Error> {
    let Some(chooser) = store.eviction.chooser() else { return Ok(false) };
    let victims = loop {
        let mut chooser = store.eviction.learn(store.sequence.enter().totals().0.keys, chooser);
        let chosen = chooser.choose(store, worker);
        drop(chooser);
        match chosen {
            Ok(victims) => break victims,
            Err(Reordered) => {
                store.in_use.iter().for_each(|database| rehash::move_all_at(store, worker, database, Newest))
            }
        }
    };
    if victims.is_empty() {
        return Ok(false);
    }
    remove(store, worker, &victims).map(|()| true)
}

fn remove(store: &Store, worker: &mut Worker, victims: &[Victim]) -> Result<(), Error> {
    let keys: Vec<&Key<'_>> = victims.iter().map(|victim| &victim.key).collect();
    let demand = keys.iter().fold(Demand::NONE, |demand, key| demand.delete(key));
    // The answer of whoever makes room waits for its own commit, which comes after this one.
    let position = worker.position;
    // That is a condition of the writer's commit, not of this one.
    let (unchanged, expired) = (worker.unchanged.take(), worker.expired_meanwhile.take());
    let decide = &mut |current: &[Current<'_>], _, _: &_| {
        let is_judged = |(at, current): &(usize, &Current<'_>)| {
            current.newest.is_some_and(|newest| newest.revision == victims[*at].revision)
        };
        let judged = current.iter().enumerate().filter(is_judged);
        Ok(judged.map(|(at, _)| (at, Mutation::Delete(Reason::Evicted))).collect())
    };
    let outcome = protocol::many(store, worker, &keys, &demand, decide);
    (worker.position, worker.unchanged, worker.expired_meanwhile) = (position, unchanged, expired);
    let Outcome::Done(committed) = outcome? else { unreachable!("a delete takes no memory") };
    worker.counters.evicted(committed.changed);
    Ok(())
}

/// For a thread that serves no one: counts what was used, and evicts until some memory is free, so that writers need not. Returns
/// whether there is more to do.
pub(crate) fn ahead(store: &Store, worker: &mut Worker) -> bool {
    let Some(chooser) = store.eviction.chooser() else { return false };
    if store.sequence.follows() {
        return false;
    }
    drop(store.eviction.learn(store.sequence.enter().totals().0.keys, chooser));
    let max = store.memory_max.get();
    let target = max - store.eviction.slack(max);
    for _ in 0..STEPS_AHEAD {
        let memory = Memory::of(store, &mut worker.reader);
        // As in `memory_limit`: what is too much without any key is not made to fit by taking them all.
        if memory.used - memory.leaving() <= target || memory.staying() > target {
            return false;
        }
        // Refused when the store is closed, or its disk full or failed: then writes are refused, too, and are told why.
        if !matches!(step(store, worker), Ok(true)) {
            return false;
        }
        worker.trash.tidy();
    }
    true
}
