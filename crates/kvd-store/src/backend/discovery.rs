//! Locates the leader and the other members for Redis Sentinel clients. With partitions, the leader is that of the node group. A
//! standalone server is its own leader.
//!
//! A member's view of the leader can be stale, for example after its process was paused. A quorum therefore confirms the leader
//! before it is reported, as for a linearizable read.

use std::fmt;
use std::future::pending;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use kvd_cluster::{Leader, MemberInfo};
use tokio::time::timeout;

use super::Backend;
use super::addresses::{ClientAddresses, ClientOrigin};
use crate::replicated::member::Member;

/// The pause before a new leader's confirmation is attempted again.
const CONFIRMATION_RETRY: Duration = Duration::from_millis(50);

/// One client's view of the members.
pub struct Discovery<'a> {
    backend: &'a Backend,
    own_addresses: &'a ClientAddresses,
    origin: ClientOrigin,
}

/// A member, and the address at which a client reaches it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// The member's ID, or 0 for a standalone server.
    pub id: u64,
    pub host: String,
    pub port: u16,
}

/// The reason why no leader can be reported.
#[derive(Debug)]
pub enum DiscoveryError {
    /// There is no leader, or a quorum has not confirmed it.
    NoLeader,
    /// The leader at this peer address has not published its client addresses.
    Unpublished(String),
    /// The client cannot reach any Redis address of the leader.
    Unreachable,
}

impl fmt::Display for DiscoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiscoveryError::NoLeader => f.write_str("this member cannot confirm a leader; ask another member, or try again"),
            DiscoveryError::Unpublished(peer_address) => write!(
                f,
                "the leader at {peer_address} has not published its Redis address; try again"
            ),
            DiscoveryError::Unreachable => f.write_str(
                "the leader has no Redis address that this client can reach; set resp.listen or resp.advertise on the leader",
            ),
        }
    }
}

