//! Sends requests to other members, and records what every response reveals about its sender. A [`Transport`] moves the bytes.

use std::future::{Future, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_journal::GatherBuffer;
use tokio::sync::watch;

use crate::clock::peer_clocks::Clocks;
use crate::protocol::control::{Peer, from_bytes};
use crate::protocol::wire::{PeerRequest, PeerResponse, ResponseBody};
use crate::raft::followers::Followers;
use crate::raft::levels::Levels;
use crate::runtime::offload::offload_if_large;
use crate::runtime::rounds::ROUNDS_MAX;

/// A wildcard ID for whichever member listens at an address. No member has this ID.
pub(crate) const ANY_MEMBER: u64 = 0;

/// The most appends in flight to one follower. Besides its batches, the leader announces commits and proposes control entries.
pub(crate) const APPENDS_MAX: usize = 4 * ROUNDS_MAX;

/// A pending response.
pub type ResponseFuture = Pin<Box<dyn Future<Output = io::Result<Bytes>> + Send>>;

/// The kind of a request. Each kind may have its own connection, so that a slow request does not delay other kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Log replication.
    Log,
    /// Heartbeats, votes and leadership transfers.
    Heartbeat,
    /// Snapshot transfers.
    Snapshot,
    /// Changes of members and replicated entries, which wait for a commit.
    Change,
    /// The health of the group, for monitoring.
    Health,
    /// The read index requests of one thread.
    Reads(usize),
    /// Tests of the link.
    Probe,
    /// The requests for read leases, and for the promises that back them.
    Lease,
}

impl Kind {
    /// Returns how many requests of this kind may await their responses from one member. A request counts until its response
    /// arrives, even if its caller has given up.
    pub(crate) fn in_flight_max(self) -> usize {
        match self {
            Kind::Log => APPENDS_MAX,
            Kind::Reads(_) | Kind::Lease => ROUNDS_MAX,
            Kind::Heartbeat | Kind::Snapshot | Kind::Change | Kind::Health | Kind::Probe => 1,
        }
    }
}

/// The transport for requests to other members.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request to a member, which responds with [`Cluster::handle_request`](crate::Cluster::handle_request). It
    /// is sent at most once. Requests of one kind arrive in the order in which their futures are first polled, unless a
    /// connection fails.
    fn request(&self, to: u64, peer: &Peer, kind: Kind, request: GatherBuffer, within: Duration) -> ResponseFuture;

    /// Makes the next requests to a member resolve its address and connect again.
    fn reconnect(&self, _peer: &Peer) {}

    /// Opens a new connection to a member, and closes it again.
    fn try_connect(&self, _peer: &Peer, _within: Duration) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(ready(Ok(())))
    }
}

#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clocks: Arc<Clocks>,
    /// Set when the leader reports that this member was removed.
    pub(crate) is_removed: Arc<watch::Sender<bool>>,
    pub(crate) levels: Arc<Levels>,
    pub(crate) followers: Arc<Followers>,
}

impl Peers {
    pub(crate) fn new(transport: Arc<dyn Transport>) -> Peers {
        let (clocks, is_removed, levels, followers) = Default::default();
        Peers { transport, clocks, is_removed, levels, followers }
    }

    /// Sends a request to a member and returns its response. Fails on a timeout, if another member responds at that
    /// address, or if the member has lost its log or is too old.
    pub(crate) async fn request(
        &self,
        (to, peer): (u64, &Peer),
        kind: Kind,
        message: &PeerRequest,
        within: Duration,
    ) -> io::Result<ResponseBody> {
        let request = offload_if_large(message.payload_bytes(), || message.gather());
        let sent = Instant::now();
        let response = self.transport.request(to, peer, kind, request, within).await;
        if response.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            self.followers.with(to, |follower| follower.is_absent = true);
        }

        let PeerResponse { member, wall_ms, what: body, level, status, space } = from_bytes(&response?)?;
        self.followers.with(to, |follower| follower.is_absent = member != to);
        if member == ANY_MEMBER {
            return Err(body.into_error());
        }

        if to != ANY_MEMBER {
            let has_lost_log = self.followers.with(to, |follower| {
                follower.displaced_by = (member != to).then_some(member);
                if let Some(status) = status
                    && member == to
                {
                    follower.status = Some((Instant::now(), status));
                }
                if message.asks_for_space() && member == to {
                    follower.space = space;
                }
                follower.has_lost_log
            });
            if member != to {
                return Err(io::Error::other(format!(
                    "expected member {to} at {}, found member {member}",
                    peer.address
                )));
            }
            if has_lost_log {
                return Err(io::Error::other(format!("member {to} has lost part of its log")));
            }
            self.clocks.note(to, wall_ms, sent);
        }

        self.levels.note(member, level);
        self.levels.check_supported(member)?;
        if matches!(body, ResponseBody::Removed) {
            self.is_removed.send_replace(true);
        }
        Ok(body)
    }
}
