//! The one way in which a request waits after it has given up on a worker thread ([`kvd_engine::request_thread`]).
//!
//! The request waits as a task, and retries on its worker at growing intervals. It also queues for one of a few permits, with
//! which it runs on a blocking thread and waits there. The queue prevents starvation, and lets a request do what only a blocking
//! thread may do, such as flushing the journal. The retries let it pass requests that wait for something else.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, MutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

/// The number of blocking threads on which the requests of one store wait.
const THREADS_MAX: u32 = 4;

const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(1);
const RETRY_INTERVAL_MAX: Duration = Duration::from_millis(256);

/// The waiting requests of one store.
pub struct WaitQueue {
    threads: Arc<Semaphore>,
    last_attempts: Mutex<()>,
}

/// One request's place in the queue.
pub struct QueuedRequest {
    acquiring: BoxFuture<'static, OwnedSemaphorePermit>,
    permit: Option<OwnedSemaphorePermit>,
    retry_interval: Duration,
}

impl Default for WaitQueue {
    fn default() -> WaitQueue {
        WaitQueue { threads: Arc::new(Semaphore::new(THREADS_MAX as usize)), last_attempts: Mutex::new(()) }
    }
}

impl WaitQueue {
    pub fn join(&self) -> QueuedRequest {
        let acquiring =
            Arc::clone(&self.threads).acquire_owned().map(|permit| permit.expect("the semaphore is never closed"));
        QueuedRequest { acquiring: Box::pin(acquiring), permit: None, retry_interval: RETRY_INTERVAL_MIN }
    }

    /// Waits for the turn of a job's last attempt. The writes that the previous one has held back run first.
    pub async fn turn_for_last_attempt(&self) -> MutexGuard<'_, ()> {
        let turn = self.last_attempts.lock().await;
        drop(self.threads.acquire_many(THREADS_MAX).await);
        turn
    }
}

impl QueuedRequest {
    /// Waits for a retry on the worker, for a request that currently cannot run on a blocking thread.
    pub async fn back_off(&mut self, queue: &WaitQueue) {
        let interval = self.retry_interval;
        *self = QueuedRequest { retry_interval: RETRY_INTERVAL_MAX.min(2 * interval), ..queue.join() };
        sleep(interval).await;
    }

    /// Waits for the request's next attempt. Returns `None` if it should retry on its worker, or else the permit with which it
    /// should run on a blocking thread.
    pub async fn next_attempt(&mut self) -> Option<OwnedSemaphorePermit> {
        if self.permit.is_some() {
            return self.permit.take();
        }

        // The cause has often gone by the time of the permit, so one more retry usually saves the thread.
        self.permit = timeout(self.retry_interval, &mut self.acquiring).await.ok();
        self.retry_interval = RETRY_INTERVAL_MAX.min(2 * self.retry_interval);
        None
    }
}
