//! The thread that flushes commits to the journal, and logs when the disk fails or fills up. The engine performs each
//! flush.

use std::time::{Duration, Instant};

use kvd_config::{Durability, Fsync};
use kvd_engine::Flushed;
use tracing::{error, info, warn};

use super::group_commit::{DELAY_MAX, GroupCommit};
use super::helper::Stop;
use super::storage::Storage;

/// The time without commits after which the store counts as idle. It is also the retry interval for a full disk.
const IDLE: Duration = Duration::from_secs(1);

/// The maximum sleep on an in-memory server. The thread is woken earlier when there are commits.
const IN_MEMORY_SLEEP: Duration = Duration::from_secs(60);

/// Flushes commits until the thread is stopped or the journal fails.
pub(super) fn run(storage: &Storage, durability: Durability, stop: &Stop) -> anyhow::Result<()> {
    let idle = if durability.fsync == Fsync::Interval { durability.interval.clamp(DELAY_MAX, IDLE) } else { IDLE };
    // If responses do not wait for an fsync, other threads append their commits, so this thread need not wake for each one.
    let gather = if durability.fsync == Fsync::Always { Duration::ZERO } else { DELAY_MAX };

    let (engine, clock) = (&storage.engine, &storage.clock);
    let mut was_full = false;
    let mut released = Instant::now();
    let mut last = Flushed::default();
    let mut group = GroupCommit::default();
    loop {
        let until_due = |due_ms: u64| Duration::from_millis(due_ms.saturating_sub(clock.elapsed_ms()));
        let timeout = last.due_ms.map_or(idle, until_due).min(idle);
        let is_woken = engine.sleep_until_commits(timeout);
        let is_idle = !is_woken && timeout == idle;
        if is_woken
            && gather.is_zero()
            && let Some((commits, gather_timeout)) = group.wanted()
        {
            group.waited(engine.sleep_until_many_commits(commits, gather_timeout));
        }

        let started = Instant::now();
        // Update the clock first, so that the journal records the current system time.
        clock.tick(engine);
        let flushed = engine.flush(clock.elapsed_ms()).map(|flushed| last = flushed);
        group.ended(last.commits, started.elapsed());
        let done = if is_idle { flushed.and_then(|()| engine.mark(clock.elapsed_ms())) } else { flushed };
        if let Err(error) = done {
            error!("{error}. Reads continue, but writes are rejected until kvd is restarted");
            return Ok(());
        }

        if is_idle && released.elapsed() >= IDLE {
            released = Instant::now();
            kvd_alloc::flush_thread_cache();
        }

        let pause = engine.durability().and_then(|durability| durability.pause);
        let is_full = pause.is_some();
        match pause {
            Some(pause) if !was_full => {
                warn!("the journal is out of space, and writes will soon be rejected: {}", pause.reason());
            }
            None if was_full => info!("the journal has free space again"),
            _ => {}
        }
        was_full = is_full;

        let wait = if is_woken { gather } else { Duration::ZERO };
        if stop.wait(wait) {
            return Ok(());
        }
    }
}

/// Delivers commits to watches on an in-memory server, where a flush does nothing else. The thread sleeps until the first
/// watch is created.
pub(super) fn run_in_memory(storage: &Storage, stop: &Stop) -> anyhow::Result<()> {
    while !stop.wait(DELAY_MAX) {
        storage.engine.sleep_until_commits(IN_MEMORY_SLEEP);
        storage.engine.flush(storage.clock.elapsed_ms())?;
    }
    Ok(())
}
