//! Replicated changes other than membership: leadership transfers, replicated entries and replica placement.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, RaftError};
use openraft::metrics::WaitError;
use openraft::raft::VoteRequest;
use openraft::{RaftMetrics, Vote};
use tokio::time::{interval, timeout};
use tracing::{debug, warn};

use crate::cluster::{Cluster, MemberInfo, matched_index};
use crate::error::{ClusterError, refused};
use crate::net::peers::Kind;
use crate::protocol::control::ControlEntry;
use crate::protocol::layout::Layout;
use crate::protocol::replicated::ReplicatedEntries;
use crate::protocol::types::{Proposal, Types};
use crate::protocol::wire::{PeerRequest, ResponseBody};
use crate::raft::machine::Raft;
use crate::raft::proposer::{COMMIT_TIMEOUT, in_term};

/// How long a leadership transfer waits for its target to catch up.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Changes replicated entries on all members. The changes are in effect on the leader when this returns. After
    /// [`ClusterError::Stopped`], the outcome is unknown.
    pub fn change_entries(&self, changes: ReplicatedEntries) -> BoxFuture<'_, Result<(), ClusterError>> {
        Box::pin(async move {
            match self.leader() {
                None => Err(ClusterError::NotLeader),
                Some(_) if self.has_forwarded_term_ended() => Err(ClusterError::NotLeader),
                Some((id, _)) if id == self.id() => self.commit_entries(changes).await,
                Some((id, leader)) => {
                    let term = self.required_term().unwrap_or_else(|| self.term());
                    let request = PeerRequest::ChangeEntries(changes, term);
                    match self.peers.request((id, &leader), Kind::Change, &request, 2 * COMMIT_TIMEOUT).await {
                        Ok(ResponseBody::Done) => Ok(()),
                        Ok(ResponseBody::Redirect(_)) => Err(ClusterError::NotLeader),
                        Ok(other) => Err(ClusterError::Members(other.into_error().to_string())),
                        Err(error) => Err(ClusterError::Stopped(error.to_string())),
                    }
                }
            }
        })
    }

    pub(crate) async fn commit_entries(&self, changes: ReplicatedEntries) -> Result<(), ClusterError> {
        self.commit_control_entry(ControlEntry::ChangeEntries(changes)).await
    }

    pub(crate) async fn commit_control_entry(&self, entry: ControlEntry) -> Result<(), ClusterError> {
        self.heartbeats.prepare_write().await;
        let option = self.required_term().map(in_term).unwrap_or_default();
        let writing = async {
            let mut results = self.raft.client_write_many([Proposal::new(entry.entry([]), None)], option).await?;
            results.next().await.unwrap_or(Err(Fatal::Stopped))?.map_err(RaftError::APIError)
        };

        let written = timeout(COMMIT_TIMEOUT, writing).await;
        let written = written.map_err(|_| ClusterError::Stopped("the change did not commit in time".to_owned()))?;
        written.map(drop).map_err(|error| refused(&error))
    }

    /// Returns the desired replica placement, or `None` if the cluster has no partitions.
    pub fn layout(&self) -> Option<Arc<Layout>> {
        self.applier.layout()
    }

    /// Commits a new replica placement.
    pub fn set_placement(&self, placement: Vec<Vec<u64>>) -> BoxFuture<'_, Result<(), ClusterError>> {
        Box::pin(async move { self.commit_control_entry(ControlEntry::Placement(placement)).await })
    }

    /// Marks node `id` as leaving, so that its replicas move to other nodes.
    pub fn mark_leaving(&self, id: u64) -> BoxFuture<'_, Result<(), ClusterError>> {
        Box::pin(async move { self.commit_control_entry(ControlEntry::Leaves(id)).await })
    }

    /// Advances the store's clock on the leader. A request that reports a remaining TTL needs this, because the clock of a
    /// quiescent partition otherwise advances only with node heartbeats.
    pub fn advance_clock(&self) {
        self.applier.time.refresh();
    }

    /// Advances the store's clock, and returns whether the clock has stopped at its time grant, the limit recorded in
    /// the log. A TTL set while the clock is stopped would expire early.
    pub fn needs_time_grant(&self) -> bool {
        self.applier.time.is_held()
    }

    /// Requests a new time grant, and waits until the clock runs again or this member loses leadership.
    pub fn wait_time_grant(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.applier.time.runs().await;
        })
    }

    /// Transfers leadership to member `to`.
    pub fn transfer(&self, to: u64) -> BoxFuture<'_, Result<(), ClusterError>> {
        Box::pin(async move {
            if self.has_other_data(to) {
                return Err(ClusterError::Members(format!(
                    "the data of member {to} differs from the data of the other \
                     members"
                )));
            }
            if self.applier.members().peer(to).is_some_and(|peer| self.reachability.borrow().is_worse(&peer.address)) {
                return Err(ClusterError::Members(format!("member {to} has broken links to other members")));
            }
            self.transfer_to_any(&[to]).await
        })
    }

    /// Transfers the leadership to any other member, preferably a healthy one. Returns whether a transfer has started.
    pub fn transfer_leadership(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let healthy = self.other_voters(|member| !member.has_problem);
            let candidates = if healthy.is_empty() { self.other_voters(|_| true) } else { healthy };
            self.is_leader() && !candidates.is_empty() && self.transfer_to_any(&candidates).await.is_ok()
        })
    }

    /// Transfers leadership to a member that reports itself healthy. Returns whether a transfer has started.
    pub(crate) async fn transfer_to_healthy(&self) -> bool {
        let healthy = self.other_voters(|member| self.status_of(member.id).is_some() && !member.has_problem);
        !healthy.is_empty() && self.transfer_to_any(&healthy).await.is_ok()
    }

    fn other_voters(&self, is_candidate: impl Fn(&MemberInfo) -> bool) -> Vec<u64> {
        let others = self.members().into_iter().filter(|member| member.is_voter && member.id != self.id());
        others.filter(is_candidate).map(|member| member.id).collect()
    }

    async fn transfer_to_any(&self, candidates: &[u64]) -> Result<(), ClusterError> {
        let pause = self.pause_leases().await;
        self.heartbeats.prepare_write().await;
        let too_slow = |_| ClusterError::Members("the next leader is unreachable or far behind".to_owned());
        let ready = async {
            let next = self.first_current(candidates).await?;
            self.connect_to(next).await;
            Ok(next)
        };
        let next = timeout(TRANSFER_TIMEOUT, ready).await.map_err(too_slow)??;

        self.applier.time.freeze(2 * self.election_timeout);
        // Wait briefly for a lower time grant to commit. If it does not, the next leader waits for the current grant to
        // expire.
        let mut visible = self.applier.visible();
        let _ = timeout(self.election_timeout / 2, visible.wait_for(|_| !self.applier.time.is_lowering())).await;

        let term = self.term();
        self.raft.trigger().transfer_leader(next).await.map_err(|fatal| ClusterError::Stopped(fatal.to_string()))?;
        let ending = end_failed_transfer(self.raft.clone(), term, next, 2 * self.election_timeout);
        tokio::spawn(ending.map(move |()| drop(pause)));
        Ok(())
    }

    /// Waits until the connection that will carry the transfer request works. openraft sends that request only once, and after a
    /// restart of the member this connection can still be backing off although entries already flow on another.
    async fn connect_to(&self, id: u64) {
        let mut retries = interval(self.election_timeout / 20);
        while let Some(peer) = self.applier.members().peer(id).cloned() {
            retries.tick().await;
            if self.peers.request((id, &peer), Kind::Heartbeat, &PeerRequest::Word, self.election_timeout).await.is_ok()
            {
                return;
            }
        }
    }

    /// Waits until one of the voters among `candidates` has all log entries, and returns its ID. A voter that lacks
    /// entries cannot win the election.
    async fn first_current(&self, candidates: &[u64]) -> Result<u64, ClusterError> {
        // Replicating a new entry also proves that the candidate is reachable. Do not write that entry if the disk is
        // full.
        let last = if self.log.is_full() {
            self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0)
        } else {
            self.allocate_member_id().await?
        };

        let next = |metrics: &RaftMetrics<Types>| {
            let mut voters = metrics.membership_config.membership().voter_ids();
            voters.find(|id| *id != self.id() && candidates.contains(id) && matched_index(metrics, *id) >= Some(last))
        };
        let found = self.raft.wait(None).metrics(|metrics| next(metrics).is_some(), "a voter has all entries").await;
        found.ok().as_ref().and_then(next).ok_or_else(|| ClusterError::Stopped("the member is stopping".to_owned()))
    }
}

/// Steps down if the leader of `term` has not been replaced within `deadline`. openraft refuses all writes until the term ends.
/// It usually campaigns by itself before the deadline, but not on a partitioned node, whose timer turns off a leader's elections.
///
/// The member casts the vote that it would have given to `next`. That only restricts its own later votes, so it is always safe.
/// As a follower, the member then takes part in an ordinary election.
async fn end_failed_transfer(raft: Raft, term: u64, next: u64, deadline: Duration) {
    let wait = raft.wait(Some(deadline));
    let ended = wait.metrics(|metrics| metrics.current_term > term, "the transfer has ended").await;
    if !matches!(ended, Err(WaitError::Timeout(..))) {
        return;
    }

    warn!("member {next} has not taken over the leadership within {deadline:?}, so an election follows");
    let last_log_id = raft.data_metrics().borrow_watched().last_log;
    let own_vote = raft.server_metrics().borrow_watched().vote;
    let leadership_transfer_from = (own_vote.leader_id().term == term).then_some(own_vote);
    let request = VoteRequest { vote: Vote::new(term + 1, next), last_log_id, leadership_transfer_from };
    if let Err(error) = raft.vote(request).await {
        debug!("cannot end the leadership transfer: {error}");
    }
}
