//! Moves a connection between members. A follower passes it to the leader for the requests that need it, and takes it back
//! afterwards. A former leader hands it back.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kvd_cluster::Leader;
use kvd_engine::Position;
use kvd_resp::parse::{LARGE_BYTES, Parser, Requests};
use kvd_store::Store;
use tokio::time::timeout;

use super::{Connection, Event};
use crate::resp::proxy::{self, ConnectionState, Downstream, Handover, Proxied, Upstream};
use crate::resp::rediscovery;
use crate::resp::service::IoBuffers;

/// The pause of a client after which its connection confirms a WATCH. An earlier confirmation would compete with that of the
/// client's next read.
const WATCH_PAUSE_MAX: Duration = Duration::from_millis(10);

/// Waits until the leader sends something for an idle connection. Returns `false` if it closes its side instead.
#[inline]
pub(super) async fn has_input_from(upstream: &mut Option<Box<Upstream>>) -> bool {
    match upstream {
        Some(upstream) => upstream.has_input().await,
        None => pending().await,
    }
}

/// Passing a connection to the leader and back.
impl Connection<'_> {
    /// Gives a proxied connection the state that it had on the proxying member. Returns the Redis error text on failure.
    pub(super) fn adopt(&mut self, state: ConnectionState) -> Result<(), &'static str> {
        self.session.refresh_store();
        state.restore(&mut self.session)?;
        if !self.session.login.is_unauthenticated() {
            self.timer.set_authenticated();
        }

        // A partitioned store proxies only subscribers.
        self.notices = self.session.store.is_some_and(Store::has_keys).then(Box::default);
        Ok(())
    }

    /// Continues with `handover` and the unparsed input on the leader. Returns the input, possibly empty, with which this member
    /// continues, or `None` if the connection has ended.
    pub(super) async fn go_to_leader(
        &mut self,
        handover: Handover,
        parser: &mut Parser,
        buffers: &mut IoBuffers,
    ) -> io::Result<Option<BytesMut>> {
        self.release_admission();
        self.drop_admission();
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
        // The requests wait for an admission until the transfer has ended.
        if !self.session.is_follower && self.session.store.is_some_and(Store::has_keys) {
            return Ok(Some(unexecuted));
        }

        let should_reconnect = self.may_be_sentinel_client && rediscovery::starts_with_data_command(&unexecuted);
        let Connection { session, socket, timer, stopping, upstream, .. } = self;
        let mut downstream = Downstream { session, socket, timer, stopping, should_reconnect };
        let (upstream, input) = match downstream.proxy(upstream.take(), unexecuted, handover.is_late).await? {
            Proxied::Returned(upstream) => (Some(upstream), BytesMut::new()),
            Proxied::Moved(input) => (None, input),
            Proxied::Ended => return Ok(None),
        };
        self.set_upstream(upstream);
        Ok(Some(input))
    }

    /// While the leader has a session for the connection, only the leader lists it among its clients.
    #[cold]
    pub(super) fn set_upstream(&mut self, upstream: Option<Box<Upstream>>) {
        self.session.has_upstream = upstream.is_some();
        self.session.client.info().is_proxied = upstream.is_some();
        self.upstream = upstream;
    }

    /// Reacts to the input from the leader for an idle connection, or to its end. Returns whether the connection stays open.
    pub(super) async fn attend_to_leader(
        &mut self,
        has_input: bool,
        parser: &mut Parser,
        buffers: &mut IoBuffers,
    ) -> io::Result<bool> {
        let (Some(store), Some(member)) = (self.session.store, self.session.server.member()) else { return Ok(false) };
        if self.upstream.as_ref().is_some_and(|upstream| upstream.stream.is_lost()) {
            // This member has the session's state, so the next write can use another connection.
        } else if !has_input {
            // A leader that is still in office has closed the connection on purpose, as for CLIENT KILL.
            self.session.settle();
            let confirmed = timeout(member.cluster().election_timeout(), store.wait_read_index()).await;
            let has_leader = matches!(confirmed, Ok(Ok(true)));
            if has_leader && self.upstream.as_ref().is_some_and(|upstream| member.is_current(&upstream.leader)) {
                return Ok(false);
            }
        } else if self.upstream.as_ref().is_some_and(|upstream| member.is_current(&upstream.leader)) {
            return Ok(self.go_to_leader(Handover::default(), parser, buffers).await?.is_some());
        }

        self.set_upstream(None);
        Ok(true)
    }

    /// Returns whether the incomplete request in the input is large, and can be streamed to the leader instead of being buffered.
    #[inline]
    pub(super) fn should_stream_request(&self, parser: &Parser, input: &[u8]) -> bool {
        self.upstream.is_some()
            && parser.is_amid_request(input)
            && parser.announced().is_some_and(|(bytes, _)| bytes.max(input.len()) >= LARGE_BYTES)
    }

    /// Lets the proxying member take the connection back after the buffered responses, unless it needs the leader. All complete
    /// requests must have run.
    pub(super) fn offer_return(&mut self, parser: &Parser, input: &[u8]) {
        let session = &self.session;
        // A follower would make relaxed reads linearizable, and has left the deadline for authentication to the leader.
        let needs_leader = session.is_in_transaction()
            || !session.has_plain_replies()
            || session.is_relaxed
            || session.login.is_unauthenticated();
        if needs_leader || session.must_wait() || parser.is_amid_request(input) || parser.is_skipping() {
            return;
        }

        // An unknown outcome must close the connection instead.
        self.review_output();
        let marker = self.session.origin.and_then(|origin| origin.info.marker.as_deref());
        if !self.must_stop_executing()
            && let (Some(notices), Some(marker)) = (&mut self.notices, marker)
        {
            notices.write(marker, &mut self.session);
        }
    }
}

