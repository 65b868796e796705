//! Enforces the memory limit before a write. This is the only step of a commit that waits or fails for lack of memory.
//!
//! A write that does not fit takes the first of these steps that applies. A *remedy* frees memory, and the steps then start
//! again. An *exception* admits the write above the limit.
//!
//! | Step | Kind | Effect |
//! |---|---|---|
//! | `clean_up` | Remedy | Frees old versions and retired memory that no reader needs |
//! | `is_within_evictions_in_flight` | Exception | A replicated cache exceeds the limit by 1/32 while its evictions replicate |
//! | `drop_caches` | Remedy | Drops the watch backlog, cached listings and the history of deleted keys |
//! | `is_within_volatile_pool` | Exception | A pool with expiring keys exceeds the limit by 1/32 while its stores evict |
//! | `wait_for_readers` | Remedy | Waits for retired memory, if there is a lot of it or eviction is off |
//! | `ordering::release_memory` | Remedy | Drops the ordered indexes, unless they are configured to stay |
//! | `restore_headroom` | Remedy | Evicts a few keys, if the background eviction of a standalone cache has fallen behind |
//! | `flush_commits` | Remedy | Frees queued commits, and versions whose removal was not durable yet |
//! | `revoke_reader` | Remedy | Revokes the oldest transaction, if old versions exceed their share |
//! | `evict_keys` | Remedy | Evicts a few keys, if the policy allows it |
//! | `can_evict_later` | Exception | A replicated cache that has no key left accepts one write |
//! | `revoke_background_view` | Remedy | Revokes the view of background work, such as a checksum |
//! | `allow_another_flush` | Remedy | Flushes again if other writers have taken the freed memory |
//! | `fits_without_running_requests` | Exception | A large write disregards uncommitted collections, up to 1/8 of the limit |
//! | `wait_for_other_stores` | Remedy | Waits for the other stores of the pool to evict or to drop history |
//!
//! If none of that is enough, the write is rejected. A write that would not fit even in an empty store is rejected
//! first, with a non-retryable error, so that nothing is evicted in vain.

use std::time::Duration;

use kvd_types::{Error, Revision};

use crate::commit::position::Position;
use crate::durability::flusher;
use crate::memory::pool::PoolAccount;
use crate::memory::usage::{Memory, clean_up, keeps_versions};
use crate::memory::{evict, version_gc};
use crate::ordering;
use crate::request_thread;
use crate::store::{Engine, EngineState, Worker};
use crate::sync::yield_now;
use crate::txn::pinned::Pinned;

/// The amount of retired memory, in bytes, above which writers wait for reclamation.
const RETIRED_BYTES_MAX: u64 = 256 << 20;

/// Under memory pressure, the oldest reader is revoked if old versions exceed the memory limit divided by this number.
const HELD_SHARE: u64 = 8;

/// A cluster member may exceed the memory limit by the limit divided by this number, while evictions are being replicated.
const IN_FLIGHT_SHARE: u64 = 32;

/// A write may exceed its estimate up to the free memory divided by this number, which leaves room for concurrent writes.
const GRANT_SHARE: u64 = 16;

/// The longest time that a write waits for the other stores of its pool to evict or to drop history, and how often it checks.
/// Their leaders can be remote.
const POOL_TIMEOUT: Duration = Duration::from_secs(5);
const POOL_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The number of remedies after which a write on a request thread gives up.
const BRIEF_STEPS_MAX: u64 = 16;

/// How often a write waits for the commits of other writers before it is refused.
const FLUSHES_MAX: u32 = 64;

/// A write of this size waits for those commits even while a reader, such as a snapshot, may be the cause of the shortage.
const LARGE_WRITE_BYTES: u64 = 256 << 10;

/// The free memory below which the stores of a small pool drop their caches. It must last for the writes until they have done so.
const SHED_MARGIN_BYTES: u64 = 8 << 20;

