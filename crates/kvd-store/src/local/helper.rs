//! A helper thread that runs until it receives a stop signal.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use tracing::Span;

use super::storage::Storage;

/// The handle of a helper thread.
pub(super) struct Helper {
    name: &'static str,
    stop: Arc<Stop>,
    thread: JoinHandle<anyhow::Result<()>>,
}

/// The signal that stops a helper thread.
#[derive(Default)]
pub(super) struct Stop(AtomicBool);

impl Helper {
    /// Starts the thread `kvd-NAME`.
    pub(super) fn start(
        name: &'static str,
        storage: &Arc<Storage>,
        run: impl FnOnce(&Arc<Storage>, &Stop) -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<Helper> {
        let storage = Arc::clone(storage);
        let stop = Arc::new(Stop::default());
        let span = Span::current();
        let signal = Arc::clone(&stop);
        let thread =
            thread::Builder::new().name(format!("kvd-{name}")).spawn(move || span.in_scope(|| run(&storage, &signal)));
        Ok(Helper { name, stop, thread: thread.context("cannot start a thread")? })
    }

    pub(super) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Stops the thread and returns its result. `wake` must end any wait of the thread other than parking.
    pub(super) fn stop(self, wake: impl FnOnce()) -> anyhow::Result<()> {
        self.stop.0.store(true, Ordering::Release); // Release: pairs with the load in `is_set`
        self.thread.thread().unpark();
        wake();
        self.thread.join().map_err(|_| anyhow!("the {} thread panicked", self.name))?
    }
}

impl Stop {
    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire) // Acquire: pairs with the store in `Helper::stop`
    }

    /// Waits for up to `timeout`, and returns whether the thread must stop.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let until = Instant::now() + timeout;
        while let Some(remaining) = until.checked_duration_since(Instant::now())
            && !self.is_set()
        {
            thread::park_timeout(remaining);
        }
        self.is_set()
    }
}
