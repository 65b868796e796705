//! Applies replicated commits while this store serves reads and watches.
//!
//! No condition is evaluated, no commit is rejected for lack of memory, and nothing is evicted, so both stores hold the
//! same data at the same revision. As after a restart, a relative TTL becomes an absolute time that follows changes to
//! the system clock.

use std::borrow::Cow;
use std::{fmt, slice};

use arrayvec::ArrayVec;
use kvd_failpoints::failpoint;
use kvd_journal::EntryCommit;
use kvd_types::collections::{Damaged, Draft};
use kvd_types::{Collection, Database, Effect, Error, Expiry, Key, Kind, Revision, ValueRef};

use crate::command::current::Current;
use crate::command::{clear, paged};
use crate::commit::WRITES_MAX;
use crate::commit::mutation::{CapacityDemand, Mutation, Patch};
use crate::commit::protocol::{self, Committed, Outcome};
use crate::commit::string_delta::StringDelta;
use crate::index::{Hashed, Version};
use crate::memory::usage;
use crate::store::{Engine, EngineState, Worker};

/// The reason why a commit was not applied. No key has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotApplied {
    /// The commit does not have the next revision.
    OutOfOrder {
        next: Revision,
    },
    /// The commit deletes a key or edits a version that does not exist here, so the stores already differed.
    Diverged,
    Refused(Error),
}

impl std::error::Error for NotApplied {}

impl fmt::Display for NotApplied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NotApplied::OutOfOrder { next } => write!(f, "expected commit {next}"),
            NotApplied::Diverged => {
                f.write_str("the commit changes a value that does not exist: this store has diverged from its source")
            }
            NotApplied::Refused(error) => write!(f, "{error}"),
        }
    }
}

