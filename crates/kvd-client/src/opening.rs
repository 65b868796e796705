//! Orders a client's requests after the first connections of its streams.
//!
//! A function that is not `async` cannot wait for a connection. It starts an [`Opening`] instead, and the client's later
//! requests wait for that. A program that starts a watch and then reads therefore misses no change.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use tokio::runtime::Handle;

/// The openings of a client and its clones. An opening is abandoned once nothing else refers to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Openings(Arc<Mutex<Vec<WeakShared<BoxFuture<'static, ()>>>>>);

/// An attempt to connect. It advances while any task waits for it.
pub(crate) struct Opening<T> {
    attempt: Shared<BoxFuture<'static, ()>>,
    outcome: Arc<Mutex<Option<T>>>,
}

impl Openings {
    pub(crate) fn add<T: Send + 'static>(&self, attempt: impl Future<Output = T> + Send + 'static) -> Opening<T> {
        let outcome = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&outcome);
        let attempt = attempt.map(move |value| *lock(&slot) = Some(value)).boxed().shared();

        lock(&self.0).extend(attempt.downgrade());
        Opening { attempt, outcome }
    }

    /// Waits until every attempt so far has succeeded or failed.
    pub(crate) async fn wait(&self) {
        for attempt in self.pending() {
            attempt.await;
        }
    }

    fn pending(&self) -> Vec<Shared<BoxFuture<'static, ()>>> {
        let mut attempts = lock(&self.0);
        attempts.retain(|attempt| attempt.upgrade().is_some_and(|attempt| attempt.peek().is_none()));
        attempts.iter().filter_map(WeakShared::upgrade).collect()
    }
}

impl<T> Opening<T> {
    /// Runs the attempt in the background, if the caller is in a Tokio runtime.
    pub(crate) fn spawn(&self) {
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(self.attempt.clone());
        }
    }

    /// Returns whether the attempt has ended with an outcome that satisfies `predicate`.
    pub(crate) fn has_outcome(&self, predicate: impl FnOnce(&T) -> bool) -> bool {
        lock(&self.outcome).as_ref().is_some_and(predicate)
    }

    /// Waits for the outcome, which can be taken only once. This method is cancel safe.
    pub(crate) async fn take(&self) -> T {
        self.attempt.clone().await;
        lock(&self.outcome).take().expect("the attempt stores its outcome before it ends")
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic cannot leave the list or an outcome in an inconsistent state, so ignore poisoning.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
