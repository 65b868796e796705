//! Detects the events that end a pop's wait early: its client has gone, or the server is stopping.

use std::future::poll_fn;
use std::task::Poll;

use futures_util::FutureExt as _;
use kvd_rest::problem::Problem;

use super::socket::Socket;
use crate::state::{ServerState, State};

/// A client that has only closed its write side counts as gone, because the server cannot tell the difference in time. A
/// follower that stops uses this to end the waits that it proxies.
const ENDED: &str =
    "the wait has ended, because a server is stopping or the connection was closed for writing; nothing was taken";

#[derive(Clone, Copy)]
pub(super) struct Interruption<'a> {
    pub(super) server: &'a ServerState,
    pub(super) socket: &'a Socket,
}

impl Interruption<'_> {
    /// Waits for an interruption, and returns the error for the request.
    pub(super) async fn wait(self) -> Problem {
        // No waker is needed, because the signal to stop makes the connection poll its request.
        let stopping =
            poll_fn(|_| if self.server.state() == State::Stopping { Poll::Ready(()) } else { Poll::Pending });
        tokio::select! {
            () = stopping => {}
            () = self.socket.read_closed() => {}
        }
        Problem::stopping().with_detail(ENDED)
    }

    /// Fails if the request has already been interrupted.
    pub(super) fn check(self) -> Result<(), Problem> {
        self.wait().now_or_never().map_or(Ok(()), Err)
    }
}
