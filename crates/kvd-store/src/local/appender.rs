//! The thread that appends commits to the journal when their responses wait. It is separate from the flusher, so that writes
//! continue during an fsync.

use std::time::Duration;

use super::helper::Stop;
use super::storage::Storage;

/// The time without appends after which the thread frees its cached memory.
const IDLE: Duration = Duration::from_secs(1);

/// The maximum sleep of an idle thread. It is woken earlier when a response waits.
const IDLE_SLEEP: Duration = Duration::from_secs(3_600);

/// Appends commits until the thread is stopped or the journal fails.
pub(super) fn run(storage: &Storage, stop: &Stop) -> anyhow::Result<()> {
    let Storage { engine, clock, .. } = storage;
    let mut timeout = IDLE_SLEEP;

    while !stop.is_set() {
        if !engine.sleep_until_append_is_wanted(timeout) {
            kvd_alloc::flush_thread_cache();
            timeout = IDLE_SLEEP;
            continue;
        }

        timeout = IDLE;
        if engine.append(clock.elapsed_ms()).is_err() {
            // The flusher logs the failure.
            engine.wake_flusher();
            break;
        }
    }
    Ok(())
}
