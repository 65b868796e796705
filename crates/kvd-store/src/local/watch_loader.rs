//! The thread that reads old commits from the journal for watches that are behind.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use kvd_journal::Error;
use tracing::warn;

use super::helper::Stop;
use super::storage::Storage;

/// The delay before a read is repeated if the system lacked file descriptors or memory.
const RETRY: Duration = Duration::from_secs(1);

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

pub(super) fn run(storage: &Storage, stop: &Stop) -> anyhow::Result<()> {
    let waker = Waker::from(Arc::new(Unparker(thread::current())));

    while !stop.is_set() {
        match storage.engine.load_for_watches(&waker) {
            Ok(true) => {}
            Ok(false) => thread::park(),
            Err(error) if error.is_transient() => {
                warn!("cannot read the journal for a watch, which will wait: {error}");
                stop.wait(RETRY);
            }
            // The messages of these errors give advice for a failed start, which does not apply to a running server.
            Err(Error::Damaged { file, what, .. }) => {
                warn!("{file} is damaged: {what}. A watch ends as lagged, and kvd takes a snapshot to replace the file")
            }
            Err(Error::Io { file, cause, .. }) => {
                warn!("cannot read {file} for a watch, which ends as lagged: {cause}")
            }
            Err(error) => warn!("cannot read the journal for a watch, which will end as lagged: {error}"),
        }
    }
    Ok(())
}
