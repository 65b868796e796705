//! Room for a write: the one step of a commit that waits or is refused for memory. Owns the order in which memory is found;
//! knows nothing of what is to be written but its size, nor of which keys are evicted for it.
//!
//! | what is looked for, in this order | |
//! |---|---|
//! | versions that nobody reads any more, retired memory that no reader holds | freed |
//! | retired memory that a reader holds, if that is much or nothing is evicted | waited for: that is the length of one call |
//! | commits that wait for the journal, versions that are kept until their removal is on disk | a round of the flusher |
//! | versions that transactions keep, beyond their share | the oldest transaction loses them |
//! | keys of little use, where the policy says so | evicted, a few at a time |
//! | | refused |
//!
//! What no empty store would have room for is refused before any of this: nothing is given up in vain, and the client is told
//! that to try again is of no use.

use kvd_types::Error;

use crate::durability::flusher;
use crate::memory::usage::{Memory, clean_up};
use crate::memory::{evict, version_gc};
use crate::rehash;
use crate::store::{Engine, Store, Worker};
use crate::sync::yield_now;

/// Retired bytes from which on writers wait until readers let some go.
const RETIRED_BYTES_MAX: u64 = 256 << 20;

/// Of the memory limit, the part that versions for readers may take before the oldest reader loses them.
const HELD_SHARE: u64 = 8;

/// Buckets re-keyed in one slice.
const MOVED_AT_ONCE: usize = 1_024;

/// What a database without keys takes at most, in bytes: an index of one bucket, a line of frequencies.
const EMPTY_DATABASE_BYTES: u64 = 1 << 10;

impl Engine {
    /// Most bytes of memory that one write may take: what the limit leaves when all keys are gone. `u64::MAX` without a limit.
    /// Beside its value a key takes its own length and [`RECORD_OVERHEAD_BYTES`](kvd_types::RECORD_OVERHEAD_BYTES).
    pub fn write_bytes_max(&self) -> u64 {
        write_bytes_max(self.parts())
    }
}

fn write_bytes_max(store: &Store) -> u64 {
    match store.memory_max.get() {
        u64::MAX => u64::MAX,
        max => max.saturating_sub(EMPTY_DATABASE_BYTES * store.in_use.iter().count() as u64),
    }
}

/// The only step that waits or refuses for room. No lock is held.
pub(crate) fn make(store: &Store, worker: &mut Worker, needed: u64) -> Result<(), Error> {
    make_beside(store, worker, needed, 0)
}

/// The same for a transaction, which holds `own` bytes itself of what is counted.
pub(crate) fn make_beside(store: &Store, worker: &mut Worker, needed: u64, own: u64) -> Result<(), Error> {
    let mut freed = 0;
    while store.collector.retired_bytes() > RETIRED_BYTES_MAX && freed <= needed {
        // A writer frees only as much as it needs: after a clear there could be gigabytes.
        store.collector.collect();
        match store.collector.free_heavy() {
            Some(bytes) => freed += bytes,
            // A reader holds its pin for one call: it is about to go on.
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
    // What fits an empty store must fit it always: for the largest writes no commits are kept for watches.
    store.changes.shrink_to(most - needed);
    // Since a key was evicted.
    let mut is_flushed = false;
    loop {
        // A slice at a time, and no more of them than it takes.
        let more = clean_up(store, worker);
        let memory = Memory::of(store, &mut worker.reader);
        if fits(memory.used) {
            return Ok(());
        }
        // Before anyone loses more than a place in the order of commits, or the past of what is deleted.
        if more || store.changes.shrink() || store.remainders.forget() || version_gc::forget_some(store, worker) {
            continue;
        }
        if fits(memory.used - memory.retired) && memory.retired > store.eviction.slack(max) {
            // A reader holds its pin for one call, as above.
            yield_now();
            continue;
        }
        let refused = Err(Error::MemoryFull { needed, used: memory.used, max });
        if !is_flushed && fits(memory.used - memory.leaving()) {
            // Commits wait for the journal, or what was removed is kept because its removal is not on disk.
            if !flusher::catch_up(store)? {
                return refused;
            }
            is_flushed = true;
            continue;
        }
        if memory.held > max / HELD_SHARE && store.sequence.revoke_oldest() {
            continue;
        }
        // All that there is in vain, for what can't fit, would be too much.
        if !fits(memory.fixed) || !evict::step(store, worker)? {
            return refused;
        }
        is_flushed = false;
    }
}

/// For a thread that serves no one: a slice of cleaning up, of moving keys that are to move, and of evicting ahead.
pub(crate) fn maintain(store: &Store, worker: &mut Worker) -> bool {
    let more_to_move = rehash::move_some(store, worker, MOVED_AT_ONCE);
    let more_to_evict = evict::ahead(store, worker);
    clean_up(store, worker) || more_to_move || more_to_evict
}
