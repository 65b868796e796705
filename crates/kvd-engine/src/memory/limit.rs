//! Enforces the memory limit before a write. This is the only step of a commit that waits or fails for lack of memory.
//!
//! Memory is recovered in this order:
//!
//! 1. Free old versions and retired memory that no reader needs, and drop caches.
//! 2. Wait for readers to release retired memory, if there is a lot of it or eviction is off. A pin lasts only one
//!    call.
//! 3. Drop the ordered indexes, unless they are configured to stay.
//! 4. Flush the journal, which frees queued commits and versions whose removal was not durable yet.
//! 5. Revoke the oldest transaction, if old versions exceed their share of the limit.
//! 6. Evict a few keys at a time, if the policy allows it.
//!
//! If none of that is enough, the write is rejected. A write that would not fit even in an empty store is rejected
//! first, with a non-retryable error, so that nothing is evicted in vain.

use kvd_types::Error;

use crate::durability::flusher;
use crate::memory::usage::{Memory, clean_up};
use crate::memory::{evict, version_gc};
use crate::store::{Engine, Store, Worker};
use crate::sync::yield_now;
use crate::{ordering, rehash};

/// The amount of retired memory, in bytes, above which writers wait for reclamation.
const RETIRED_BYTES_MAX: u64 = 256 << 20;

/// Under memory pressure, the oldest reader is revoked if old versions exceed the memory limit divided by this number.
const HELD_SHARE: u64 = 8;

/// The number of buckets rehashed in one maintenance slice.
const MOVED_AT_ONCE: usize = 1_024;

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
}

fn write_bytes_max(store: &Store) -> u64 {
    let database_bytes = EMPTY_DATABASE_BYTES + if store.spreads_few_keys { SPREAD_DATABASE_BYTES } else { 0 };
    match store.memory_max.get() {
        u64::MAX => u64::MAX,
        max => max.saturating_sub(database_bytes * store.in_use.iter().count() as u64),
    }
}

/// Returns the bytes that writes may use without waiting or evicting.
#[inline]
pub(crate) fn available_bytes(store: &Store, worker: &mut Worker) -> u64 {
    match store.memory_max.get() {
        _ if store.collector.retired_bytes() > RETIRED_BYTES_MAX => 0,
        u64::MAX => u64::MAX,
        max => max.saturating_sub(Memory::of(store, &mut worker.reader).used),
    }
}

/// Ensures that `needed` bytes fit within the memory limit. May block or evict, so the caller must hold no lock.
pub(crate) fn ensure_capacity(store: &Store, worker: &mut Worker, needed: u64) -> Result<(), Error> {
    ensure_capacity_for_txn(store, worker, needed, 0)
}

/// Ensures that `needed` bytes fit within the memory limit, for a transaction that already holds `own` bytes of the
/// counted memory.
pub(crate) fn ensure_capacity_for_txn(store: &Store, worker: &mut Worker, needed: u64, own: u64) -> Result<(), Error> {
    let mut freed = 0;
    while store.collector.retired_bytes() > RETIRED_BYTES_MAX && freed <= needed {
        // Free only as much memory as this write needs, because clearing a database can retire gigabytes.
        store.collector.collect();
        match store.collector.free_heavy() {
            Some(bytes) => freed += bytes,
            // A reader holds its pin for only one call, so the wait is short.
            None => yield_now(),
        }
    }
    let max = store.memory_max.get();
    if needed == 0 || max == u64::MAX {
        return Ok(());
    }
    let fits = |used: u64| used.saturating_add(needed) <= max;
    if fits(Memory::of(store, &mut worker.reader).used) {
        return Ok(());
    }
    let most = write_bytes_max(store).saturating_sub(own + worker.request_bytes);
    if needed > most {
        return Err(Error::NeverFits { needed, most });
    }
    // A write that fits in an empty store must always be able to succeed, so shrink the watch backlog for very large
    // writes.
    store.changes.shrink_to(most - needed);
    // Whether the journal has been flushed since the last eviction.
    let mut is_flushed = false;
    loop {
        // Clean up one slice at a time, and stop as soon as the write fits.
        let more = clean_up(store, worker);
        let memory = Memory::of(store, &mut worker.reader);
        if fits(memory.used) {
            return Ok(());
        }
        // Drop the watch backlog, cached listings and the history of deleted keys before revoking transactions or
        // evicting keys.
        if more || store.changes.shrink() || store.remainders.forget() || version_gc::forget_some(store, worker) {
            continue;
        }
        if store.recent_strings.shrink() {
            continue;
        }
        if fits(memory.used - memory.retired) && memory.retired > store.eviction.slack(max) {
            // A reader holds its pin for only one call, so the wait is short.
            yield_now();
            continue;
        }
        if ordering::release_memory(store, worker) {
            continue;
        }
        let refused = Err(Error::MemoryFull { needed, used: memory.used, max });
        if !is_flushed && fits(memory.used - memory.transient_bytes()) {
            // A flush frees queued commits, and versions that are retained until their removal is durable.
            if !flusher::catch_up(store)? {
                return refused;
            }
            is_flushed = true;
            continue;
        }
        if memory.held > max / HELD_SHARE && store.sequencer.revoke_oldest() {
            continue;
        }
        // Do not evict if the write would not fit even with all keys gone.
        if !fits(memory.fixed) || !evict::step(store, worker)? {
            return refused;
        }
        is_flushed = false;
    }
}

/// Runs one slice of background rehashing, eviction and cleanup. Returns whether more work remains.
pub(crate) fn maintain(store: &Store, worker: &mut Worker) -> bool {
    store.recent_strings.trim(store.sequencer.now().elapsed_ms, store.changes.watching().watches > 0);
    let more_to_move = rehash::move_some(store, worker, MOVED_AT_ONCE);
    let more_to_evict = evict::evict_in_background(store, worker);
    clean_up(store, worker) || more_to_move || more_to_evict
}
