//! Adds, replaces and removes members.
//!
//! A machine that may have forgotten a vote or an entry joins under a new ID. It catches up as a learner, and one joint change
//! then swaps it for the old ID. The old ID cannot still be running, because the learner has responded at its address.
//! `tests/replacement.rs` models this rule.
//!
//! | Module | Contents |
//! |---|---|
//! | `formation` | The rules by which listed nodes form one cluster |
//! | `joining` | Initializes the directory of a new member |
//! | `node_requests` | The requests that probe, stop and remove nodes |

pub(crate) mod formation;
pub(crate) mod joining;
pub(crate) mod node_requests;

use std::collections::BTreeSet;
use std::io;
use std::sync::PoisonError;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_failpoints::failpoint;
use openraft::{ChangeMembers, Precondition, RaftMetrics};
use tokio::time::timeout;
use tracing::info;

use crate::cluster::{Cluster, MemberInfo, matched_index};
use crate::error::{ClusterError, refused};
use crate::membership::joining::{CATCHING_UP, NOT_LISTED, ask_leader};
use crate::protocol::control::{ControlEntry, LEVEL, LogPosition, Peer};
use crate::protocol::types::{LogId, Proposal, Types};
use crate::protocol::wire::{Enter, PeerRequest, ResponseBody};

/// How long one join request waits for the learner to catch up. A learner that is reachable may then retry.
const CATCH_UP: Duration = Duration::from_secs(30);

/// How long a membership change may take to commit. The leader completes it later if it is interrupted.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason for refusing a member that does not support the cluster's feature level.
pub(crate) const TOO_OLD: &str = "the cluster runs a newer version of kvd: install that version here";

impl Cluster {
    /// Sets the addresses that this member admits while it is the leader. An empty list admits any address.
    pub fn set_listed(&self, nodes: Vec<String>) {
        *self.listed.lock().unwrap_or_else(PoisonError::into_inner) = nodes;
    }

