//! Gets the health of a Raft group at any of its members, by asking the leader.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tracing::debug;

use crate::cluster::Cluster;
use crate::net::peers::Kind;
use crate::protocol::wire::{Health, PeerRequest, ResponseBody};
use crate::raft::leader::Leader;

/// How long a follower waits for the leader's response. Monitoring needs a prompt result during an outage too.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Returns the health of the group as its leader sees it. Returns `None` if no leader responds.
    pub fn health_from_leader(&self) -> BoxFuture<'_, Option<Health>> {
        Box::pin(async move {
            let is_follower = matches!(*self.watch_leader().borrow(), Leader::Remote(_));
            let (id, leader) = match self.leader() {
                Some(leader) if is_follower => leader,
                _ => return self.health(),
            };

            let response = self.peers.request((id, &leader), Kind::Health, &PeerRequest::Health, TIMEOUT).await;
            let error = match response {
                Ok(ResponseBody::Health(health)) => return health,
                Ok(other) => other.into_error(),
                Err(error) => error,
            };
            debug!(%error, "the leader did not report the cluster's health");
            None
        })
    }
}
