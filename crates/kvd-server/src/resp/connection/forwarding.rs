//! Passes a follower's connection to the leader for the requests that need it, and takes it back afterwards.

use std::future::pending;
use std::io;

use bytes::{Bytes, BytesMut};
use kvd_resp::parse::{LARGE_BYTES, Parser, Requests};
use kvd_store::Store;
use tokio::time::timeout;

use super::Connection;
use crate::resp::proxy::{ConnectionState, Downstream, Handover, Proxied, Upstream};
use crate::resp::service::IoBuffers;

/// Waits until the leader sends something for an idle connection. Returns `false` if it closes its side instead.
#[inline]
pub(super) async fn has_input_from(upstream: &mut Option<Box<Upstream>>) -> bool {
    match upstream {
        Some(upstream) => upstream.has_input().await,
        None => pending().await,
    }
}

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

        let Connection { session, socket, timer, stopping, upstream, .. } = self;
        let mut downstream = Downstream { session, socket, timer, stopping };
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
        if !has_input {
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
