//! Decides what happens to a connection when its member loses the leadership.
//!
//! A planned transfer waits for the requests in flight. The connection then *moves*: its later requests, and a blocking command
//! that has found nothing, run on the next leader. Any other loss closes the connection, and so does state that cannot move.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use kvd_engine::Position;
use kvd_resp::parse::{Parser, Requests};

use super::Connection;
use crate::net::connection_info::ConnectionInfo;
use crate::net::stream::Stream;
use crate::net::timeouts::ConnectionTimer;
use crate::resp::proxy::{self, Handover};
use crate::resp::service::IoBuffers;
use crate::resp::socket::Socket;
use crate::state::ServerState;

/// The flags that a connection shares with [`follow_leadership`].
#[derive(Default)]
pub(super) struct Mobility {
    /// Whether the connection cannot move now.
    pub(super) is_pinned: Cell<bool>,
    /// Whether the leadership has been transferred, and the connection has not reacted yet.
    must_move: Cell<bool>,
}

impl Mobility {
    pub(super) fn must_move(&self) -> bool {
        self.must_move.get()
    }

    /// Waits until the connection must move. No waker is needed, because the task that sets the flag then polls this future.
    pub(super) async fn wait_for_move(&self) {
        poll_fn(|_| if self.must_move() { Poll::Ready(()) } else { Poll::Pending }).await
    }
}

/// Returns a proxied connection if this member is the leader, and otherwise hands it back or refuses it.
pub(super) async fn accept_proxied(
    server: &ServerState,
    stream: Stream,
    info: &ConnectionInfo,
    timer: &ConnectionTimer,
) -> io::Result<Option<Stream>> {
    let Some(member) = server.member() else { return Ok(Some(stream)) };

    // The proxying member believes that this member is the leader. Wait, because it may be about to become the leader.
    match (member.remote_leader(true).await, &info.marker) {
        (Ok(None), _) => return Ok(Some(stream)),
        (Ok(Some(_)), Some(marker)) => {
            proxy::hand_back(&mut Socket::new(stream, timer, server), marker, None, &[]).await?
        }
        (Ok(Some(_)), None) => {}
        (Err(_), _) => proxy::refuse(server, &mut Socket::new(stream, timer, server)).await?,
    }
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
            member.wait_leadership_lost().await;
            if backend.is_partitioned() || mobility.is_pinned.get() || !member.is_handing_over() {
                return;
            }
            mobility.must_move.set(true);
        }
    };

    tokio::select! {
        biased;
        () = must_close => Ok(()),
        served = serving => served,
    }
}

impl Connection<'_> {
    /// Returns whether this connection's requests need an admission, because they may run on the leader of a cluster.
    #[inline]
    pub(super) fn needs_admission(&self) -> bool {
        self.session.store.is_some_and(|store| store.confirms_reads()) && self.admission.is_none()
    }

    /// Waits for any leadership transfer in progress, and delays the next one until [`Connection::release_admission`].
    pub(super) async fn admit(&mut self) {
        let Some(member) = self.session.server.member() else { return };

        self.admission = Some(member.admit().await);
        self.mobility.is_pinned.set(true);
    }

    /// Lets the leadership move, unless the client is in the middle of a transaction.
    #[inline]
    pub(super) fn release_admission(&mut self) {
        if self.admission.is_some() && self.session.queue.is_none() && self.session.watched.bytes == 0 {
            self.admission = None;
            self.mobility.is_pinned.set(self.session.listener.is_some());
        }
    }

    /// Forgets the positions of the previous leadership, whose commits are all visible. A proxied connection moves only by being
    /// handed back.
    pub(super) fn note_move(&mut self) {
        if self.mobility.must_move() {
            self.session.receipt.position = Position::NONE;
            self.mobility.must_move.set(self.session.is_proxied());
        }
    }

    /// Takes a new admission after a wait for the client. Returns whether the leadership has moved meanwhile.
    pub(super) async fn has_moved_during_send(&mut self) -> bool {
        if !self.needs_admission() {
            return false;
        }

        self.admit().await;
        self.mobility.must_move()
    }

    /// Continues with `handover` and the unparsed input on the leader. Returns the input that this member must serve after all,
    /// or `None` if the connection has ended.
    pub(super) async fn go_to_leader(
        &mut self,
        handover: Handover,
        parser: &mut Parser,
        buffers: &mut IoBuffers,
    ) -> io::Result<Option<BytesMut>> {
        self.release_admission();
        self.note_move();
        self.session.refresh_store();

        let parser = std::mem::replace(parser, Parser::new(&self.session.server.config.limits));
        let mut unexecuted = BytesMut::from(Bytes::from(handover.requests));
        unexecuted.extend_from_slice(&parser.into_unparsed(&buffers.input));

        // A proxied connection has no charge, so it must not keep the buffers of its first request.
        buffers.input = BytesMut::new();
        buffers.requests = Requests::default().into();
        self.session.charge_input(unexecuted.capacity(), 0);

        // Proxying a proxied connection again would add a hop with each change of leader.
        if self.session.is_proxied() && (self.session.is_follower || self.mobility.must_move()) {
            self.hand_back(&unexecuted).await?;
            return Ok(None);
        }
        proxy::proxy(&mut self.session, &mut self.socket, self.timer, self.stopping, unexecuted, handover.is_late).await
    }

    /// Ends the connection between two responses. A proxied connection that must move is handed back.
    pub(super) async fn end(&mut self, parser: &mut Parser, input: &[u8]) -> io::Result<()> {
        if self.must_hand_back(parser) && !self.session.should_close {
            let parser = std::mem::replace(parser, Parser::new(&self.session.server.config.limits));
            Box::pin(self.hand_back(&parser.into_unparsed(input))).await
        } else {
            Box::pin(self.socket.send(&[], false)).await
        }
    }

    /// Returns whether a proxied connection must move now. A request that is being skipped cannot, because it has its reply.
    #[inline]
    pub(super) fn must_hand_back(&self, parser: &Parser) -> bool {
        self.mobility.must_move() && self.session.is_proxied() && !parser.is_skipping()
    }

    /// Returns the connection to the member that proxies it. Does nothing if that member is too old to take it.
    async fn hand_back(&mut self, unexecuted: &[u8]) -> io::Result<()> {
        let marker = self.session.origin.and_then(|origin| origin.info.marker.as_deref());
        let Some(marker) = marker else { return Ok(()) };

        proxy::hand_back(&mut self.socket, marker, Some(&self.session), unexecuted).await
    }
}