impl Engine {
    /// Applies a commit from another store, as reported by a [`Watch`](crate::Watch) on that store.
    ///
    /// Only one thread may apply commits. After the first call, this store rejects local writes. Call
    /// [`Engine::tick_to`] with the source store's time first.
    pub fn apply(&self, worker: &mut Worker, revision: Revision, effects: &[Effect<'_>]) -> Result<(), NotApplied> {
        apply_first(self.store(worker), worker, revision, effects, &[]).map(drop)
    }

    /// Like [`Engine::apply`], but history records `time_ms`, if given, in place of this store's time.
    pub fn apply_at(
        &self,
        worker: &mut Worker,
        revision: Revision,
        time_ms: Option<u64>,
        effects: &[Effect<'_>],
    ) -> Result<(), NotApplied> {
        worker.applied_time_ms = time_ms;
        let applied = self.apply(worker, revision, effects);
        worker.applied_time_ms = None;
        applied
    }

    /// Like [`Engine::apply_at`] for each of `commits`, but faster. A commit without a time gets `default_time_ms`. An error has
    /// the revision of the first commit that was not applied.
    pub fn apply_all(
        &self,
        worker: &mut Worker,
        commits: &[EntryCommit],
        default_time_ms: u64,
    ) -> Result<(), (Revision, NotApplied)> {
        let store = self.store(worker);
        for mut chunk in commits.chunks(WRITES_MAX) {
            prefetch(store, worker, chunk);

            while let [first, later @ ..] = chunk {
                // All commits of a pass have the same time.
                let later = &later[..later.iter().take_while(|commit| commit.time_ms == first.time_ms).count()];
                worker.applied_time_ms = first.time_ms.or(Some(default_time_ms));
                let applied = apply_first(store, worker, first.revision, &first.effects, later);
                worker.applied_time_ms = None;

                chunk = &chunk[1 + applied.map_err(|error| (first.revision, error))?..];
            }
        }
        Ok(())
    }
}

/// Prefetches the first key of each commit.
fn prefetch(store: &EngineState, worker: &mut Worker, commits: &[EntryCommit]) {
    let keys: ArrayVec<&Key<'_>, WRITES_MAX> =
        commits.iter().filter_map(|commit| commit.effects.first()?.key()).collect();
    let hashed: ArrayVec<Hashed<'_>, WRITES_MAX> = keys.iter().map(|key| store.hash(key)).collect();
    let guard = worker.reader.pin();
    store.by_database(&hashed, |at| keys[at].database(), |index, hashed| index.prefetch(hashed, &guard));
}

/// Applies a commit, and as many of the `later` ones as can join its pass. Returns the number of those.
fn apply_first(
    store: &EngineState,
    worker: &mut Worker,
    revision: Revision,
    effects: &[Effect<'_>],
    later: &[EntryCommit],
) -> Result<usize, NotApplied> {
    if !store.sequencer.follows() {
        store.sequencer.follow();
    }

    let next = Revision(store.sequencer.last().0 + 1);
    if revision != next {
        return Err(NotApplied::OutOfOrder { next });
    }

    worker.is_applying = true;
    let applied = match effects {
        [] => protocol::commit_empty(store, worker).map(|()| 0).map_err(NotApplied::Refused),
        [Effect::Clear(_), ..] => {
            clear::clear(store, worker, effects.iter().map(cleared).collect()).map(|_| 0).map_err(NotApplied::Refused)
        }
        [effect] => apply_pass(store, worker, revision, effect, later),
        _ => apply_many(store, worker, effects).map(|()| 0),
    };
    worker.is_applying = false;

    // A follower never refuses a commit, so it must keep pace with the freeing of memory in other ways.
    let joined = &later[..applied.clone()?];
    let mut memory_bytes = 0;
    let mut edited_bytes = 0;
    for effects in joined.iter().map(|commit| &commit.effects[..]).chain([effects]) {
        memory_bytes += demand(effects).memory_bytes;
        edited_bytes += effects.iter().map(edit_bytes).sum::<usize>();
    }
    store.heap.throttle(memory_bytes);
    usage::free_after_replay(store, worker, edited_bytes);
    applied
}

/// Applies the commit at `revision`, whose only effect is `first`, and the `later` commits that can join it. Returns the number
/// of those.
fn apply_pass(
    store: &EngineState,
    worker: &mut Worker,
    revision: Revision,
    first: &Effect<'_>,
    later: &[EntryCommit],
) -> Result<usize, NotApplied> {
    let database = key(first).database();
    let joining = later.iter().zip(revision.0 + 1..).map_while(|(commit, revision)| match &commit.effects[..] {
        [effect] if commit.revision.0 == revision && effect.key()?.database() == database => Some(effect),
        _ => None,
    });

    let outcome = protocol::commit_pass(store, worker, database, &demand(slice::from_ref(first)), |pass, _| {
        for (at, effect) in [first].into_iter().chain(joining.clone()).enumerate() {
            let hashed = store.hash(key(effect));
            let size = demand(slice::from_ref(effect)).journal;
            let current = match at {
                0 => Some(pass.lock(hashed)?),
                _ if pass.fits(size) => pass.try_lock(hashed),
                _ => None,
            };

            let Some(current) = current else { break };
            let Some(mutation) = mutation(store, effect, base_of(effect, &current)) else { break };
            pass.count(size);
            pass.add(key(effect), hashed, &current, mutation);
        }
        Ok(())
    });
    Ok(changed_keys(outcome)? - 1)
}

fn apply_many(store: &EngineState, worker: &mut Worker, effects: &[Effect<'_>]) -> Result<(), NotApplied> {
    let keys: Vec<&Key<'_>> = effects.iter().map(key).collect();
    let outcome =
        protocol::commit_many(store, worker, &keys, &demand(effects), &mut |current: &[Current<'_>], _, _: &_| {
            let mutation = |(effect, current): (_, &Current<'_>)| mutation(store, effect, base_of(effect, current));
            let mutations: Option<Vec<_>> = effects.iter().zip(current).map(mutation).collect();
            Ok(mutations.into_iter().flatten().enumerate().collect())
        });
    changed_keys(outcome).map(drop)
}

/// Returns the number of keys that a replicated commit has changed. It changes none if one of its effects does not fit.
fn changed_keys(outcome: Result<Outcome, Error>) -> Result<usize, NotApplied> {
    match outcome.map_err(NotApplied::Refused)? {
        Outcome::Done(Committed { changed: 0, .. }) => Err(NotApplied::Diverged),
        Outcome::Done(Committed { changed, .. }) => Ok(changed),
        Outcome::NeedsCapacity(_) | Outcome::Expired(_) => unreachable!("a replicated commit is never postponed"),
    }
}

/// Returns the version that a replicated effect changes, even if it has expired by this store's clock.
fn base_of<'g>(effect: &Effect<'_>, current: &Current<'g>) -> Option<Version<'g>> {
    let is_by_clock = matches!(effect, Effect::Patch { .. }) && failpoint!(BaseJudgedByOwnClock);
    if is_by_clock { current.alive } else { current.newest }
}

pub(crate) fn demand(effects: &[Effect<'_>]) -> CapacityDemand {
    effects.iter().fold(CapacityDemand::NONE, |demand, effect| match effect {
        Effect::Put { key, value, content_type, .. } => demand.put(key, value.len(), content_type.as_ref()),
        Effect::Patch { key, edits, .. } | Effect::Delta { key, edits, .. } => {
            demand.patch(key, edits.len(), edits.len(), true)
        }
        Effect::Delete { key, .. } => demand.delete(key),
        Effect::Clear(_) => demand,
    })
}

/// Returns the size of a patch's edits, or 0 for another effect.
pub(crate) fn edit_bytes(effect: &Effect<'_>) -> usize {
    if let Effect::Patch { edits, .. } = effect { edits.len() } else { 0 }
}

pub(crate) fn cleared(effect: &Effect<'_>) -> Database {
    let Effect::Clear(database) = effect else { unreachable!("a commit with a clear contains only clears") };
    *database
}

pub(crate) fn key<'e>(effect: &'e Effect<'_>) -> &'e Key<'e> {
    effect.key().expect("a clear is never mixed with key changes")
}

/// Returns the mutation for an effect on a key whose stored version is `stored`, or `None` if the effect does not fit it.
pub(crate) fn mutation<'e>(
    store: &EngineState,
    effect: &'e Effect<'_>,
    stored: Option<Version<'_>>,
) -> Option<Mutation<'e>> {
    Some(match effect {
        Effect::Put { value, content_type, expires_at_ms, .. } => Mutation::Put {
            value: Cow::Borrowed(value),
            content_type: content_type.as_ref().map(Cow::Borrowed),
            expiry: expires_at_ms.map(Expiry::Wall),
        },
        Effect::Patch { kind, base, edits, expires_at_ms, .. } => {
            let base = match base {
                Some(base) => Some(stored.filter(|version| version.revision == *base)?),
                None => None,
            };
            let collection = patched(store, base.map(|version| version.record.value_ref()), *kind, edits).ok()?;
            Mutation::Patch(Patch::new(base, collection, Cow::Borrowed(edits), expires_at_ms.map(Expiry::Wall)))
        }
        Effect::Delta { base, edits, expires_at_ms, .. } => {
            let base = stored.filter(|version| version.revision == *base)?;
            Mutation::Delta(Box::new(StringDelta::replayed(base, edits, *expires_at_ms).ok()?))
        }
        Effect::Delete { reason, .. } => stored.map(|_| Mutation::Delete(*reason))?,
        Effect::Clear(_) => unreachable!("a clear is never mixed with key changes"),
    })
}

/// Returns the collection that results from replaying `edits` on `before`. The base of a paged string can be a plain string.
pub(crate) fn patched(
    store: &EngineState,
    before: Option<ValueRef<'_>>,
    kind: Kind,
    edits: &[u8],
) -> Result<Collection, Damaged> {
    let mut draft = match before {
        None => Draft::new(kind, &store.account),
        Some(ValueRef::Collection(collection)) if collection.kind() == kind => Draft::after(collection, &store.account),
        Some(ValueRef::String(plain)) if kind == Kind::PagedString => {
            Draft::taking(paged::split(store, plain), &store.account)
        }
        Some(_) => return Err(Damaged("a patch changes a value of another type")),
    };
    draft.replay(edits)?;
    Ok(draft.finish().0)
}