/// The maximum memory of an empty database in bytes: a one-bucket index and one line of the frequency sketch.
const EMPTY_DATABASE_BYTES: u64 = 1 << 10;

/// The further memory of a database whose index keeps a full-sized segment.
const SPREAD_DATABASE_BYTES: u64 = 4 << 10;

impl Engine {
    /// Returns the most memory that one write may use, in bytes, or `u64::MAX` if there is no limit. Each key needs its
    /// own length, its value's length and [`RECORD_OVERHEAD_BYTES`](kvd_types::RECORD_OVERHEAD_BYTES).
    pub fn write_bytes_max(&self) -> u64 {
        write_bytes_max(self.parts())
    }

    /// Returns whether writes are being refused for lack of memory.
    pub fn is_refusing_for_memory(&self) -> bool {
        let (mut reader, _trash) = self.parts().collector.join();
        is_refusing(self.parts(), &Memory::of(self.parts(), &mut reader))
    }

    /// Returns the memory that the store takes from its pool, in bytes, or 0 if it has no pool.
    pub fn pooled_bytes(&self) -> u64 {
        let store = self.parts();
        store.pool.as_ref().map_or(0, |pool| pool.published_bytes() + store.changes.bytes())
    }

    /// Keeps the store from using `bytes` of its pool, because the node of another replica has that much less free memory.
    pub fn withhold_memory(&self, bytes: u64) {
        if let Some(pool) = &self.parts().pool {
            pool.withhold(bytes);
        }
    }

    /// Returns whether [`maintain`](Engine::maintain) may have to free memory for the other stores of the pool.
    pub fn is_pool_nearly_full(&self) -> bool {
        is_pool_nearly_full(self.parts())
    }
}

fn write_bytes_max(store: &EngineState) -> u64 {
    let database_bytes = EMPTY_DATABASE_BYTES + if store.spreads_few_keys { SPREAD_DATABASE_BYTES } else { 0 };
    match store.total_memory_max() {
        u64::MAX => u64::MAX,
        max => max.saturating_sub(database_bytes * store.in_use.iter().count() as u64),
    }
}

/// Returns the bytes that writes may use without waiting or evicting.
#[inline]
pub(crate) fn available_bytes(store: &EngineState, worker: &mut Worker) -> u64 {
    match store.memory_max.get() {
        _ if store.collector.retired_bytes() > RETIRED_BYTES_MAX => 0,
        u64::MAX => u64::MAX,
        _ if store.heap.write_rate().is_some() => 0,
        _ => Memory::of(store, &mut worker.reader).free_bytes(),
    }
}

/// Ensures that `needed` bytes fit within the memory limit. May block or evict, so the caller must hold no lock.
///
/// Returns the bytes that the write may use. They exceed `needed` if more is free, so that a low estimate causes no retry.
pub(crate) fn ensure_capacity(store: &EngineState, worker: &mut Worker, needed: u64) -> Result<u64, Error> {
    if needed > 0 && !is_pool_overdrawn(store) {
        let available = available_bytes(store, worker);
        if needed <= available {
            return Ok(needed.max(available / GRANT_SHARE));
        }
    }
    ensure_capacity_for_txn(store, worker, needed, 0).map(|()| needed)
}

