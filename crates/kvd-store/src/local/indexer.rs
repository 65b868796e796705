//! The thread that builds and updates a store's ordered indexes. It runs only while it has work, so a store that is
//! never listed, or whose keys rarely change, has no such thread.

use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use kvd_engine::{Engine, Worker};
use tracing::warn;

use super::helper::Stop;

/// The interval between updates. A listing applies the remaining changes itself, so a shorter interval makes it faster.
const PERIOD: Duration = Duration::from_millis(50);

/// Starts the thread when it is needed.
pub(super) struct Indexer<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    thread: Option<ScopedJoinHandle<'scope, ()>>,
    has_warned: bool,
}

impl<'scope, 'env> Indexer<'scope, 'env> {
    pub(super) fn new(scope: &'scope Scope<'scope, 'env>) -> Indexer<'scope, 'env> {
        Indexer { scope, thread: None, has_warned: false }
    }

    /// Starts the thread if it has work and is not running.
    pub(super) fn poll(&mut self, engine: &'env Engine, worker: &mut Worker, stop: &'env Stop) {
        if !self.thread.as_ref().is_none_or(ScopedJoinHandle::is_finished) || !engine.has_ordered_index_work(worker) {
            return;
        }
        let run = move || {
            let mut worker = engine.worker();
            while engine.maintain_ordered_indexes(&mut worker, || !stop.is_set())
                && !stop.wait(PERIOD)
                && engine.has_ordered_index_work(&mut worker)
            {}
        };
        match thread::Builder::new().name("kvd-indexer".into()).spawn_scoped(self.scope, run) {
            Ok(thread) => (self.thread, self.has_warned) = (Some(thread), false),
            Err(_) if self.has_warned => {}
            Err(error) => {
                warn!("cannot start the thread for the ordered index, so listings scan all keys for now: {error}");
                self.has_warned = true;
            }
        }
    }
}

impl Drop for Indexer<'_, '_> {
    /// Wakes the thread, so that it notices the stop signal at once.
    fn drop(&mut self) {
        self.thread.iter().for_each(|thread| thread.thread().unpark());
    }
}
