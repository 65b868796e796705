//! Runs blocking work without stalling the other tasks of the cluster's runtime. Those tasks send and answer heartbeats, so a
//! stall can cause an election.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Copying this many bytes takes long enough to be worth a thread handoff.
const LARGE_BYTES: usize = 2 << 20;

/// Runs `work`, which may wait for the disk.
pub(crate) fn offload<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Runs `work`, which takes time in proportion to `bytes`.
pub(crate) fn offload_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes >= LARGE_BYTES { offload(work) } else { work() }
}