/// Ensures that `needed` bytes fit within the memory limit, for a transaction that already holds `held_bytes` of the
/// counted memory.
pub(crate) fn ensure_capacity_for_txn(
    store: &EngineState,
    worker: &mut Worker,
    needed: u64,
    held_bytes: u64,
) -> Result<(), Error> {
    let mut freed = 0;
    while store.collector.retired_bytes() > RETIRED_BYTES_MAX && freed <= needed {
        request_thread::check_wait()?;
        // Free only as much memory as this write needs, because clearing a database can retire gigabytes.
        store.collector.collect();
        match store.collector.free_heavy() {
            Some(bytes) => freed += bytes,
            // A reader holds its pin for only one call, so the wait is short.
            None => yield_now(),
        }
    }

    if needed == 0 || store.memory_max.get() == u64::MAX {
        return Ok(());
    }

    store.heap.throttle_or_give_up(needed)?;
    if is_pool_overdrawn(store) {
        wait_for_pool(store, worker, needed)?;
    }
    if needed <= Memory::of(store, &mut worker.reader).free_bytes() {
        return Ok(());
    }

    let most = write_bytes_max(store).saturating_sub(held_bytes + worker.request_bytes);
    if needed > most {
        return Err(Error::NeverFits { needed, most });
    }
    // A write that fits in an empty store must always be able to succeed, so shrink the watch backlog for very large
    // writes.
    store.changes.shrink_to(most - needed);
    store.eviction.resume();
    free_memory(store, worker, needed)
}

/// Frees memory until `needed` bytes fit, in the order that the module's documentation lists.
#[cold]
fn free_memory(store: &EngineState, worker: &mut Worker, needed: u64) -> Result<(), Error> {
    let mut write = WaitingWrite::new(store, needed);
    let mut steps = 0;
    loop {
        steps += 1;
        if steps > BRIEF_STEPS_MAX {
            request_thread::check_wait()?;
        }

        // Check this before measuring, so that the measurement includes all that the other stores have freed.
        let could_others_shed = write.can_others_shed();

        // Clean up one slice at a time, and stop as soon as the write fits.
        let more_to_free = clean_up(store, worker);
        let memory = Memory::of(store, &mut worker.reader);
        if write.fits(&memory, memory.used) || write.is_within_evictions_in_flight(&memory) {
            return Ok(());
        }

        if more_to_free || drop_caches(store, worker) {
            continue;
        }
        if write.is_within_volatile_pool(&memory) {
            return Ok(());
        }

        if write.wait_for_readers(&memory)
            || ordering::release_memory(store, worker)
            || write.restore_headroom(worker, &memory)?
            || write.flush_commits(&memory)?
            || revoke_reader(store, &memory)
            || write.evict_keys(worker, &memory)?
        {
            continue;
        }
        if write.can_evict_later(&memory) {
            return Ok(());
        }

        if write.revoke_background_view(&memory) || write.allow_another_flush(&memory) {
            continue;
        }
        if write.fits_without_running_requests(&memory) {
            return Ok(());
        }

        if !write.wait_for_other_stores(&memory, could_others_shed)? {
            return Err(refuse(store, needed, memory.used));
        }
    }
}

/// A write that does not fit yet, and what has been tried for it. Each remedy returns whether it has applied.
struct WaitingWrite<'s> {
    store: &'s EngineState,
    needed: u64,
    is_replicated_cache: bool,
    /// Whether the commits have been flushed since the last eviction.
    is_flushed: bool,
    flushed_revision: Revision,
    flushes: u32,
    is_eviction_useful: Option<bool>,
    /// How long the write has waited for the other stores of the pool.
    waited: Duration,
    shed_request: Option<u64>,
}

