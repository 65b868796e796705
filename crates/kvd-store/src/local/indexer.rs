//! The thread that builds and updates a store's ordered indexes. It runs only while it has work, so a store that is
//! never listed, or whose keys rarely change, has no such thread.

use std::sync::Arc;
use std::time::Duration;

use kvd_engine::Worker;
use tracing::{error, warn};

use super::helper::{Helper, Stop};
use super::storage::Storage;

/// The interval between updates. A listing applies the remaining changes itself, so a shorter interval makes it faster.
const PERIOD: Duration = Duration::from_millis(50);

/// Starts the thread when it is needed, and stops it on drop.
#[derive(Default)]
pub(super) struct Indexer {
    thread: Option<Helper>,
    has_warned: bool,
}

impl Indexer {
    /// Starts the thread if it has work and is not running.
    pub(super) fn poll(&mut self, storage: &Arc<Storage>, worker: &mut Worker) {
        if !self.thread.as_ref().is_none_or(Helper::has_ended) || !storage.engine.has_ordered_index_work(worker) {
            return;
        }
        match Helper::start("indexer", storage, run) {
            Ok(thread) => (self.thread, self.has_warned) = (Some(thread), false),
            Err(_) if self.has_warned => {}
            Err(error) => {
                warn!("cannot start the thread for the ordered index, so listings scan all keys for now: {error:#}");
                self.has_warned = true;
            }
        }
    }
}

fn run(storage: &Arc<Storage>, stop: &Stop) -> anyhow::Result<()> {
    let engine = &storage.engine;
    let mut worker = storage.engine.worker();
    while engine.maintain_ordered_indexes(&mut worker, || !stop.is_set())
        && !stop.wait(PERIOD)
        && engine.has_ordered_index_work(&mut worker)
    {}
    Ok(())
}

impl Drop for Indexer {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.thread.take().map(|thread| thread.stop(|| {})) {
            error!("{error:#}");
        }
    }
}
