//! Runs slow work on the blocking thread pool so that it does not stall connections.

use std::any::Any;
use std::sync::{Arc, LazyLock};

use anyhow::Context as _;
use kvd_engine::{Awaited, Waiter, no_touch};
use tracing::error;

use crate::budget::claims::{Claims, Delegation};
use crate::error::StoreError;

/// The size from which a request is parsed, executed or encoded on a blocking thread. Parsing this much takes about a
/// millisecond, which would stall the worker's other connections.
pub const LONG_WORK_BYTES: usize = 256 << 10;

/// The number of arguments, keys or commands above which a request is handled on a blocking thread.
pub const MANY_ITEMS: usize = 4_096;

/// The number of threads that may keep freed memory in the allocator's caches. A burst of requests can start hundreds of threads,
/// which then take turns and therefore do not exit.
const CACHING_THREADS_MAX: usize = 8;

type AnyResult = Box<dyn Any + Send>;

/// Each living thread that has run work holds a clone of this value.
static THREADS: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

thread_local! {
    static THIS_THREAD: Arc<()> = Arc::clone(&THREADS);
}

tokio::task_local! {
    static KEPT: Option<Arc<dyn Any + Send + Sync>>;
}

/// Holds `guard` until `future` and all blocking tasks that it started have finished. Blocking tasks keep running if
/// the future is dropped.
pub(crate) fn with_guard<F: Future>(
    guard: Option<Arc<dyn Any + Send + Sync>>,
    future: F,
) -> impl Future<Output = F::Output> {
    KEPT.scope(guard, future)
}

/// Runs `work` on the blocking thread pool. Its `Awaited` argument reports whether this future has been dropped, so
/// that the work can stop early. Fails if the work panics.
pub async fn run<T: Send + 'static>(work: impl FnOnce(Awaited) -> T + Send + 'static) -> Result<T, StoreError> {
    let result = run_boxed(Box::new(move |awaited| Box::new(work(awaited)))).await?;
    Ok(*result.downcast().expect("the result is that of `work`"))
}

/// Takes work of any type, so that Tokio's task code is compiled only once.
async fn run_boxed(work: Box<dyn FnOnce(Awaited) -> AnyResult + Send>) -> Result<AnyResult, StoreError> {
    let waiter = Waiter::default();
    let awaited = waiter.awaited();
    let kept = KEPT.try_with(Option::clone).ok();
    let is_no_touch = no_touch::is_on();
    let work = move || {
        let _kept = kept;
        let result = no_touch::with(is_no_touch, || work(awaited));
        limit_thread_caches();
        result
    };

    tokio::task::spawn_blocking(work).await.map_err(|error| {
        error!(%error, "a request failed");
        StoreError::Internal
    })
}

/// Empties this thread's cache of the allocator if the pool has many threads, because no budget covers those caches.
fn limit_thread_caches() {
    let threads = THIS_THREAD.with(Arc::strong_count) - 1;
    if threads > CACHING_THREADS_MAX {
        kvd_alloc::flush_thread_cache();
    }
}

/// Works like [`run`], and adds what `work` allocates to the current request's claims. `work` must stop without any effect if a
/// [reservation](kvd_types::scratch::reserve) fails. This function then fails with [`StoreError::NoResponseMemory`].
pub async fn run_metered<T: Send + 'static>(work: impl FnOnce(Awaited) -> T + Send + 'static) -> Result<T, StoreError> {
    let Some(claims) = Claims::current() else { return run(work).await };

    let delegation = Delegation::new(claims);
    let result = run(delegation.metered(work)).await?;
    if delegation.is_refused() { Err(StoreError::NoResponseMemory) } else { Ok(result) }
}

/// Runs `work` on the blocking thread pool if it processes at least [`LONG_WORK_BYTES`], and on this thread otherwise.
pub async fn run_if_long<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StoreError> {
    if bytes < LONG_WORK_BYTES { Ok(work()) } else { run(move |_| work()).await }
}

/// Drops a large value on the blocking thread pool.
pub async fn free(value: impl Send + 'static) {
    // A panic has been logged, and does not change the outcome of the request.
    let _ = run(move |_| drop(value)).await;
}

/// Runs `work` on a thread that shutdown does not wait for. The outer error means that the thread could not start, and
/// the inner error that it panicked.
pub fn detached<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> anyhow::Result<impl Future<Output = anyhow::Result<T>>> {
    let (done, result) = tokio::sync::oneshot::channel();
    let work = move || {
        // The receiver is gone if the server was stopped in the meantime.
        let _ = done.send(work());
    };
    std::thread::Builder::new().name("kvd-loading".into()).spawn(work).context("cannot start a thread")?;
    Ok(async move { result.await.context("a thread panicked") })
}
