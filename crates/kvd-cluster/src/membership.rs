//! Adds, replaces and removes members.
//!
//! A machine that may have forgotten a vote or an entry joins under a new ID. It catches up as a learner, and one joint change
//! then swaps it for the old ID. The old ID cannot still be running, because the learner has responded at its address.
//! `tests/replacement.rs` models this rule.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use openraft::{ChangeMembers, RaftMetrics};
use tokio::time::timeout;
use tracing::info;

use crate::cluster::{About, Cluster, Refused, refused, sent_to};
use crate::joining::{CATCHING_UP, ask_leader};
use crate::note::{LEVEL, Note, Peer};
use crate::types::{Proposal, Types};
use crate::wire::{Answered, Enter, Question};

/// How long one join request waits for the learner to catch up. A learner that is reachable may then retry.
const CATCH_UP: Duration = Duration::from_secs(30);

/// How long a membership change may take to commit. The leader completes it later if it is interrupted.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

impl Cluster {
    /// Returns an ID for a new member. It is the index of an entry, so no ID is issued twice and later members have higher IDs.
    pub(crate) async fn name(&self) -> Result<u64, Refused> {
        let named = self.raft.client_write(Proposal::new(Note::Named.entry([]), None)).await;
        named.map(|named| named.log_id.index()).map_err(|error| refused(&error))
    }

    /// Asks the leader to make this member a voter at the address `peer`, unless it already is, and waits for that.
    /// Fails if no leader can be reached through `members` or the known members.
    pub async fn enter(&self, peer: Peer, members: &[String]) -> io::Result<()> {
        let known = self.helm.members();
        if known.votes(self.id()) && known.peer(self.id()) == Some(&peer) {
            return Ok(());
        }
        let mut members = members.to_vec();
        members.extend(known.addresses().filter(|known| !members.contains(known)).collect::<Vec<_>>());
        members.retain(|address| *address != peer.address);
        let question = Question::Enter(Enter { id: self.id(), peer, level: LEVEL });
        match ask_leader(&self.peers, &members, &question).await?.1 {
            Answered::Done => Ok(()),
            other => Err(other.refused()),
        }
    }

    /// Whether this member is a voter, according to the entries that it has applied. A member that has left Raft is not.
    pub fn votes(&self) -> bool {
        self.helm.members().votes(self.id()) && !*self.has_left.borrow()
    }

    /// Returns whether `id` is a member, or may become one through an uncommitted entry. Fails unless this member is
    /// the leader.
    pub async fn has_member(&self, id: u64) -> Result<bool, Refused> {
        let reign = self.reign().ok_or(Refused::NotLeading)?;
        let is_listed = self.members().iter().any(|member| member.id == id) || self.helm.members().peer(id).is_some();
        self.reads().confirm().await?;
        if self.reign() == Some(reign) { Ok(is_listed) } else { Err(Refused::NotLeading) }
    }

    /// Adds a member that has a snapshot as a learner, and promotes it when it has caught up.
    pub(crate) async fn add(&self, id: u64, peer: Peer) -> Result<(), Refused> {
        let address = peer.address.clone();
        if let Some(newer) = self.members().iter().find(|member| member.address == address && member.id > id) {
            return Err(Refused::Members(format!(
                "member {} has replaced member {id} at {address}: join with an empty data directory",
                newer.id
            )));
        }
        let at = self.change(ChangeMembers::AddNodes([(id, peer)].into())).await?;
        let has_it = |metrics: &RaftMetrics<Types>| sent_to(metrics, id) >= Some(at);
        let is_over = |metrics: &RaftMetrics<Types>| {
            let members = &metrics.membership_config;
            let is_removed =
                members.log_id().as_ref().is_some_and(|since| since.index() > at) && members.get_node(&id).is_none();
            is_removed || !metrics.state.is_leader()
        };
        let wait = self.raft.wait(Some(CATCH_UP));
        match wait.metrics(|metrics| has_it(metrics) || is_over(metrics), "a learner has caught up").await {
            // The learner asks again.
            Ok(metrics) if is_over(&metrics) => Err(Refused::NotLeading),
            Ok(_) => self.promote(id).await,
            Err(_) if self.members().iter().any(|member| member.id == id && member.heard.is_some()) => {
                Err(Refused::Members(CATCHING_UP.to_owned()))
            }
            Err(_) => {
                if !self.helm.members().votes(id) {
                    self.remove(id).await?;
                }
                Err(Refused::Members(format!("the leader cannot reach the new member at {address}")))
            }
        }
    }

    /// Returns the members that ran on `successor`'s machine before it. A learner also succeeds a member whose address is spelled
    /// differently but reaches it. That does not hold for a voter, which stale DNS can put at any member's address.
    pub(crate) fn predecessors<'a>(&self, members: &'a [About], successor: &About) -> Vec<&'a About> {
        let is_displaced = |id| self.peers.followers.with(id, |follower| follower.displaced_by == Some(successor.id));
        let older = members.iter().filter(|member| member.id < successor.id && member.id != self.id());
        older
            .filter(|member| member.address == successor.address || !successor.votes && is_displaced(member.id))
            .collect()
    }

    /// Makes `id` a voter, and removes its predecessors in the same change.
    pub(crate) async fn promote(&self, id: u64) -> Result<(), Refused> {
        let members = self.members();
        let successor = members.iter().find(|member| member.id == id).ok_or(Refused::NotLeading)?;
        let old = self.predecessors(&members, successor);
        let ids = |votes: bool| old.iter().filter(|old| old.votes == votes).map(|old| old.id).collect::<BTreeSet<_>>();
        let (voters, learners) = (ids(true), ids(false));
        if let Some(places) = self.layout().and_then(|layout| layout.inherited(&voters, id)) {
            self.place(places).await?;
        }
        let (added, removed) = (ChangeMembers::AddVoterIds([id].into()), ChangeMembers::RemoveVoters(voters.clone()));
        self.change(ChangeMembers::Batch(vec![added, removed, ChangeMembers::RemoveNodes(learners)])).await?;
        for old in voters {
            info!(parent: &self.helm.span, old, new = id, address = successor.address, "replaced a member");
        }
        Ok(())
    }

    pub async fn remove(&self, id: u64) -> Result<(), Refused> {
        let change = match self.helm.members().votes(id) {
            true => ChangeMembers::RemoveVoters([id].into()),
            false => ChangeMembers::RemoveNodes([id].into()),
        };
        self.change(change).await.map(drop)
    }

    /// Leaves a joint configuration that a failed leader, or a timeout, has left behind.
    pub(crate) async fn complete_change(&self) -> Result<(), Refused> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await.map(drop)
    }

    /// Commits a change, one at a time, and returns the index of its last entry.
    async fn change(&self, change: ChangeMembers<u64, Peer>) -> Result<u64, Refused> {
        // openraft would log an error.
        if !self.raft.is_leader() {
            return Err(Refused::NotLeading);
        }
        let changed = timeout(CHANGE_TIMEOUT, async {
            let _turn = self.changing.lock().await;
            self.raft.change_membership(change, false).await
        });
        let changed = changed.await.map_err(|_| Refused::Stopped("the change did not commit in time".to_owned()))?;
        changed.map(|changed| changed.log_id.index()).map_err(|error| refused(&error))
    }
}
