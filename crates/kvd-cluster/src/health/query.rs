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

/// Why the health of a group is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthUnknown {
    /// This member knows no leader, or the leader did not respond.
    NoLeader,
    /// The leader runs a version that does not report its health.
    OldLeader,
}

impl Cluster {
    /// Returns the health of the group as its leader sees it. Fails if no leader responds or the leader is too old to
    /// report it.
    pub fn health_from_leader(&self) -> BoxFuture<'_, Result<Health, HealthUnknown>> {
        Box::pin(async move {
            let is_follower = matches!(*self.watch_leader().borrow(), Leader::Remote(_));
            let (id, leader) = match self.leader() {
                Some(leader) if is_follower => leader,
                _ => return self.health().ok_or(HealthUnknown::NoLeader),
            };

            match self.peers.request((id, &leader), Kind::Health, &PeerRequest::Health, TIMEOUT).await {
                Ok(ResponseBody::Health(health)) => health.ok_or(HealthUnknown::NoLeader),
                Ok(_) => Err(HealthUnknown::OldLeader),
                Err(error) => {
                    debug!(%error, "the leader did not report the cluster's health");
                    Err(HealthUnknown::NoLeader)
                }
            }
        })
    }
}
