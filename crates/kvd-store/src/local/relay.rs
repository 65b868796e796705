//! The thread that delivers commits to watches on an in-memory server, which has no flusher thread to do so. It sleeps
//! until the first watch is created.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use kvd_engine::Engine;

use super::storage::Storage;

/// The maximum sleep. The thread is woken earlier when there are commits.
const SLEEP: Duration = Duration::from_secs(60);

/// The pause between deliveries, which batches commits instead of waking the thread for each one.
const GATHER: Duration = Duration::from_millis(5);

pub(crate) struct Relay {
    engine: Engine,
    /// Dropping this stops the thread.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl Relay {
    pub(crate) fn start(storage: &Arc<Storage>) -> anyhow::Result<Relay> {
        let (running, stop_signal) = channel::<()>();
        let (engine, on_thread) = (storage.engine.clone(), Arc::clone(storage));
        let work = move || {
            let (engine, clock) = (&on_thread.engine, &on_thread.clock);
            loop {
                engine.sleep_until_commits(SLEEP);
                engine.flush(clock.elapsed_ms()).expect("flushing an in-memory store cannot fail");
                if stop_signal.recv_timeout(GATHER) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("kvd-relay".into()).spawn(work);
        Ok(Relay { engine, running, thread: thread.context("cannot start a thread")? })
    }

    /// Stops the thread and waits for it to exit.
    pub(crate) fn stop(self) -> anyhow::Result<()> {
        drop(self.running);
        self.engine.wake_flusher();
        self.thread.join().map_err(|_| anyhow!("the relay thread panicked"))
    }
}
