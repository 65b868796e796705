//! Runs slow work on the blocking thread pool so that it does not stall connections.

use std::any::Any;
use std::sync::Arc;

use kvd_engine::{Awaited, Waiter};
use kvd_resp::error::RespError;
use kvd_wire::rest::problem::Problem;
use tracing::error;

/// The error returned when a blocking task panics. The details are logged.
#[derive(Debug)]
pub(super) struct Failed;

impl From<Failed> for Problem {
    fn from(_: Failed) -> Problem {
        Problem::internal()
    }
}

impl From<Failed> for RespError {
    fn from(_: Failed) -> RespError {
        "ERR internal error; see the server log for details".into()
    }
}

tokio::task_local! {
    static KEPT: Option<Arc<dyn Any + Send + Sync>>;
}

/// Holds `guard` until `future` and all blocking tasks that it started have finished. Blocking tasks keep running if
/// the future is dropped.
pub(super) fn with_guard<F: Future>(
    guard: Option<Arc<dyn Any + Send + Sync>>,
    future: F,
) -> impl Future<Output = F::Output> {
    KEPT.scope(guard, future)
}

/// Runs `work` on the blocking thread pool. Its `Awaited` argument reports whether this future has been dropped, so
/// that the work can stop early.
pub(super) async fn run<T: Send + 'static>(work: impl FnOnce(Awaited) -> T + Send + 'static) -> Result<T, Failed> {
    let waiter = Waiter::default();
    let (awaited, kept) = (waiter.awaited(), KEPT.try_with(Option::clone).ok());
    let work = move || {
        let _kept = kept;
        work(awaited)
    };
    tokio::task::spawn_blocking(work).await.map_err(|error| {
        error!(%error, "a request failed");
        Failed
    })
}