impl WaitingWrite<'_> {
    fn new(store: &EngineState, needed: u64) -> WaitingWrite<'_> {
        WaitingWrite {
            store,
            needed,
            is_replicated_cache: store.eviction.evicts() && is_replicated(store),
            is_flushed: false,
            flushed_revision: store.sequencer.last(),
            flushes: 0,
            is_eviction_useful: None,
            waited: Duration::ZERO,
            shed_request: None,
        }
    }

    fn fits(&self, memory: &Memory, used: u64) -> bool {
        used.saturating_add(self.needed) <= memory.max
    }

    fn fits_after_flush(&self, memory: &Memory) -> bool {
        self.fits(memory, memory.used - memory.transient_bytes())
    }

    /// The next maintenance of the pool's other stores drops the history of their deleted keys.
    fn can_others_shed(&self) -> bool {
        let Some(pool) = &self.store.pool else { return false };

        self.store.keeps_history()
            && is_pool_nearly_full(self.store)
            && !self.shed_request.is_some_and(|request| pool.have_others_shed(request))
    }

    /// Waiting for each eviction to replicate would allow only one write per round trip.
    fn is_within_evictions_in_flight(&self, memory: &Memory) -> bool {
        self.is_replicated_cache
            && !self.store.keeps_history()
            && self.fits_after_flush(memory)
            && self.fits(memory, memory.used.saturating_sub(in_flight_bytes_max(self.store)))
    }

    fn is_within_volatile_pool(&self, memory: &Memory) -> bool {
        let Some(pool) = volatile_pool(self.store) else { return false };
        pool.used_bytes() + memory.transient_bytes() + self.needed <= pool.bytes_max() + in_flight_bytes_max(self.store)
    }

    fn wait_for_readers(&self, memory: &Memory) -> bool {
        let is_useful =
            self.fits(memory, memory.used - memory.retired) && memory.retired > self.store.eviction.slack(memory.max);
        if is_useful && !request_thread::is_current() {
            // A reader holds its pin for only one call, so the wait is short.
            yield_now();
        }
        is_useful
    }

    /// Without the headroom, the journal would have to be flushed after every few writes.
    fn restore_headroom(&mut self, worker: &mut Worker, memory: &Memory) -> Result<bool, Error> {
        let is_behind = !self.is_replicated_cache
            && memory.queue > 0
            && memory.transient_bytes() < self.store.eviction.slack(memory.max);
        Ok(is_behind && self.evict_keys(worker, memory)?)
    }

    /// Refuses the write if the commits cannot become visible now.
    fn flush_commits(&mut self, memory: &Memory) -> Result<bool, Error> {
        if self.is_flushed || !self.fits_after_flush(memory) {
            return Ok(false);
        }

        self.flushed_revision = self.store.sequencer.last();
        self.flushes += 1;
        if !flush(self.store)? {
            return Err(refuse(self.store, self.needed, memory.used));
        }
        self.is_flushed = true;
        Ok(true)
    }

    /// Evicts nothing if the write would not fit even with all evictable keys gone.
    fn evict_keys(&mut self, worker: &mut Worker, memory: &Memory) -> Result<bool, Error> {
        let WaitingWrite { store, needed, .. } = *self;
        if !self.fits(memory, memory.permanent_bytes()) {
            return Ok(false);
        }
        if self.is_eviction_useful.is_none() {
            self.is_eviction_useful = Some(has_enough_evictable_keys(store, worker, memory, needed)?);
        }

        let batch_bytes =
            if self.is_replicated_cache && self.is_flushed { store.eviction.slack(memory.max) } else { 0 };

        let has_evicted = self.is_eviction_useful == Some(true) && evict::at_least(store, worker, batch_bytes)?;
        if has_evicted {
            self.is_flushed = false;
        }
        Ok(has_evicted)
    }

    /// A write can be larger than the store's share of its pool. The next writes then wait until the excess has been evicted.
    /// Without a pool, other writers can have evicted all keys for writes that are still being replicated.
    fn can_evict_later(&self, memory: &Memory) -> bool {
        self.is_replicated_cache
            && self.store.eviction.evicts_any_key()
            && (self.store.pool.is_some() || self.fits_after_flush(memory))
    }

    fn revoke_background_view(&self, memory: &Memory) -> bool {
        self.fits_after_flush(memory) && self.store.sequencer.revoke_oldest(Pinned::is_dispensable)
    }

    /// Other writers can have used the memory that the flush has freed, for commits that are now in flight themselves.
    fn allow_another_flush(&mut self, memory: &Memory) -> bool {
        let store = self.store;
        let is_overtaken = self.fits_after_flush(memory) && store.sequencer.last() != self.flushed_revision;
        let may_help = if self.needed < LARGE_WRITE_BYTES { !keeps_versions(store) } else { !store.keeps_history() };

        let is_allowed = is_overtaken && may_help && self.flushes < FLUSHES_MAX;
        if is_allowed {
            self.is_flushed = false;
        }
        is_allowed
    }

    /// If no version is kept, the held memory belongs to running requests, such as the collection that this write has built.
    /// Those requests are charged for it, and their results count when they commit.
    fn fits_without_running_requests(&self, memory: &Memory) -> bool {
        let is_held_by_requests =
            !keeps_versions(self.store) && memory.held <= self.store.total_memory_max() / HELD_SHARE;
        self.needed >= LARGE_WRITE_BYTES && is_held_by_requests && self.fits(memory, memory.used - memory.held)
    }

    fn wait_for_other_stores(&mut self, memory: &Memory, could_others_shed: bool) -> Result<bool, Error> {
        let store = self.store;

        // The pool can have shrunk since the measurement, or grown just before it.
        let awaits_history = could_others_shed || self.can_others_shed();
        // Their evictions free the pool only up to its limit, which does not help a large write.
        let awaits_eviction = volatile_pool(store).is_some() && self.needed < in_flight_bytes_max(store);
        if !(awaits_history || awaits_eviction) || self.waited >= POOL_TIMEOUT || has_refused(store, memory) {
            return Ok(false);
        }
        request_thread::check_wait()?;

        if awaits_history && self.shed_request.is_none() {
            self.shed_request = store.pool.as_ref().map(PoolAccount::request_shedding);
        }
        request_thread::pause(POOL_POLL_INTERVAL);
        self.waited += POOL_POLL_INTERVAL;
        Ok(true)
    }
}

