//! Requests that wait, such as BLPOP, WAIT and SAVE.
//!
//! A request that must wait returns a [`Blocked`] value instead of awaiting. The connection sends the earlier replies, waits
//! without holding a latch or the session, and drops the wait if the client goes away.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use kvd_engine::Position;
use kvd_redis::TimeoutArgument;
use kvd_resp::encode::Output;
use kvd_store::StoreError;
use tokio::time::Instant;

use super::Session;

/// A future for which a request waits, and the continuation that it returns.
pub(crate) struct Blocked<'s> {
    pub(crate) waiting: LocalBoxFuture<'s, Resume<'s>>,
    /// Whether the request waits for other clients. Such a wait can be endless, so the connection drops it as soon as the client
    /// closes its side or the server stops.
    pub(crate) is_idle: bool,
    /// The request, if it can continue on the next leader of a cluster.
    pub(crate) movable: Option<Box<MovableRequest>>,
}

/// A blocking command that has had no effect so far.
pub(crate) struct MovableRequest {
    pub(crate) arguments: Vec<Vec<u8>>,
    pub(crate) timeout_argument: TimeoutArgument,
    pub(crate) deadline: Option<Instant>,
}

impl MovableRequest {
    /// Returns the arguments of a request that waits for the remaining time.
    pub(crate) fn into_arguments(mut self) -> Vec<Vec<u8>> {
        let Some(deadline) = self.deadline else { return self.arguments };
        // A timeout of zero would never end.
        let remaining_ms = deadline.saturating_duration_since(Instant::now()).as_millis().max(1);

        let (index, text) = match self.timeout_argument {
            TimeoutArgument::Milliseconds(index) => (index, remaining_ms.to_string()),
            TimeoutArgument::Seconds(index) => (index, format!("{}.{:03}", remaining_ms / 1_000, remaining_ms % 1_000)),
        };
        self.arguments[index] = text.into_bytes();
        self.arguments
    }
}

/// Writes the request's reply, or returns the next thing to wait for.
pub(crate) type Resume<'s> =
    Box<dyn for<'a> FnOnce(&'a mut Session<'s>) -> LocalBoxFuture<'a, Option<Blocked<'s>>> + 's>;

impl<'s> Blocked<'s> {
    /// Waits for `future`, and passes its output to `resume`, which may block again.
    pub(crate) fn new<T: 's>(
        future: impl Future<Output = T> + 's,
        resume: impl FnOnce(&mut Session<'s>, T) -> Option<Blocked<'s>> + 's,
    ) -> Blocked<'s> {
        Blocked { is_idle: false, ..Blocked::idle(future, async move |session, output| resume(session, output)) }
    }

    /// Like [`Blocked::new`], for a request that waits for other clients.
    pub(crate) fn idle<T: 's>(
        future: impl Future<Output = T> + 's,
        resume: impl AsyncFnOnce(&mut Session<'s>, T) -> Option<Blocked<'s>> + 's,
    ) -> Blocked<'s> {
        let waiting = future.map(|output| -> Resume<'s> {
            Box::new(move |session| {
                session.resume();
                Box::pin(resume(session, output))
            })
        });
        Blocked { waiting: Box::pin(waiting), is_idle: true, movable: None }
    }

    /// Waits for `future`, and then writes the reply with `write`, or else the error.
    pub(crate) fn reply<T: 's>(
        future: impl Future<Output = Result<T, StoreError>> + 's,
        write: impl FnOnce(&mut Output, T) + 's,
    ) -> Blocked<'s> {
        Blocked::new(future, |session, result| {
            session.begin_response(Position::NONE);
            match result {
                Ok(output) => write(&mut session.output, output),
                Err(error) => session.output.error(&session.error(error)),
            }
            None
        })
    }
}
