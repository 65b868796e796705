//! The thread that delivers commits to watches on an in-memory server, which has no flusher thread to do so. It sleeps
//! until the first watch is created.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use kvd_engine::Engine;

use super::state::ServerState;

/// The maximum sleep. The thread is woken earlier when there are commits.
const SLEEP: Duration = Duration::from_secs(60);

/// The pause between deliveries, which batches commits instead of waking the thread for each one.
const GATHER: Duration = Duration::from_millis(5);

pub(super) struct Relay {
    engine: Engine,
    /// Dropping this stops the thread.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl Relay {
    pub(super) fn start(shared: &Arc<ServerState>) -> anyhow::Result<Relay> {
        let (running, told_to_end) = channel::<()>();
        let (engine, beside) = (shared.resources.opened().engine.clone(), Arc::clone(shared));
        let work = move || {
            let (engine, clock) = (&beside.resources.opened().engine, &beside.resources.opened().clock);
            loop {
                engine.sleep_until_commits(SLEEP);
                engine.flush(clock.elapsed_ms()).expect("flushing an in-memory store cannot fail");
                if told_to_end.recv_timeout(GATHER) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("kvd-relay".into()).spawn(work);
        Ok(Relay { engine, running, thread: thread.context("cannot start a thread")? })
    }

    /// Stops the thread and waits for it to exit.
    pub(super) fn stop(self) -> anyhow::Result<()> {
        drop(self.running);
        self.engine.wake_flusher();
        self.thread.join().map_err(|_| anyhow!("the relay thread panicked"))
    }
}
