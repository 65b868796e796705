//! Requests that wait, such as BLPOP, WAIT and SAVE.
//!
//! A request that must wait returns a [`Blocked`] value instead of awaiting. The connection sends the earlier replies, waits
//! without holding a latch or the session, and drops the wait if the client goes away.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use kvd_engine::Position;
use kvd_resp::encode::Output;
use kvd_store::StoreError;

use super::Session;

/// A future for which a request waits, and the continuation that it returns.
pub(crate) struct Blocked<'s> {
    pub(crate) waiting: LocalBoxFuture<'s, Resume<'s>>,
    /// Whether the request waits for other clients. Such a wait can be endless, so the connection drops it as soon as the client
    /// closes its side or the server stops.
    pub(crate) is_idle: bool,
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
        let waiting = future.map(|output| -> Resume<'s> { Box::new(move |session| Box::pin(resume(session, output))) });
        Blocked { waiting: Box::pin(waiting), is_idle: true }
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
