//! Size-aware, sampled LFU eviction. An eviction is an ordinary commit, so the journal and watches see it and an
//! evicted key stays missing. `limit` decides how much memory to free.
//!
//! Each step does the following:
//!
//! 1. Drain the workers' access logs (`access_log`) into the frequency sketch (`frequency_sketch`).
//! 2. Sample about 64 keys by continuing a cyclic scan in hash order.
//! 3. Evict the keys with the lowest frequency per byte. Among rarely used keys, the oldest go first.
//!
//! New keys have had no time to be accessed, so the newest keys in a sample get a frequency bonus. A key loses the
//! bonus as it ages, so a one-time scan over many keys evicts little except its own keys.
//!
//! All databases are sampled together. Their keys compete directly, so a small database of hot keys loses none.
//!
//! Under the volatile policy, only keys with an expiry are sampled. They can be rare, so the scan skips the segments that
//! have none.
//!
//! Victims are chosen with reads only, under the chooser's lock, and are committed afterwards. A key that was written
//! in between is not evicted.

use kvd_types::{Database, Error, Key, Reason, Revision};

use crate::command::current::Current;
use crate::commit::mutation::{CapacityDemand, Mutation};
use crate::commit::protocol::{self, Outcome};
use crate::commit::sequencer::Writer;
use crate::index::{Index, Newest, Reordered, Version};
use crate::memory::policy::Chooser;
use crate::memory::pool::PoolAccount;
use crate::memory::usage::Memory;
use crate::stats::Totals;
use crate::store::{EngineState, Worker};
use crate::{ordering, rehash};

/// The number of keys sampled in one step.
const CANDIDATES: usize = if cfg!(any(kvd_loom, kvd_shuttle)) { 4 } else { 64 };

/// One key is evicted for every this many sampled keys.
const CANDIDATES_PER_VICTIM: usize = if cfg!(any(kvd_loom, kvd_shuttle)) { 2 } else { 16 };

/// The maximum number of buckets scanned in one step, which bounds the work in an almost empty index.
const BUCKETS_AT_ONCE: usize = 4_096;

/// Keys with an expiry count as rare if fewer than one in this many keys has an expiry.
const SPARSE_SHARE: u64 = 256;

/// The index overhead per key, in bytes.
const SLOT_BYTES: u64 = 16;

/// The newest `1 / YOUNG_SHARE` of the sampled keys receive the frequency bonus.
const YOUNG_SHARE: usize = 8;

/// The frequency bonus for new keys. It is finite so that one large new key cannot displace many others. See decision
/// record 8 for measurements.
const YOUNG_USES: f64 = 3.0;

/// The access count from which eviction ties are broken by hash instead of by age. Under a cyclic access pattern,
/// evicting the oldest key would remove each key just before its next use, whereas ordering by hash retains a stable
/// subset of keys.
const USES_KNOWN: u64 = 3;

/// The maximum number of background eviction steps per call, which takes tens of milliseconds.
const STEPS_AHEAD: usize = 1_024;

/// The bytes that a store of a pool evicts before the next store has its turn.
const POOL_SLICE_BYTES: u64 = 1 << 20;

/// A key chosen for eviction.
struct Victim {
    key: Key<'static>,
    /// The revision that was sampled. The key is not evicted if it has been written since.
    revision: Revision,
    bytes: u64,
}

/// A key sampled for possible eviction.
struct Candidate<'g> {
    database: Database,
    version: Version<'g>,
    hash: u64,
    /// The estimated number of recent accesses.
    uses: u64,
    bytes: u64,
}

impl Chooser {
    /// Samples the next keys and returns those to evict. Fails if an index is being rehashed.
    fn choose(&mut self, store: &EngineState, worker: &mut Worker, totals: &Totals) -> Result<Vec<Victim>, Reordered> {
        let guard = worker.reader.pin();
        let mut found = Vec::new();
        let mut orders = [None; Database::COUNT];
        let mut candidates: Vec<Candidate<'_>> = Vec::with_capacity(CANDIDATES + 16);
        let is_volatile = store.eviction.is_volatile();
        let is_sparse = is_volatile && totals.expiring < totals.keys / SPARSE_SHARE;
        let mut scan_ends = 0;

        for scanned in 1.. {
            let (from, database) = self.slowest_scan(store).expect("the scan restarts as soon as it ends");
            let index = store.index_of(database);
            // Use one hash order for the whole step, or a key could be sampled twice.
            let is_keyed = *orders[database.index()].get_or_insert_with(|| index.is_keyed(Newest, &guard));
            let skipped = if is_sparse { index.skip_segment_without_expiries(from, &guard) } else { None };
            self.from[database.index()] = match skipped {
                Some(skipped) => skipped.next,
                None => index.scan(from, is_keyed, Newest, &mut found, &guard)?,
            };

            let evictable = found.drain(..).filter(|(_, version)| !is_volatile || version.record.expiry().is_some());
            candidates.extend(evictable.map(|(_, version)| self.candidate(index, version)));

            let is_end = self.slowest_scan(store).is_none();
            if is_end {
                self.from.fill(Some(0));
                scan_ends += 1;
            }
            // Do not wrap around, or a small store would yield the same key twice.
            if candidates.len() >= CANDIDATES || is_end && !candidates.is_empty() {
                break;
            }

            // A write is refused if no key is found, so the search for a key with an expiry must cover the whole store.
            let must_continue = is_volatile && candidates.is_empty();
            let is_exhausted = if must_continue { scan_ends == 2 } else { scanned >= BUCKETS_AT_ONCE };
            if is_exhausted {
                break;
            }
        }

        Ok(least_useful(candidates).map(Victim::new).collect())
    }

