//! Long work, on a thread that serves no connections.

use std::any::Any;
use std::sync::Arc;

use kvd_engine::{Awaited, Waiter};
use kvd_wire::resp::error::Refusal;
use kvd_wire::rest::problem::Problem;
use tracing::error;

/// The work panicked. The log has more.
#[derive(Debug)]
pub(super) struct Failed;

impl From<Failed> for Problem {
    fn from(_: Failed) -> Problem {
        Problem::internal()
    }
}

impl From<Failed> for Refusal {
    fn from(_: Failed) -> Refusal {
        "ERR internal error; the server's log has more".into()
    }
}

tokio::task_local! {
    static KEPT: Option<Arc<dyn Any + Send + Sync>>;
}

/// Keeps a guard until a future has ended, and with it all long work that it has begun. That goes on when the future is dropped.
pub(super) fn keeping<F: Future>(
    guard: Option<Arc<dyn Any + Send + Sync>>,
    future: F,
) -> impl Future<Output = F::Output> {
    KEPT.scope(guard, future)
}

/// Does work on such a thread. The work can ask whether a client still waits for it: none does once this future is dropped.
///
/// # Errors
/// The work panicked.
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
