//! The permits that limit the number of long jobs, and the Lua memory of those with scripts.

use std::sync::Arc;

use kvd_store::claims;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::memory::LuaMemory;
use crate::resp::shared::{LongJobs, Shared};

/// The right to run one long job. Dropping it wakes the script that waits for more memory.
pub(super) struct Permit {
    permits: Option<OwnedSemaphorePermit>,
    shared: Arc<Shared>,
}

impl Permit {
    /// Waits for a permit. `lua_memory` is `None` for a job without a script.
    pub(super) async fn acquire(shared: &Arc<Shared>, lua_memory: Option<LuaMemory>) -> Permit {
        let jobs = &shared.long_jobs;
        let permits = match lua_memory {
            None => in_order(&jobs.others, 1).await,
            Some(memory) if memory.has_grown => without_blocking_others(jobs, memory.shares).await,
            Some(memory) => in_order(&jobs.with_scripts, memory.shares).await,
        };
        jobs.cores.add_job();
        Permit { permits: Some(permits), shared: Arc::clone(shared) }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shared.long_jobs.cores.remove_job();
        self.permits = None;
        self.shared.long_jobs.released.notify_one();
    }
}

async fn in_order(semaphore: &Arc<Semaphore>, count: usize) -> OwnedSemaphorePermit {
    Arc::clone(semaphore).acquire_many_owned(count as u32).await.expect("the semaphore is never closed")
}

/// Waits until `count` permits for scripts are free at once. Waiting in the semaphore's queue would hold back all free permits,
/// so one endless script could then block every other script.
async fn without_blocking_others(jobs: &LongJobs, count: usize) -> OwnedSemaphorePermit {
    let _turn = match jobs.growing.try_lock() {
        Ok(turn) => turn,
        Err(_) => {
            claims::release_unused();
            jobs.growing.lock().await
        }
    };

    loop {
        if let Ok(permits) = Arc::clone(&jobs.with_scripts).try_acquire_many_owned(count as u32) {
            return permits;
        }
        claims::release_unused();
        jobs.released.notified().await;
    }
}