    /// Returns the position of the database scan that is furthest behind, or `None` if all scans have finished.
    fn slowest_scan(&self, store: &EngineState) -> Option<(u64, Database)> {
        store.in_use.iter().filter_map(|database| Some((self.from[database.index()]?, database))).min()
    }

    fn candidate<'g>(&self, index: &Index, version: Version<'g>) -> Candidate<'g> {
        let hash = index.hash(version.record.key()).fast();
        Candidate {
            database: index.database,
            version,
            hash,
            uses: self.frequency.estimate(hash),
            bytes: freed_bytes(version),
        }
    }
}

impl Victim {
    fn new(candidate: Candidate<'_>) -> Victim {
        let Version { record, revision } = candidate.version;
        Victim {
            key: Key::new(record.key().to_vec()).expect("stored keys are valid").in_database(candidate.database),
            revision,
            bytes: candidate.bytes,
        }
    }
}

/// Maps a hash to a pseudorandom number from 0 to 1 that is stable for each key.
fn fraction(hash: u64) -> f64 {
    f64::from(hash as u16) / f64::from(u16::MAX)
}

/// Returns the candidates with the lowest access frequency per byte.
fn least_useful(mut candidates: Vec<Candidate<'_>>) -> impl Iterator<Item = Candidate<'_>> {
    candidates.sort_unstable_by_key(|candidate| candidate.version.revision);
    let len = candidates.len();
    let young_from = len - len / YOUNG_SHARE;

    let mut scored: Vec<(f64, Candidate<'_>)> = Vec::with_capacity(len);
    for (rank, candidate) in candidates.into_iter().enumerate() {
        // Break ties between keys with equal access counts by adding a fraction between 0 and 1.
        let tie_breaker = if candidate.uses < USES_KNOWN { rank as f64 / len as f64 } else { fraction(candidate.hash) };
        let bonus = if rank >= young_from { YOUNG_USES } else { 0.0 };
        scored.push(((candidate.uses as f64 + bonus + tie_breaker) / candidate.bytes as f64, candidate));
    }

    scored.sort_unstable_by(|first, second| first.0.total_cmp(&second.0));
    scored.into_iter().map(|(_, candidate)| candidate).take(len.div_ceil(CANDIDATES_PER_VICTIM))
}

/// Returns whether the keys with an expiry add up to at least `bytes`. Stops reading as soon as they do.
pub(crate) fn has_expiring_bytes(store: &EngineState, worker: &mut Worker, bytes: u64) -> bool {
    let mut found_bytes = 0;
    for index in store.in_use.iter().map(|database| store.index_of(database)) {
        let mut next = Some(0);
        while let Some(from) = next
            && found_bytes < bytes
        {
            let guard = worker.reader.pin();
            if let Some(skipped) = index.skip_segment_without_expiries(from, &guard) {
                next = skipped.next;
                continue;
            }

            let mut found = Vec::new();
            match index.scan(from, index.is_keyed(Newest, &guard), Newest, &mut found, &guard) {
                Ok(after) => next = after,
                // The sum is unknown during a rehash, so let eviction try.
                Err(Reordered) => return true,
            }
            let expiring = found.iter().filter(|(_, version)| version.record.expiry().is_some());
            found_bytes += expiring.map(|(_, version)| freed_bytes(*version)).sum::<u64>();
        }
    }
    found_bytes >= bytes
}

/// Returns the memory that evicting a key frees.
fn freed_bytes(version: Version<'_>) -> u64 {
    version.record.bytes() + version.record.node_bytes() as u64 + SLOT_BYTES
}

/// Evicts a few keys, and continues until they add up to `bytes`. Returns `false` if eviction is disabled or no key was found.
/// Fails if the store rejects commits.
pub(crate) fn at_least(store: &EngineState, worker: &mut Worker, bytes: u64) -> Result<bool, Error> {
    let mut evicted_bytes = 0;
    while evicted_bytes <= bytes {
        match step(store, worker)? {
            0 => break,
            step_bytes => evicted_bytes += step_bytes,
        }
    }
    Ok(evicted_bytes > 0)
}

/// Evicts a few keys, and returns their size in bytes.
fn step(store: &EngineState, worker: &mut Worker) -> Result<u64, Error> {
    let Some(chooser) = store.eviction.chooser() else { return Ok(0) };
    let victims = loop {
        let totals = store.sequencer.enter().totals().0;
        if store.eviction.is_volatile() && totals.expiring == 0 {
            return Ok(0);
        }

        let mut chooser = store.eviction.refresh(totals.keys, chooser);
        let chosen = chooser.choose(store, worker, &totals);
        drop(chooser);
        match chosen {
            Ok(victims) => break victims,
            Err(Reordered) => {
                for database in store.in_use.iter() {
                    rehash::try_move_all_at(store, worker, database, Newest)?;
                }
            }
        }
    };

    if victims.is_empty() {
        return Ok(0);
    }
    remove(store, worker, &victims)?;
    Ok(victims.iter().map(|victim| victim.bytes).sum())
}

fn remove(store: &EngineState, worker: &mut Worker, victims: &[Victim]) -> Result<(), Error> {
    let keys: Vec<&Key<'_>> = victims.iter().map(|victim| &victim.key).collect();
    let demand = keys.iter().fold(CapacityDemand::NONE, |demand, key| demand.delete(key));

    // Save and restore the worker's commit position. The client's response must wait for its own commit, which follows
    // this eviction.
    let position = worker.position;
    // Suspend the worker's commit preconditions, because they apply to the client's write and not to this eviction.
    let unchanged = worker.unchanged.take();

    let mut expired_count = 0;
    let decide = &mut |current: &[Current<'_>], _, _: &_| {
        let is_unchanged = |(at, current): &(usize, &Current<'_>)| {
            current.newest.is_some_and(|newest| newest.revision == victims[*at].revision)
        };
        let evictable = current.iter().enumerate().filter(is_unchanged);
        let mut mutations = Vec::new();
        expired_count = 0;
        for (at, current) in evictable {
            expired_count += usize::from(current.has_expired());
            mutations
                .push((at, Mutation::Delete(if current.has_expired() { Reason::Expired } else { Reason::Evicted })));
        }
        Ok(mutations)
    };
    let outcome =
        worker.as_writer(Writer::Store, |worker| protocol::commit_many(store, worker, &keys, &demand, decide));
    worker.position = position;
    worker.unchanged = unchanged;

    let Outcome::Done(committed) = outcome? else { unreachable!("a delete needs no memory") };
    worker.counters.expired(expired_count);
    worker.counters.evicted(committed.changed - expired_count);
    Ok(())
}

/// Evicts keys on a background thread until there is some headroom, so that writers rarely have to evict. Returns
/// whether more work remains.
pub(crate) fn evict_in_background(store: &EngineState, worker: &mut Worker) -> bool {
    let Some(chooser) = store.eviction.chooser() else { return false };
    let totals = store.sequencer.enter().totals().0;
    if let Some(pool) = &store.pool {
        pool.publish_expiring(totals.expiring > 0);
    }
    if store.sequencer.follows() {
        return false;
    }

    drop(store.eviction.refresh(totals.keys, chooser));
    if store.eviction.is_volatile()
        && let Some(pool) = &store.pool
    {
        return evict_for_pool(store, worker, pool);
    }

    for _ in 0..STEPS_AHEAD {
        let memory = Memory::of(store, &mut worker.reader);
        let target = memory.max - store.eviction.slack(memory.max);
        // Stop at the target, or if even evicting every key could not reach it.
        if memory.used - memory.transient_bytes() <= target || memory.permanent_bytes() > target {
            store.eviction.resume();
            return false;
        }
        if store.eviction.is_paused() {
            return false;
        }

        if ordering::release_memory(store, worker) {
            continue;
        }
        // Errors can be ignored here. If the store is closed or its disk is full or failed, client writes report the
        // same error.
        if !matches!(step(store, worker), Ok(1..)) {
            return false;
        }
        worker.trash.submit_if_full();
    }
    true
}

/// Evicts this store's part of the excess of a pool under the volatile policy. Returns whether more work may remain.
///
/// The part is in proportion to the store's size, so that the store that is maintained first does not lose all its keys.
fn evict_for_pool(store: &EngineState, worker: &mut Worker, pool: &PoolAccount) -> bool {
    // Measuring the store also publishes its size.
    Memory::of(store, &mut worker.reader);
    let used_bytes = pool.used_bytes();
    let target = pool.bytes_max() - store.eviction.slack(pool.bytes_max());
    if used_bytes <= target {
        return false;
    }
    if ordering::release_memory(store, worker) {
        return true;
    }

    let share = pool.published_bytes() as f64 / used_bytes as f64;
    let bytes = ((used_bytes - target) as f64 * share) as u64;
    // Client writes report any error.
    let has_evicted = matches!(at_least(store, worker, bytes.min(POOL_SLICE_BYTES)), Ok(true));
    worker.trash.submit_if_full();
    Memory::of(store, &mut worker.reader);
    has_evicted
}