    pub fn listed(&self) -> Vec<String> {
        self.listed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn is_listed(&self, address: &str) -> bool {
        let listed = self.listed();
        listed.is_empty() || listed.iter().any(|node| node == address)
    }

    /// Returns an ID for a new member. The ID is the index of a log entry, so no ID is issued twice and later members
    /// have higher IDs.
    pub(crate) async fn allocate_member_id(&self) -> Result<u64, ClusterError> {
        self.heartbeats.prepare_write().await;
        let written = self.raft.client_write(Proposal::new(ControlEntry::AllocateId.entry([]), None)).await;
        written.map(|written| written.log_id.index()).map_err(|error| refused(&error))
    }

    /// Asks the leader to make this member a voter at the address `peer`, and waits until it is one. Does nothing if it
    /// already is. Fails if no leader can be reached through `members` or the known members.
    pub fn join_as_voter<'a>(&'a self, peer: Peer, members: &'a [String]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let applied = self.applier.members();
            if applied.votes(self.id()) && applied.peer(self.id()) == Some(&peer) {
                return Ok(());
            }

            let mut members = members.to_vec();
            members.extend(applied.addresses().filter(|address| !members.contains(address)).collect::<Vec<_>>());
            members.retain(|address| *address != peer.address);

            let request = PeerRequest::Enter(Enter { id: self.id(), peer, level: LEVEL });
            match ask_leader(&self.peers, &members, &request).await?.1 {
                ResponseBody::Done => Ok(()),
                other => Err(other.into_error()),
            }
        })
    }

    /// Whether this member is a voter, according to the entries that it has applied. A member that has left Raft is not.
    pub fn is_voter(&self) -> bool {
        self.applier.members().votes(self.id()) && !*self.has_left.borrow()
    }

    /// Returns whether `id` is a member, or may become one through an uncommitted entry. Fails unless this member is
    /// the leader.
    pub fn has_member(&self, id: u64) -> BoxFuture<'_, Result<bool, ClusterError>> {
        Box::pin(async move {
            let leadership_id = self.leadership_id().ok_or(ClusterError::NotLeader)?;
            let is_listed =
                self.members().iter().any(|member| member.id == id) || self.applier.members().peer(id).is_some();
            self.reads().confirm().await?;
            if self.leadership_id() == Some(leadership_id) { Ok(is_listed) } else { Err(ClusterError::NotLeader) }
        })
    }

    /// Adds a member that has a snapshot as a learner, and promotes it when it has caught up.
    pub(crate) async fn add(&self, id: u64, peer: Peer) -> Result<(), ClusterError> {
        let address = peer.address.clone();
        if self.is_leader() && !self.is_listed(&address) {
            return Err(ClusterError::Members(format!("{address} {NOT_LISTED}")));
        }
        if let Some(newer) = self.members().iter().find(|member| member.address == address && member.id > id) {
            return Err(ClusterError::Members(format!(
                "member {} has replaced member {id} at {address}: join with an empty data directory",
                newer.id
            )));
        }

        let at = self.change(ChangeMembers::AddNodes([(id, peer)].into())).await?;
        let has_caught_up = |metrics: &RaftMetrics<Types>| matched_index(metrics, id) >= Some(at);
        let is_over = |metrics: &RaftMetrics<Types>| {
            let members = &metrics.membership_config;
            let is_removed =
                members.log_id().as_ref().is_some_and(|since| since.index() > at) && members.get_node(&id).is_none();
            is_removed || !metrics.state.is_leader()
        };

        let wait = self.raft.wait(Some(CATCH_UP));
        match wait.metrics(|metrics| has_caught_up(metrics) || is_over(metrics), "a learner has caught up").await {
            // The learner retries its join request after this error.
            Ok(metrics) if is_over(&metrics) => Err(ClusterError::NotLeader),
            Ok(_) => self.promote(id).await,
            Err(_) if self.members().iter().any(|member| member.id == id && member.last_contact.is_some()) => {
                Err(ClusterError::Members(CATCHING_UP.to_owned()))
            }
            Err(_) => {
                if !self.applier.members().votes(id) {
                    self.remove(id).await?;
                }
                Err(ClusterError::Members(format!("the leader cannot reach the new member at {address}")))
            }
        }
    }

    /// Returns the older members that `successor` replaces because they have its address. If `successor` is a learner,
    /// this includes members with a different address at which it has responded. Voters are excluded from that rule,
    /// because a stale DNS record can route any member's address to a voter.
    pub(crate) fn predecessors<'a>(&self, members: &'a [MemberInfo], successor: &MemberInfo) -> Vec<&'a MemberInfo> {
        let is_displaced = |id| self.peers.followers.with(id, |follower| follower.displaced_by == Some(successor.id));
        let older = members.iter().filter(|member| member.id < successor.id && member.id != self.id());
        older
            .filter(|member| member.address == successor.address || !successor.is_voter && is_displaced(member.id))
            .collect()
    }

    /// Makes `id` a voter, and removes its predecessors in the same change.
    pub(crate) async fn promote(&self, id: u64) -> Result<(), ClusterError> {
        let members = self.members();
        let successor = members.iter().find(|member| member.id == id).ok_or(ClusterError::NotLeader)?;
        // The feature level can rise between a member's request to join and its promotion.
        if !successor.is_voter && self.peers.levels.is_below(id, self.applier.level()) {
            self.remove(id).await?;
            return Err(ClusterError::Members(TOO_OLD.to_owned()));
        }

        let old = self.predecessors(&members, successor);
        let ids =
            |votes: bool| old.iter().filter(|old| old.is_voter == votes).map(|old| old.id).collect::<BTreeSet<_>>();
        let voters = if failpoint!(OldVoterStays) { BTreeSet::new() } else { ids(true) };
        let learners = ids(false);
        if let Some(placement) = self.layout().and_then(|layout| layout.inherited(&voters, id)) {
            self.set_placement(placement).await?;
        }

        let added = ChangeMembers::AddVoterIds([id].into());
        let removed = ChangeMembers::RemoveVoters(voters.clone());
        self.change(ChangeMembers::Batch(vec![added, removed, ChangeMembers::RemoveNodes(learners)])).await?;
        for old in voters {
            info!(parent: &self.applier.span, old, new = id, address = successor.address, "replaced a member");
        }
        Ok(())
    }

    pub fn remove(&self, id: u64) -> BoxFuture<'_, Result<(), ClusterError>> {
        Box::pin(async move {
            if self.applier.members().votes(id) {
                return self.remove_voters([id].into()).await;
            }
            self.change(ChangeMembers::RemoveNodes([id].into())).await.map(drop)
        })
    }

    /// Removes voters in one change. openraft uses a joint configuration only if an old and a new quorum could be disjoint.
    pub fn remove_voters(&self, ids: BTreeSet<u64>) -> BoxFuture<'_, Result<(), ClusterError>> {
        Box::pin(async move { self.change(ChangeMembers::RemoveVoters(ids)).await.map(drop) })
    }

    /// Completes a membership change that a leader failure or a timeout has left in a joint configuration.
    pub(crate) async fn complete_change(&self) -> Result<(), ClusterError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await.map(drop)
    }

    /// Waits until a new leader has applied an entry of its term, before which Raft refuses to change the members.
    async fn wait_first_entry(&self) {
        let may_proceed = |metrics: &RaftMetrics<Types>| {
            let applied_term = metrics.last_applied.as_ref().map(|applied| LogPosition::from(applied).term);
            applied_term == Some(metrics.current_term) || !metrics.state.is_leader()
        };
        // If Raft has stopped, the change reports that.
        let _ = self.raft.wait(None).metrics(may_proceed, "the leader has applied its first entry").await;
    }

    /// Commits a membership change and returns the index of its last log entry. Only one change runs at a time.
    async fn change(&self, change: ChangeMembers<u64, Peer>) -> Result<u64, ClusterError> {
        // Check leadership first, because openraft logs an error if a follower attempts a membership change.
        if !self.raft.is_leader() {
            return Err(ClusterError::NotLeader);
        }

        let changed = timeout(CHANGE_TIMEOUT, async {
            let _turn = self.changing.lock().await;
            self.wait_first_entry().await;
            // After two steps of a change, a quorum might include no member that has backed a lease.
            let _pause = self.pause_leases().await;
            self.heartbeats.prepare_write().await;
            let precondition = self.required_term().map(|term| Precondition::CommittedLeaderId {
                committed_leader_id: *LogId::new_term_index(term, 0).committed_leader_id(),
            });
            self.raft.change_membership_if(change, false, precondition).await
        });
        let changed =
            changed.await.map_err(|_| ClusterError::Stopped("the change did not commit in time".to_owned()))?;
        changed.map(|changed| changed.log_id.index()).map_err(|error| refused(&error))
    }
}
