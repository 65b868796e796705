//! The thread that flushes commits to the journal, and logs when the disk fails or fills up. The engine performs each
//! flush.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use kvd_config::{Durability, Fsync};
use kvd_engine::Flushed;
use tracing::{error, info, warn};

use super::group_commit::{DELAY_MAX, GroupCommit};
use super::storage::Storage;

/// The time without commits after which the store counts as idle. It is also the retry interval for a full disk.
const IDLE: Duration = Duration::from_secs(1);

/// A handle to the flusher thread, which runs until it is stopped or the journal fails.
pub(crate) struct Flusher {
    storage: Arc<Storage>,
    /// Dropping this stops the thread.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl Flusher {
    pub(crate) fn start(storage: &Arc<Storage>, durability: Durability) -> anyhow::Result<Flusher> {
        let (running, stop_signal) = channel::<()>();
        let idle = if durability.fsync == Fsync::Interval { durability.interval.clamp(DELAY_MAX, IDLE) } else { IDLE };
        // If responses do not wait for fsync, let commits accumulate between flushes instead of waking the thread for
        // each one.
        let gather = if durability.fsync == Fsync::Always { Duration::ZERO } else { DELAY_MAX };
        let on_thread = Arc::clone(storage);
        let work = move || {
            let (engine, clock) = (&on_thread.engine, &on_thread.clock);
            let mut was_full = false;
            let (mut last, mut group) = (Flushed::default(), GroupCommit::default());
            loop {
                let until_due = |due_ms: u64| Duration::from_millis(due_ms.saturating_sub(clock.elapsed_ms()));
                let timeout = last.due_ms.map_or(idle, until_due).min(idle);
                let is_woken = engine.sleep_until_commits(timeout);
                let is_idle = !is_woken && timeout == idle;
                if is_woken
                    && gather.is_zero()
                    && let Some((commits, patience)) = group.wanted()
                {
                    group.waited(engine.sleep_until_many_commits(commits, patience));
                }
                let begun = Instant::now();
                // Update the clock first, so that the journal records the current system time.
                clock.tick(engine);
                let flushed = engine.flush(clock.elapsed_ms()).map(|flushed| last = flushed);
                group.ended(last.commits, begun.elapsed());
                let done = if is_idle { flushed.and_then(|()| engine.mark(clock.elapsed_ms())) } else { flushed };
                if let Err(error) = done {
                    error!("{error}. Reads continue, but writes are rejected until kvd is restarted");
                    return;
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
                if stop_signal.recv_timeout(wait) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("kvd-flusher".into()).spawn(work);
        Ok(Flusher { storage: Arc::clone(storage), running, thread: thread.context("cannot start a thread")? })
    }

    /// Stops the thread, syncs all commits to disk and closes the journal. Fails if the journal has failed.
    pub(crate) fn stop(self) -> anyhow::Result<()> {
        drop(self.running);
        let Storage { engine, clock, .. } = &*self.storage;
        engine.wake_flusher();
        self.thread.join().map_err(|_| anyhow!("the flusher thread panicked"))?;
        clock.tick(engine);
        engine.finish(clock.elapsed_ms()).context("cannot close the journal cleanly")
    }
}