/// Returns `false` if the volatile policy would evict many keys for a write, and still not free enough memory.
fn has_enough_evictable_keys(
    store: &EngineState,
    worker: &mut Worker,
    memory: &Memory,
    needed: u64,
) -> Result<bool, Error> {
    // The check reads keys, so small writes skip it. They cannot cause many evictions.
    if !store.eviction.is_volatile() || needed <= store.eviction.slack(store.total_memory_max()) {
        return Ok(true);
    }
    request_thread::check_wait()?;

    let missing_bytes = (memory.used - memory.transient_bytes() + needed).saturating_sub(memory.max);
    Ok(evict::has_expiring_bytes(store, worker, missing_bytes))
}

/// Returns the store's pool, if its stores evict only keys with an expiry, and some of them have such keys.
fn volatile_pool(store: &EngineState) -> Option<&PoolAccount> {
    store.pool.as_ref().filter(|pool| store.eviction.is_volatile() && pool.has_expiring_keys())
}

pub(super) fn is_replicated(store: &EngineState) -> bool {
    store.durable.get().is_some_and(|journal| journal.log().is_some())
}

pub(super) fn in_flight_bytes_max(store: &EngineState) -> u64 {
    store.total_memory_max() / IN_FLIGHT_SHARE
}

/// Blocks until all commits are visible, and returns `false` if they cannot become visible now. Fails on a follower.
pub(super) fn flush(store: &EngineState) -> Result<bool, Error> {
    if !is_replicated(store) {
        return flusher::catch_up(store);
    }

    request_thread::check_wait()?;
    let position = Position::new(store.sequencer.leadership_epoch(), store.sequencer.last());
    store.sequencer.enter().check_role(false)?;
    // The wait is bounded, because a leader that cannot replicate steps down.
    let is_visible = store.waiting.wait(&store.sequencer, position).is_ok();
    store.sequencer.enter().check_role(false)?;
    Ok(is_visible)
}

