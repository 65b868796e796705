//! Connects a follower to the leader on behalf of a client, and confines that client's writes to one term.
//!
//! A follower gives up a request when the leader changes, and its client may then write again. A forwarded write therefore
//! carries the follower's term, and never starts in a later one. `kvd-cluster/tests/forwarding` has a model. Changes of
//! anything but keys are checked when Raft appends them (see [`kvd_cluster::Cluster::confine`]).

use futures_util::future::BoxFuture;
use kvd_cluster::{Client, Outgoing, Peer, Purpose};
use tracing::debug;

use super::member::{LEADER_TIMEOUT, Member};
use crate::error::StoreError;

/// The leader to which a client's requests are forwarded.
#[derive(Clone)]
pub struct Destination {
    pub peer: Peer,
    /// The term that the requests carry.
    pub term: u64,
}

/// Wraps a client in the [`Purpose`] for its protocol.
type PurposeOf = fn(Client) -> Purpose;

impl Member {
    /// Connects to the leader, or returns `None` if this member is the leader. If the leader is unreachable, retries
    /// until `LEADER_TIMEOUT`.
    pub fn connect<'a>(
        &'a self,
        is_forwarded: bool,
        purpose_of: PurposeOf,
        client: &'a Client,
    ) -> BoxFuture<'a, Result<Option<(Destination, Outgoing)>, StoreError>> {
        Box::pin(async move {
            let connecting = async {
                loop {
                    let Some(peer) = self.remote_leader(is_forwarded).await? else { return Ok(None) };
                    tokio::select! {
                        connected = self.connect_to(peer.clone(), purpose_of, client) => match connected {
                            Ok(connected) => return Ok(Some(connected)),
                            Err(error) => debug!(%error, "cannot connect to the leader"),
                        },
                        () = self.wait_leader_change(Some(&peer)) => {}
                    }
                    self.wait_leader_change_briefly(&peer).await;
                }
            };
            tokio::time::timeout(LEADER_TIMEOUT, connecting).await.unwrap_or(Err(StoreError::NoLeader))
        })
    }

    /// Connects to the leader, even if that is this member.
    pub fn connect_anywhere<'a>(
        &'a self,
        purpose_of: PurposeOf,
        client: &'a Client,
    ) -> BoxFuture<'a, Result<(Destination, Outgoing), StoreError>> {
        Box::pin(async move {
            if let Some(connected) = self.connect(false, purpose_of, client).await? {
                return Ok(connected);
            }

            let peer = self.cluster().peer().ok_or(StoreError::NoLeader)?;
            self.connect_to(peer, purpose_of, client).await.map_err(|_| StoreError::NoLeader)
        })
    }

    async fn connect_to(
        &self,
        peer: Peer,
        purpose_of: PurposeOf,
        client: &Client,
    ) -> std::io::Result<(Destination, Outgoing)> {
        let term = self.cluster().term();
        let stream =
            self.links().connect(&peer.address, &purpose_of(Client { term: Some(term), ..client.clone() })).await?;
        Ok((Destination { peer, term }, stream))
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