/// Changes of the leadership.
impl Connection<'_> {
    /// Returns whether this connection's requests need an admission, because they may run on the leader of a cluster.
    #[inline]
    pub(super) fn needs_admission(&self) -> bool {
        self.session.store.is_some_and(|store| store.confirms_reads()) && self.admission.is_none()
    }

    /// Waits for any leadership transfer in progress, and delays the next one until [`Connection::release_admission`].
    /// Afterwards, `must_move` reflects every transfer that has ended.
    pub(super) async fn admit(&mut self) {
        let Some(member) = self.session.server.member() else { return };

        self.admission = Some(member.admit().await);
        self.mobility.catch_up(|| member.leader() == Leader::Local).await;
        self.mobility.is_admitted.set(true);
    }

    /// Lets the leadership move, unless the client is in the middle of a transaction that cannot move with it.
    #[inline]
    pub(super) fn release_admission(&mut self) {
        if self.admission.is_some() {
            self.mobility.is_pinned.set(!ConnectionState::can_move(&self.session));
            if ConnectionState::can_move_transaction(&self.session) {
                self.drop_admission();
            }
        }
    }

    pub(super) fn drop_admission(&mut self) {
        self.admission = None;
        self.mobility.is_admitted.set(false);
    }

    /// Works like [`Connection::receive`], but confirms the watched revisions unless input arrives first.
    ///
    /// Unconfirmed revisions cannot move to another member, so their connection keeps its admission and delays a planned
    /// transfer. The client's next read normally confirms them.
    pub(super) async fn receive_or_confirm(
        &mut self,
        parser: &mut Parser,
        buffers: &mut IoBuffers,
        is_amid_request: bool,
        // This type gives `receive` a second instance, so that the usual one is still inlined into its only caller.
        mut end_signal: &mut (dyn Future<Output = ()> + Unpin),
    ) -> io::Result<Event> {
        let store = self.session.store.expect("only a loaded store has watched keys");
        let is_transfer_waiting = store.member().is_some_and(|member| member.try_admit().is_none());

        // A read that reserves memory first cannot be cancelled.
        if is_transfer_waiting || self.keeps_input(is_amid_request) {
            self.session.confirm_watch().await;
        } else {
            let is_leader = {
                let mut receiving = pin!(self.receive(parser, buffers, is_amid_request, &mut end_signal));
                if let Ok(event) = timeout(WATCH_PAUSE_MAX, &mut receiving).await {
                    return event;
                }
                tokio::select! {
                    biased;
                    event = receiving => return event,
                    is_leader = store.confirm_leadership() => is_leader,
                }
            };
            self.session.end_watch_confirmation(is_leader);
        }

        self.release_admission();
        Ok(Event::Confirmation)
    }

    /// Forgets the positions of the previous leadership, whose commits are all visible. A proxied connection moves only by being
    /// handed back.
    #[inline]
    pub(super) fn note_move(&mut self) {
        if self.mobility.must_move() {
            self.session.receipt.position = Position::NONE;
            self.session.should_close |= !ConnectionState::can_move(&self.session);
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

    /// Returns the connection to the member that proxies it. Does nothing if that member cannot take it.
    pub(super) async fn hand_back(&mut self, unexecuted: &[u8]) -> io::Result<()> {
        let marker = self.session.origin.and_then(|origin| origin.info.marker.as_deref());
        let Some(marker) = marker.filter(|_| ConnectionState::can_move(&self.session)) else { return Ok(()) };

        proxy::hand_back(&mut self.socket, marker, Some(&self.session), unexecuted).await
    }
}
