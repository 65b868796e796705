//! The node heartbeat, which replaces the Raft heartbeats of quiescent groups (see `heartbeats`).
//!
//! For each group, it states what the leader believes about the follower. A follower that differs in any way refuses, and Raft
//! heartbeats resume. So every disagreement is handled by the ordinary protocol.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use minicbor::{Decode, Encode};
use openraft::async_runtime::watch::WatchReceiver as _;

use super::transport::NodePool;
use crate::clock::peer_clocks::wall_ms;
use crate::cluster::{Cluster, matched_index};
use crate::protocol::control::{LogPosition, from_bytes, to_bytes};

/// The entry of one group in a node heartbeat.
#[derive(Clone, Copy, Encode, Decode)]
pub(super) struct Quiescent {
    #[n(0)]
    partition: u16,
    #[n(1)]
    leader: u64,
    #[n(2)]
    follower: u64,
    /// The last log entry, which is committed. Its term is the leader's.
    #[n(3)]
    last: LogPosition,
    /// The checkpoint of the last checksum that the follower has reported.
    #[n(4)]
    checksum_index: Option<u64>,
    /// The leader's time, if keys can expire. No key expires by then.
    #[n(5)]
    now_ms: Option<u64>,
}

#[derive(Encode, Decode)]
struct Response {
    #[n(0)]
    wall_ms: u64,
    /// The partitions whose followers need Raft heartbeats.
    #[n(1)]
    refused: Vec<u16>,
}

/// The groups for the next node heartbeats, by address.
pub(super) type Outgoing = BTreeMap<String, Vec<(Quiescent, Weak<Cluster>)>>;

/// Adds a group to the next node heartbeats if it is or can become quiescent, and returns whether it did.
pub(super) fn add_if_idle(partition: u16, member: &Arc<Cluster>, outgoing: &mut Outgoing) -> bool {
    let heartbeats = &member.heartbeats;
    if !heartbeats.is_quiescent() && !settled_at(member).is_some_and(|last| heartbeats.quiesce(last)) {
        return false;
    }

    let Some((last, since)) = heartbeats.quiescent() else { return false };
    let members = member.applier.members();
    let leader = member.id();
    let mut is_idle =
        member.is_leader() && member.log.last() == Some(last) && member.log.reported_term() == Some(last.term);

    let mut now_ms = None;
    if is_idle && member.engine.has_expiries() {
        now_ms = member.applier.time.extend_while_idle();
        is_idle = now_ms.is_some();
    }

    for (id, peer) in members.peers.iter().filter(|(id, _)| **id != leader) {
        let (accepted, checksum) = member.peers.followers.with(*id, |follower| {
            (follower.accepted_node_heartbeat, follower.status.as_ref().and_then(|(_, status)| status.checksum))
        });
        is_idle &= accepted.map_or(since, |sent| sent.max(since)).elapsed() < heartbeats.lease;
        if is_idle {
            let checksum_index = checksum.map(|checksum| checksum.index);
            let group =
                (Quiescent { partition, leader, follower: *id, last, checksum_index, now_ms }, Arc::downgrade(member));
            match outgoing.get_mut(&peer.address) {
                Some(groups) => groups.push(group),
                None => drop(outgoing.insert(peer.address.clone(), vec![group])),
            }
        }
    }

    if !is_idle {
        heartbeats.wake();
    }
    is_idle
}

/// Returns the last log entry, if this member is an unused leader whose followers are healthy and have all entries.
fn settled_at(member: &Cluster) -> Option<LogPosition> {
    if !member.is_leader() || !member.heartbeats.is_unused() {
        return None;
    }

    let last =
        member.log.last().filter(|last| *last == member.applier.last_applied() && member.own_problem().is_none())?;

    let is_settled = member.members().iter().filter(|other| other.id != member.id()).all(|other| {
        let is_recent = other.last_contact.is_some_and(|contact| contact < member.heartbeats.lease);
        let has_all = matched_index(&member.raft.metrics().borrow_watched(), other.id) == Some(last.index);
        other.is_voter && is_recent && has_all && !other.has_problem
    });
    is_settled.then_some(last)
}

/// Sends a node heartbeat, and wakes every group that the other node does not confirm.
pub(super) async fn send(pool: &NodePool, address: &str, groups: Vec<(Quiescent, Weak<Cluster>)>, within: Duration) {
    let request = to_bytes(&Vec::from_iter(groups.iter().map(|(group, _)| *group)));
    let sent = Instant::now();
    let response = pool.call_node(address, request, within).await.and_then(|bytes| from_bytes::<Response>(&bytes));

    for (group, member) in groups.iter().filter_map(|(group, member)| Some((group, member.upgrade()?))) {
        match response.as_ref().ok().filter(|response| !response.refused.contains(&group.partition)) {
            Some(response) => {
                member.peers.followers.with(group.follower, |follower| follower.note_node_heartbeat(sent));
                member.peers.clocks.note(group.follower, response.wall_ms, sent);
            }
            None => member.heartbeats.wake(),
        }
    }
}

/// Handles a node heartbeat. `replica` looks up this node's replica of a partition.
pub(super) fn respond(request: &[u8], replica: impl Fn(u16) -> Option<Arc<Cluster>>) -> Bytes {
    // An empty response fails to decode, which wakes all groups.
    let Ok(groups) = from_bytes::<Vec<Quiescent>>(request) else { return Bytes::new() };
    let refused = groups.iter().filter(|group| !replica(group.partition).is_some_and(|member| accept(&member, group)));
    to_bytes(&Response { refused: refused.map(|group| group.partition).collect(), wall_ms: wall_ms() }).into()
}

fn accept(member: &Cluster, group: &Quiescent) -> bool {
    let is_as_stated = member.id() == group.follower
        && member.was_active()
        && member.log.leader_of(group.last.term) == Some(group.leader)
        && member.applier.last_applied() == group.last
        && member.applier.checksums.newest().map(|checksum| checksum.index) == group.checksum_index
        && !member.engine.is_refusing_large_writes()
        && member.own_problem().is_none();
    if is_as_stated {
        member.heartbeats.note_followed();
        member.leader_contact.note();
        if let Some(now_ms) = group.now_ms {
            member.applier.time.follow_idle_leader(now_ms);
        }
    }
    is_as_stated
}
