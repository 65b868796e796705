//! Decides what happens to a connection when its member loses the leadership.
//!
//! After a planned transfer the connection *moves*: its transaction, the requests that have not run, and a blocking command that
//! has found nothing continue on the next leader. Any other loss closes the connection, and so does state that cannot move.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io;
use std::task::Poll;

use crate::net::connection_info::ConnectionInfo;
use crate::net::stream::Stream;
use crate::net::timeouts::ConnectionTimer;
use crate::resp::proxy::{self, ConnectionState};
use crate::resp::socket::Socket;
use crate::state::{ServerState, State};

/// The flags that a connection shares with [`follow_leadership`].
#[derive(Default)]
pub(super) struct Mobility {
    /// Whether the connection cannot move now.
    pub(super) is_pinned: Cell<bool>,
    /// Whether the leadership has been transferred, and the connection has not reacted yet.
    pub(super) must_move: Cell<bool>,
    /// Whether the connection has an admission, so that it may be in the middle of a request.
    pub(super) is_admitted: Cell<bool>,
    /// Whether [`follow_leadership`] has seen this member as the leader, and has not seen that leadership end.
    expects_leadership: Cell<bool>,
}

impl Mobility {
    pub(super) fn must_move(&self) -> bool {
        self.must_move.get()
    }

    /// Waits until the connection must move. No waker is needed, because the task that sets the flag then polls this future.
    pub(super) async fn wait_for_move(&self) {
        poll_fn(|_| if self.must_move() { Poll::Ready(()) } else { Poll::Pending }).await
    }

    /// Waits until [`follow_leadership`] has reacted to a loss of the leadership that has already happened. A change of leader
    /// wakes its waiters one after another, so a transfer can end and admit this connection before its own notification arrives.
    /// That notification wakes the task, so no waker is needed.
    pub(super) async fn catch_up(&self, is_leader: impl Fn() -> bool) {
        poll_fn(|_| if self.expects_leadership.get() && !is_leader() { Poll::Pending } else { Poll::Ready(()) }).await
    }
}

/// Returns a proxied connection and its state, if this member is its leader. Otherwise hands the connection back or refuses it.
pub(super) async fn accept_proxied(
    server: &ServerState,
    mut stream: Stream,
    info: &ConnectionInfo,
    timer: &ConnectionTimer,
) -> io::Result<Option<(Stream, Box<ConnectionState>)>> {
    let (Some(member), Some(marker)) = (server.member(), &info.marker) else { return Ok(None) };

    // A member of 0.6 sends neither a term nor a state until it has applied its feature level. It takes the connection back and
    // tries again. From 0.8 on, close such a connection.
    if let Some(term) = info.term {
        let state = ConnectionState::decode(&kvd_cluster::receive(&mut stream, u32::MAX).await?)?;
        match member.accepts_forwarded(term).await {
            Ok(true) => return Ok(Some((stream, Box::new(state)))),
            Ok(false) => {}
            // A stopping member has not waited for a leader, so its follower may find one.
            Err(_) if server.state() == State::Stopping => {}
            // A follower has no deadline across its attempts, and would send the connection here again.
            Err(_) => return proxy::refuse(server, &mut Socket::new(stream, timer, server)).await.map(|()| None),
        }
    }

    proxy::hand_back(&mut Socket::new(stream, timer, server), marker, None, &[]).await?;
    Ok(None)
}

/// Runs `serving` until it ends, or until a change of leader closes the connection.
pub(super) async fn follow_leadership(
    server: &ServerState,
    info: &ConnectionInfo,
    mobility: &Mobility,
    serving: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let must_close = async {
        let backend = server.backend.wait().await;
        // Direct clients of a partitioned node do not depend on the leader of the node group until they subscribe.
        let depends_on_leader = info.is_forwarded || !backend.is_partitioned();
        let Some(member) = backend.member() else { return pending().await };
        if !depends_on_leader {
            // Some Sentinel clients look for another node only when their connection closes.
            return if server.config.sentinel.is_enabled() { member.wait_isolated().await } else { pending().await };
        }

        loop {
            member.wait_leadership().await;
            mobility.expects_leadership.set(true);
            member.wait_leader_change(None).await;
            mobility.expects_leadership.set(false);

            if backend.is_partitioned() || mobility.is_pinned.get() || !member.is_handing_over() {
                return;
            }
            mobility.must_move.set(true);
        }
    };

    // A stalled worker can miss a whole period without the leadership, so the term is checked whenever the connection wakes.
    let has_outlived_term = poll_fn(|_| {
        if info.term.is_none() || !server.member().is_some_and(|member| member.leads_after(info.term)) {
            return Poll::Pending;
        }
        mobility.must_move.set(true);
        if mobility.is_admitted.get() { Poll::Ready(()) } else { Poll::Pending }
    });

    tokio::select! {
        biased;
        () = must_close => Ok(()),
        () = has_outlived_term => Ok(()),
        served = serving => served,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_connection_waits_only_for_a_loss_of_the_leadership_that_it_has_not_seen() {
        for (expects_leadership, is_leader, waits) in
            [(true, false, true), (true, true, false), (false, false, false), (false, true, false)]
        {
            let mobility = Mobility { expects_leadership: Cell::new(expects_leadership), ..Mobility::default() };
            assert_eq!(mobility.catch_up(|| is_leader).now_or_never().is_none(), waits);
        }
    }
}
