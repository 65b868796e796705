//! Connects a follower to the leader on behalf of a client, and confines that client's writes to one term.
//!
//! A follower gives up a request when the leader changes, and its client may then write again. A forwarded write therefore
//! carries the follower's term, and never starts in a later one. `kvd-cluster/tests/forwarding` has a model. Changes of
//! anything but keys are checked when Raft appends them (see [`kvd_cluster::Cluster::confine`]).

use std::io::ErrorKind;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use kvd_cluster::{Client, Leader, Peer, Purpose};

use super::leader_pool::Destination;
use super::leader_stream::{LeaderStream, prepare};
use super::member::{LEADER_TIMEOUT, Member};
use crate::error::StoreError;

const CANNOT_CONNECT: &str = "cannot connect to the leader";

/// Wraps a client in the [`Purpose`] for its protocol.
type PurposeOf = fn(Client) -> Purpose;

impl Member {
    /// Connects to the leader, or returns `None` if this member is the leader. If the leader is unreachable, retries
    /// until `LEADER_TIMEOUT`.
    pub fn connect<'a>(
        self: &'a Arc<Self>,
        is_forwarded: bool,
        purpose_of: PurposeOf,
        client: &'a Client,
    ) -> BoxFuture<'a, Result<Option<(Destination, LeaderStream)>, StoreError>> {
        Box::pin(async move {
            let connecting = async {
                loop {
                    let Some(peer) = self.remote_leader(is_forwarded).await? else { return Ok(None) };
                    tokio::select! {
                        connected = self.connect_to(peer.clone(), purpose_of, client) => if connected.is_some() {
                            return Ok(connected);
                        },
                        () = self.wait_leader_change(Some(&peer)) => {}
                    }
                    self.wait_leader_change_briefly(&peer).await;
                }
            };
            tokio::time::timeout(LEADER_TIMEOUT, connecting).await.unwrap_or_else(|_| {
                // A handshake that hangs has not logged a failure yet.
                if let Leader::Remote(peer) = self.leader() {
                    self.warn_of_connection(&peer, CANNOT_CONNECT, &ErrorKind::TimedOut.into());
                }
                Err(StoreError::NoLeader)
            })
        })
    }

    /// Connects to the leader, even if that is this member.
    pub fn connect_anywhere<'a>(
        self: &'a Arc<Self>,
        purpose_of: PurposeOf,
        client: &'a Client,
    ) -> BoxFuture<'a, Result<(Destination, LeaderStream), StoreError>> {
        Box::pin(async move {
            if let Some(connected) = self.connect(false, purpose_of, client).await? {
                return Ok(connected);
            }

            let peer = self.cluster().peer().ok_or(StoreError::NoLeader)?;
            self.connect_to(peer, purpose_of, client).await.ok_or(StoreError::NoLeader)
        })
    }

    /// Begins a session for `client` on an idle connection, or on a new one. Logs a failure.
    async fn connect_to(
        self: &Arc<Self>,
        peer: Peer,
        purpose_of: PurposeOf,
        client: &Client,
    ) -> Option<(Destination, LeaderStream)> {
        let destination = Destination { peer, term: self.cluster().term() };
        let purpose = purpose_of(Client { term: Some(destination.term), has_sessions: Some(true), ..client.clone() });

        let connecting = async {
            if !self.cluster().has_missed_heartbeats()
                && let Some(sessions) = self.leader_pool.take(&destination, &purpose).await
            {
                return Ok(sessions);
            }
            prepare(self.links().connect(&destination.peer.address, &purpose).await?)
        };
        let connected = connecting.await;

        let sessions = connected.inspect_err(|error| self.warn_of_connection(&destination.peer, CANNOT_CONNECT, error));
        Some((destination.clone(), LeaderStream::new(self, destination, sessions.ok()?)))
    }

    /// Returns whether a connection to `destination` can carry further requests.
    pub fn is_current(&self, destination: &Destination) -> bool {
        self.follows(&destination.peer) && destination.term == self.cluster().term()
    }

    /// Returns whether a request that was forwarded in `term` may start here. Waits for a leader first, because this member may
    /// just have won the election. Fails if there is none.
    pub async fn accepts_forwarded(&self, term: u64) -> Result<bool, StoreError> {
        self.remote_leader(false).await?;
        Ok(self.cluster().leadership_term().is_some_and(|current| current <= term))
    }

    /// Returns whether this member leads in a later term than that of a forwarded request, which must then not continue.
    #[inline]
    pub fn leads_after(&self, term: Option<u64>) -> bool {
        term.is_some_and(|term| self.cluster().leadership_term().is_some_and(|current| current > term))
    }
}
