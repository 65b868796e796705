//! A follower's session on the leader for one client.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::{Client, Purpose};
use kvd_store::{Destination, LeaderStream, Member};
use tokio::time::timeout;

use super::hand_back::Marker;
use super::state::ConnectionState;
use crate::resp::session::Session;

/// How long the leader may take to accept the connection's state.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Upstream {
    pub(crate) leader: Destination,
    pub(crate) stream: LeaderStream,
    pub(super) marker: Marker,
    /// The length of all requests that this connection has carried.
    pub(super) relayed_bytes: u64,
}

/// The result of connecting to the leader.
pub(super) enum Opened {
    Connected(Box<Upstream>),
    /// The requests must be routed again. This member may be the leader.
    LeaderChanged,
    NoLeader,
}

impl Upstream {
    /// Connects to the leader, and gives the new session there the state of `session`.
    pub(super) async fn open(session: &Session<'_>, member: &Arc<Member>) -> io::Result<Opened> {
        let Some(origin) = session.origin else { return Ok(Opened::LeaderChanged) };
        if !ConnectionState::can_move(session) {
            return Err(io::Error::other(
                "cannot move subscriptions, tracked keys or this transaction to another member",
            ));
        }

        let marker = Marker::random()?;
        let client = Client { marker: Some(marker.0.clone()), ..origin.info.client() };
        let (leader, mut stream) = match member.connect(false, Purpose::Resp, &client).await {
            Ok(Some(connected)) => connected,
            Ok(None) => return Ok(Opened::LeaderChanged),
            Err(_) => return Ok(Opened::NoLeader),
        };

        timeout(STATE_TIMEOUT, kvd_cluster::send(&mut stream, &ConnectionState::encode(session))).await??;
        Ok(Opened::Connected(Box::new(Upstream { leader, stream, marker, relayed_bytes: 0 })))
    }

    /// Waits until the leader sends something, such as a push message. Returns `false` if it closes the connection instead.
    pub(crate) async fn has_input(&mut self) -> bool {
        poll_fn(|context| self.stream.poll_has_input(context)).await
    }
}
