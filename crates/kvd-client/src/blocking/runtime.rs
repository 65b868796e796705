//! The runtime of a blocking client, which also works while the calling thread is inside another Tokio runtime.
//!
//! Tokio panics if such a thread runs or drops a runtime. A background thread therefore runs the connections and the timers,
//! and the calling thread polls only its own future, which need not be `Send`.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use futures_util::future::{AbortHandle, abortable};
use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::task::coop::unconstrained;

use crate::Error;

#[derive(Debug)]
pub(super) struct Runtime {
    /// The Tokio runtime, shared with the background thread. `None` only during the drop.
    tokio: Option<Arc<tokio::runtime::Runtime>>,
    /// The handle that stops the background thread, once the thread has started.
    background: Mutex<Option<AbortHandle>>,
}

/// Wakes a thread that waits in [`poll_to_completion`].
struct Unparker(Thread);

impl Runtime {
    pub(super) fn new() -> io::Result<Runtime> {
        let tokio = Builder::new_current_thread().enable_all().build()?;
        Ok(Runtime { tokio: Some(Arc::new(tokio)), background: Mutex::default() })
    }

    pub(super) fn enter(&self) -> EnterGuard<'_> {
        self.tokio().enter()
    }

    /// Runs `future` on the calling thread. Fails if a background thread is needed and cannot start.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> Result<T, Error> {
        // A call from inside this very runtime would wait for itself, so Tokio's panic is the better outcome.
        let is_in_other_runtime = Handle::try_current().is_ok_and(|current| current.id() != self.tokio().handle().id());
        if !is_in_other_runtime {
            return Ok(self.tokio().block_on(future));
        }

        self.start_background().map_err(Error::NoRuntime)?;
        let _context = self.enter();
        // The calling task cannot yield, so its runtime would never renew its budget.
        Ok(poll_to_completion(unconstrained(future)))
    }

    /// Waits until the scheduler has checked for I/O and run its tasks `count` times. Await it in [`block_on`](Self::block_on).
    pub(super) async fn run_rounds(&self, count: usize) {
        let rounds = async move {
            for _ in 0..count {
                tokio::task::yield_now().await;
            }
        };

        // On the calling thread, a yield could wait for the other runtime, which is blocked.
        let has_background = self.background().is_some();
        if has_background {
            self.tokio().spawn(rounds).await.expect("the task cannot panic, and the runtime outlives this call");
        } else {
            rounds.await;
        }
    }

    fn start_background(&self) -> io::Result<()> {
        let mut background = self.background();
        if background.is_none() {
            let tokio = Arc::clone(self.tokio());
            let (until_stopped, stop) = abortable(pending::<()>());
            thread::Builder::new().name("kvd-client".to_owned()).spawn(move || tokio.block_on(until_stopped))?;
            *background = Some(stop);
        }
        Ok(())
    }

    fn tokio(&self) -> &Arc<tokio::runtime::Runtime> {
        self.tokio.as_ref().expect("only the drop takes the runtime")
    }

    fn background(&self) -> MutexGuard<'_, Option<AbortHandle>> {
        // A panic cannot leave the handle in an inconsistent state, so ignore poisoning.
        self.background.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        if let Some(stop) = self.background().take() {
            stop.abort();
        }

        // If the background thread has not ended yet, it drops the Tokio runtime itself.
        if let Some(tokio) = self.tokio.take().and_then(Arc::into_inner)
            && Handle::try_current().is_ok()
        {
            tokio.shutdown_background();
        }
    }
}

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Polls `future` on the calling thread, which sleeps while the future is pending.
fn poll_to_completion<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unparker(thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);

    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}
