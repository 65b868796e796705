//! Detects the events that end a pop's wait early: its client has gone, or the server is stopping.

use std::future::poll_fn;
use std::task::Poll;

use futures_util::FutureExt as _;
use kvd_rest::problem::Problem;

use super::socket::Socket;
use crate::state::{ServerState, State};

/// The error message of an interrupted wait. A half-closed connection also ends the wait, because the server reads the same
/// end of stream as from a closed one. A follower that stops therefore half-closes the connections of the waits that it proxies.
const ENDED: &str =
    "the wait has ended, because a server is stopping or the connection was closed for writing; nothing was taken";

#[derive(Clone, Copy)]
pub(super) struct Interruption<'a> {
    pub(super) server: &'a ServerState,
    pub(super) socket: &'a Socket,
    /// Whether a follower has proxied the request to this server.
    pub(super) is_proxied: bool,
}

impl Interruption<'_> {
    /// Waits for an interruption, and returns the error for the request.
    pub(super) async fn wait(self) -> Problem {
        // No waker is needed, because the signal to stop makes the connection poll its request.
        let stopping =
            poll_fn(|_| if self.server.state() == State::Stopping { Poll::Ready(()) } else { Poll::Pending });
        let ended = || Problem::stopping().with_detail(ENDED);

        tokio::select! {
            biased;
            () = self.socket.read_closed() => ended(),
            // A leader begins to stop before it transfers its leadership. `no-leader` makes the follower wait on the next one.
            () = stopping => if self.is_proxied { Problem::no_leader() } else { ended() },
        }
    }

    /// Fails if the request has already been interrupted.
    pub(super) fn check(self) -> Result<(), Problem> {
        self.wait().now_or_never().map_or(Ok(()), Err)
    }
}