/// Drops some of the watch backlog, cached listings or the history of deleted keys. Returns whether there was any.
pub(super) fn drop_caches(store: &EngineState, worker: &mut Worker) -> bool {
    // The results of deltas often count for more memory than they use, so they must not displace any history.
    store.changes.shrink()
        || store.list_cache.forget()
        || store.recent_strings.plain_bytes() > 0 && store.recent_strings.shrink()
        || version_gc::forget_some(store, worker)
        || store.recent_strings.shrink()
}

/// Revokes the oldest transaction if old versions exceed their share of the memory. Returns whether it did.
pub(super) fn revoke_reader(store: &EngineState, memory: &Memory) -> bool {
    memory.held > memory.max.max(store.memory_max.get()) / HELD_SHARE && store.sequencer.revoke_oldest(|_| true)
}

/// Records that a write is refused, and returns the error. The error of a store in a pool describes the whole pool.
pub(crate) fn refuse(store: &EngineState, needed: u64, used: u64) -> Error {
    store.last_refusal.record(needed);
    Error::MemoryFull { needed, used: used + used_by_other_stores(store), max: store.total_memory_max() }
}

/// Returns the bytes that the other stores of the pool use, or 0 if the store has no pool.
pub(super) fn used_by_other_stores(store: &EngineState) -> u64 {
    store.pool.as_ref().map_or(0, |pool| pool.used_bytes().saturating_sub(pool.published_bytes()))
}

pub(super) fn is_refusing(store: &EngineState, memory: &Memory) -> bool {
    let is_above_limit = memory.used - memory.transient_bytes() > memory.max;
    has_refused(store, memory) || is_above_limit && !can_evict(store)
}

/// Returns whether a write was refused, and its cause remains.
fn has_refused(store: &EngineState, memory: &Memory) -> bool {
    let max = store.total_memory_max();
    let obtainable_bytes = if store.eviction.evicts_any_key() {
        if is_pool_overdrawn(store) { 0 } else { max.saturating_sub(memory.permanent_bytes()) }
    } else if let Some(pool) = volatile_pool(store) {
        let is_keeping_up = pool.used_bytes() <= max;
        if is_keeping_up { max } else { 0 }
    } else if can_evict(store) {
        max
    } else {
        memory.free_bytes()
    };

    store.last_refusal.still_applies(obtainable_bytes, max)
}

/// Returns whether the policy allows the eviction of any key, or of a key that the store or its pool has.
fn can_evict(store: &EngineState) -> bool {
    store.eviction.evicts_any_key()
        || volatile_pool(store).is_some()
        || store.eviction.is_volatile() && store.sequencer.enter().totals().0.expiring > 0
}

pub(super) fn is_pool_nearly_full(store: &EngineState) -> bool {
    let Some(pool) = &store.pool else { return false };

    let max = pool.bytes_max();
    let margin = (max / IN_FLIGHT_SHARE).max(SHED_MARGIN_BYTES.min(max / 8));
    pool.used_bytes() > max - margin
}

/// Returns whether the caches of a pool have grown to their shares faster than the larger ones have shrunk.
#[inline]
pub(super) fn is_pool_overdrawn(store: &EngineState) -> bool {
    let Some(pool) = &store.pool else { return false };
    store.eviction.evicts_any_key() && pool.overdrawn_bytes() > in_flight_bytes_max(store)
}

/// Evicts this store's excess, and waits until the other stores of the pool have evicted theirs.
#[cold]
fn wait_for_pool(store: &EngineState, worker: &mut Worker, needed: u64) -> Result<(), Error> {
    let mut waited = Duration::ZERO;
    while is_pool_overdrawn(store) {
        free_memory(store, worker, 0)?;

        // After one timeout, the following writes fail at once.
        let memory = Memory::of(store, &mut worker.reader);
        if waited >= POOL_TIMEOUT || is_refusing(store, &memory) {
            return Err(refuse(store, needed, memory.used));
        }
        request_thread::check_wait()?;
        request_thread::pause(POOL_POLL_INTERVAL);
        waited += POOL_POLL_INTERVAL;
    }
    Ok(())
}