impl<'a> Discovery<'a> {
    pub fn new(backend: &'a Backend, own_addresses: &'a ClientAddresses, origin: ClientOrigin) -> Discovery<'a> {
        Discovery { backend, own_addresses, origin }
    }

    /// Returns the leader's Redis address, once a quorum has confirmed the leader.
    pub fn leader(&self) -> LocalBoxFuture<'_, Result<Located, DiscoveryError>> {
        Box::pin(async move {
            let leader = self.presumed_leader()?;
            if let Some(member) = self.backend.member()
                && !is_leader_confirmed(member).await
            {
                return Err(DiscoveryError::NoLeader);
            }

            // The confirmation applies to the presumed leader only if no other member has replaced it meanwhile.
            let confirmed = self.presumed_leader()?;
            if confirmed.id == leader.id { Ok(confirmed) } else { Err(DiscoveryError::NoLeader) }
        })
    }

    /// Returns the Redis address of the leader that this member knows, which may be stale.
    pub fn presumed_leader(&self) -> Result<Located, DiscoveryError> {
        let Some(member) = self.backend.member() else { return self.locate_redis(None) };
        let cluster = member.cluster();
        let leader = match member.leader() {
            Leader::Unknown => None,
            Leader::Local => cluster.peer().map(|peer| (cluster.id(), peer)),
            Leader::Remote(peer) => cluster.leader().filter(|(_, current)| *current == peer),
        };

        let (id, peer) = leader.ok_or(DiscoveryError::NoLeader)?;
        self.locate_redis(Some((id, &peer.address)))
    }

    /// Waits until a confirmed leader differs from `known`, and returns that leader. The wait can be cancelled at any time.
    pub fn wait_for_other_leader<'s>(&'s self, known: Option<&'s Located>) -> LocalBoxFuture<'s, Located> {
        Box::pin(async move {
            let Some(member) = self.backend.member() else { return pending().await };
            let mut leaders = member.cluster().watch_leader();
            let mut addresses = member.cluster().watch_client_addresses();
            let is_new = |leader: &Located| Some(leader) != known;

            loop {
                leaders.mark_unchanged();
                addresses.mark_unchanged();
                let has_candidate = match self.presumed_leader() {
                    Ok(leader) => is_new(&leader),
                    // Raft's views of the leader can briefly disagree, and no notification follows when they agree again.
                    Err(DiscoveryError::NoLeader) => member.leader() != Leader::Unknown,
                    Err(_) => false,
                };
                if has_candidate
                    && let Ok(leader) = self.leader().await
                    && is_new(&leader)
                {
                    return leader;
                }

                let changed = async {
                    tokio::select! {
                        Ok(()) = leaders.changed() => {}
                        Ok(()) = addresses.changed() => {}
                        else => pending().await,
                    }
                };
                if has_candidate {
                    // A timeout only means that it is time for the next attempt.
                    let _ = timeout(CONFIRMATION_RETRY, changed).await;
                } else {
                    changed.await;
                }
            }
        })
    }

    /// Returns the Sentinel addresses of the other members, as far as the client can use them.
    pub fn other_sentinels(&self) -> Vec<Located> {
        let Some(cluster) = self.backend.member().map(|member| member.cluster()) else { return Vec::new() };
        let local = self.own_peer_address();
        let locate = |member: MemberInfo| {
            let addresses = ClientAddresses::published_by(cluster, member.id, &member.address)?.sentinel;
            let (host, port) =
                addresses.select(Some(&member.address), local.as_deref(), &self.origin, self.origin.is_tls)?;
            Some(Located { id: member.id, host, port })
        };
        cluster.members().into_iter().filter(|member| member.id != cluster.id()).filter_map(locate).collect()
    }

    /// Returns the number of voters that can elect a leader.
    pub fn quorum(&self) -> usize {
        let members = self.backend.member().map(|member| member.cluster().members()).unwrap_or_default();
        members.iter().filter(|member| member.is_voter).count() / 2 + 1
    }

    /// Returns an ID of 40 hexadecimal digits, which differs between members and between stores.
    pub fn run_id(&self, member: &Located) -> String {
        format!("{:024x}{:016x}", member.id, self.backend.storage.engine.epoch().0)
    }

    /// Selects the Redis address of the leader with this ID and peer address, or else of this standalone server.
    fn locate_redis(&self, leader: Option<(u64, &str)>) -> Result<Located, DiscoveryError> {
        let published = match (leader, self.backend.member()) {
            (Some((id, peer_address)), Some(member)) if id != member.cluster().id() => {
                let published = ClientAddresses::published_by(member.cluster(), id, peer_address);
                Some(published.ok_or_else(|| DiscoveryError::Unpublished(peer_address.to_owned()))?)
            }
            _ => None,
        };
        let addresses = &published.as_ref().unwrap_or(self.own_addresses).resp;

        // Clients configure TLS separately for the two ports, so the Sentinel connection only indicates a preference.
        let server = leader.map(|(_, peer_address)| peer_address);
        let local = self.own_peer_address();
        let select = |is_tls| addresses.select(server, local.as_deref(), &self.origin, is_tls);
        let selected = select(self.origin.is_tls).or_else(|| select(!self.origin.is_tls));

        let (host, port) = selected.ok_or(DiscoveryError::Unreachable)?;
        Ok(Located { id: leader.map_or(0, |(id, _)| id), host, port })
    }

    fn own_peer_address(&self) -> Option<String> {
        Some(self.backend.member()?.cluster().peer()?.address)
    }
}

/// Returns whether a quorum confirms the current leader in time. The wait is short, so that the client soon asks another member.
async fn is_leader_confirmed(member: &Member) -> bool {
    let cluster = member.cluster();
    let confirmation =
        async { if cluster.is_leader() { cluster.reads().confirm().await } else { cluster.reads().catch_up().await } };
    matches!(timeout(cluster.election_timeout() / 2, confirmation).await, Ok(Ok(())))
}
