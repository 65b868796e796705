//! The engine API for a participant in a cross-partition write. The caller locks the keys and decides the effects. A
//! commit can carry a *mark*: opaque bytes that are stored with it in the log.

use std::borrow::Cow;
use std::sync::Arc;

use kvd_journal::{BatchSize, Purpose};
use kvd_types::{Databases, Effect, Entry, Error, Expiry, Key, Reply};

use crate::command::current::Current;
use crate::command::{clear, read};
use crate::commit::apply;
use crate::commit::last_attempt;
use crate::commit::mutation::{Mutation, Patch};
use crate::commit::position::Position;
use crate::commit::protocol::{self, CommitAbort, Outcome};
use crate::commit::sequencer::Visible;
use crate::commit::sequencer::Writer;
use crate::durability::space;
use crate::index::{Newest, Version};
use crate::memory::usage::Memory;
use crate::memory::{admit, limit};
use crate::store::{Engine, EngineState, Worker};

/// For a cross-partition write, a store may exceed its memory limit by the limit divided by this number. Recovery
/// tolerates a much larger excess.
const OVERDRAFT_SHARE: u64 = 32;

impl Engine {
    /// Reads a key at the newest commit or at the visible revision. Counts as an access for eviction, but not in the
    /// statistics.
    pub fn look(&self, worker: &mut Worker, key: &Key<'_>, is_newest: bool) -> Option<Entry> {
        let store = self.store(worker);
        worker.access_log.record(store.hash(key).fast());
        let guard = worker.reader.pin();
        let found = if is_newest {
            read::get_at(store, key, Newest, store.sequencer.now(), &guard)
        } else {
            read::get_at(store, key, Visible(&store.sequencer), store.sequencer.clocks.readers(), &guard)
        };
        found.map(|found| found.entry())
    }

    /// Returns the position that a response must wait for if it depends on all commits so far.
    pub fn newest_position(&self) -> Position {
        let sequencer = &self.parts().sequencer;
        Position::new(sequencer.leadership_epoch(), sequencer.last())
    }

    /// Frees memory and disk space for a write of `bytes` bytes, without reserving them. Returns the bytes available,
    /// or fails if memory or the disk is full.
    pub fn ensure_capacity(&self, worker: &mut Worker, bytes: u64) -> Result<u64, Error> {
        let store = self.store(worker);
        // The write counts its TTLs from the time that it reads next, which must not be frozen.
        last_attempt::wait_unless_owner(store, worker)?;
        if bytes > 0 {
            limit::ensure_capacity(store, worker, bytes)?;
            space::reserve(store, worker, BatchSize::EMPTY.put(0, bytes as usize, 0), Purpose::Write)?;
        }

        let free = match store.memory_max.get() {
            _ if self.is_disk_full() => 0,
            u64::MAX => u64::MAX,
            _ => Memory::of(store, &mut worker.reader).free_bytes(),
        };
        Ok(free.max(bytes))
    }

    /// Returns how many more bytes this store may use for a cross-partition write that frees more memory in other
    /// partitions. Returns `None` if there is no memory limit, or if the disk is full.
    pub fn overdraft(&self, worker: &mut Worker) -> Option<u64> {
        let store = self.store(worker);
        let max = store.memory_max.get();
        if max == u64::MAX || self.is_disk_full() {
            return None;
        }
        let memory = Memory::of(store, &mut worker.reader);
        Some(memory.max.saturating_add(store.total_memory_max() / OVERDRAFT_SHARE).saturating_sub(memory.used))
    }

    /// Commits `effects` with `mark`, even if they change nothing. The commit ignores the memory limit and may use the
    /// disk space reserved for deletes. A patch changes only the expiry of the key's collection.
    ///
    /// Returns the number of keys removed by a clear, and leaves the commit's position in `worker`. On error, nothing
    /// was changed.
    pub fn commit_marked(
        &self,
        worker: &mut Worker,
        effects: &[Effect<'_>],
        mark: Option<Arc<Vec<u8>>>,
    ) -> Result<u64, Error> {
        let store = self.store(worker);
        worker.mark = mark;

        let changed = worker.as_writer(Writer::Store, |worker| change(store, worker, effects));
        let committed = changed.and_then(|cleared| match cleared {
            Some(cleared) => Ok(cleared),
            None => protocol::commit_empty(store, worker).map(|()| 0),
        });

        worker.mark = None;
        worker.trash.submit_if_full();
        committed
    }
}

/// Commits `effects`, and returns the number of keys removed by a clear. Returns `None` if there was nothing to commit.
fn change(store: &EngineState, worker: &mut Worker, effects: &[Effect<'_>]) -> Result<Option<u64>, Error> {
    match effects {
        [] => Ok(None),
        [Effect::Clear(_), ..] => {
            let databases: Databases = effects.iter().map(apply::cleared).collect();
            if !store.in_use.iter().any(|database| databases.contains(database)) {
                return Ok(None);
            }
            let Reply::Cleared { deleted, .. } = clear::clear(store, worker, databases)? else {
                unreachable!("a clear returns a clear reply")
            };
            Ok(Some(deleted))
        }
        _ => {
            let keys: Vec<&Key<'_>> = effects.iter().map(apply::key).collect();
            let mut demand = apply::demand(effects);
            demand.purpose = Purpose::Delete;

            let mut removals = admit::ExpiryRemovals::default();
            loop {
                let decide = &mut |current: &[Current<'_>], _, _: &_| {
                    let mut mutations = Vec::new();
                    let mut expired = Vec::new();
                    for (at, effect) in effects.iter().enumerate() {
                        let Some(mutation) = mutation(store, effect, current[at].alive) else { continue };
                        if protocol::overwrites_expired(&current[at], &mutation) {
                            expired.push(keys[at].borrow().into_owned());
                        }
                        mutations.push((at, mutation));
                    }
                    if expired.is_empty() { Ok(mutations) } else { Err(CommitAbort::Expired(expired)) }
                };

                match protocol::commit_many(store, worker, &keys, &demand, decide)? {
                    Outcome::Done(committed) => return Ok((committed.changed > 0).then_some(0)),
                    Outcome::NeedsCapacity(_) => unreachable!("the commit needs no more capacity than it requested"),
                    Outcome::Expired(expired) => removals.remove(store, worker, &expired, keys.len())?,
                }
            }
        }
    }
}

/// Returns the mutation for an effect, or `None` if it needs a key that has expired or was evicted since it was read.
fn mutation<'e>(store: &EngineState, effect: &'e Effect<'_>, alive: Option<Version<'_>>) -> Option<Mutation<'e>> {
    let Effect::Patch { expires_at_ms, .. } = effect else { return apply::mutation(store, effect, alive) };
    // The caller's lock does not keep out the expiry of fields, so the base can be newer than the version that was read.
    let collection = alive?.record.collection()?.to_collection();
    let expiry = expires_at_ms.map(Expiry::Wall);
    Some(Mutation::Patch(Patch { adds_data: false, ..Patch::new(alive, collection, Cow::Borrowed(&[]), expiry) }))
}
