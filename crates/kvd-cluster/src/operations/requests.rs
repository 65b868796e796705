//! Handles the requests of other members.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, poll_immediate};
use kvd_failpoints::failpoint;
use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use tokio::task::unconstrained;

use crate::clock::peer_clocks::wall_ms;
use crate::cluster::{Cluster, stopped};
use crate::error::ClusterError;
use crate::membership::TOO_OLD;
use crate::net::peers::ANY_MEMBER;
use crate::protocol::control::{LEVEL, LogPosition, WireVote, from_bytes, to_bytes};
use crate::protocol::divergence::check_entry;
use crate::protocol::halt::Halt;
use crate::protocol::types::{Proposal, Types, Vote};
use crate::protocol::wire::{AllocatedId, Append, Enter, LogSpace, PeerRequest, PeerResponse, ResponseBody, Status};
use crate::runtime::offload::{offload, offload_if_large};
use crate::runtime::throttle::wait_for_snapshots;
use crate::runtime::turns::Turn;

/// Returns the response of a node that does not hold the replica for which a request is meant.
pub fn no_replica() -> Bytes {
    respond(ANY_MEMBER, ResponseBody::Refused("the node does not hold this replica".to_owned()), None, None)
}

fn respond(member: u64, body: ResponseBody, status: Option<Status>, space: Option<LogSpace>) -> Bytes {
    to_bytes(&PeerResponse { member, wall_ms: wall_ms(), what: body, level: LEVEL, status, space }).into()
}

impl Cluster {
    /// Responds to another member's request. Appends reach Raft in the order of the calls, however their futures are polled.
    pub fn handle_request(self: &Arc<Self>, request: Bytes) -> BoxFuture<'static, Bytes> {
        let request = offload_if_large(request.len(), move || from_bytes::<PeerRequest>(&request));
        let is_ordered = matches!(&request, Ok(PeerRequest::Append(append)) if append.is_heartbeat != Some(true));
        let turn = if is_ordered { self.append_order.next_turn() } else { Turn::default() };

        let cluster = Arc::clone(self);
        Box::pin(async move {
            let is_heartbeat = matches!(&request, Ok(PeerRequest::Append(append)) if append.is_heartbeat == Some(true));
            let asks_for_space = request.as_ref().is_ok_and(PeerRequest::asks_for_space);
            let result = match request {
                // Abort when the member stops, because a pending request keeps its directory locked.
                Ok(request) => tokio::select! {
                    biased;
                    result = cluster.dispatch(request, turn) => result,
                    () = cluster.has_left() => Err(stopped()),
                },
                Err(error) => Err(error),
            };

            let status = (is_heartbeat || result.is_err()).then(|| cluster.status());
            let space = asks_for_space.then(|| cluster.log.report_space());
            let body = result.unwrap_or_else(|error| ResponseBody::Refused(error.to_string()));
            respond(cluster.id(), body, status, space)
        })
    }

    /// The futures of rare requests are boxed, because every replicated entry allocates and moves this one.
    async fn dispatch(self: &Arc<Self>, request: PeerRequest, turn: Turn) -> io::Result<ResponseBody> {
        if let Some(halt) = self.halt() {
            return Err(io::Error::other(halt));
        }
        Ok(match request {
            PeerRequest::Word => self.read_context.term_report(),
            PeerRequest::ReadIndex(report) => match self.read_context.read_index_for(report) {
                Some(read_index) => read_index,
                None => {
                    self.reads().confirm().await.map_err(io::Error::other)?;
                    self.read_context.read_index(report.member)
                }
            },
            PeerRequest::Append(append) => self.append(append, turn).await?,
            PeerRequest::Allocate(bytes) => {
                self.log.allocate(bytes).await.map_err(io::Error::other)?;
                ResponseBody::Done
            }
            PeerRequest::Vote(candidate) | PeerRequest::PreVote(candidate)
                if self.has_removed(candidate.id()).await =>
            {
                ResponseBody::Removed
            }
            PeerRequest::Vote(candidate) | PeerRequest::PreVote(candidate)
                if let Err(refusal) = self.peers.levels.check_supported(candidate.id()) =>
            {
                return Err(refusal);
            }
            PeerRequest::Vote(candidate) | PeerRequest::PreVote(candidate)
                if self.peers.followers.has_lost_log(candidate.id()) =>
            {
                return Err(io::Error::other("the candidate has lost part of its log"));
            }
            // A leader of 0.6 may hold a lease that this member granted before it restarted.
            PeerRequest::Vote(candidate) | PeerRequest::PreVote(candidate)
                if !candidate.is_asked_for() && self.started_at.elapsed() < self.election_timeout =>
            {
                return Err(io::Error::other("the member has just started, and does not vote yet"));
            }
            PeerRequest::Vote(candidate) | PeerRequest::PreVote(candidate)
                if !candidate.is_asked_for() && self.heartbeats.has_quiescent_leader() =>
            {
                self.heartbeats.wake();
                return Err(io::Error::other("the group has a leader"));
            }
            PeerRequest::Vote(candidate) => {
                self.call_raft(self.raft.vote(candidate.into_request(self.vote()))).await?.into()
            }
            PeerRequest::PreVote(candidate) => {
                self.call_raft(self.raft.pre_vote(candidate.into_request(self.vote()))).await?.into()
            }
            PeerRequest::TransferLeadership(transfer) => {
                let handled = self.call_raft(self.raft.handle_transfer_leader(transfer.into_request())).await?;
                handled.map_err(io::Error::other)?;
                ResponseBody::Done
            }
            PeerRequest::Fetch(vote, needed, leader) => Box::pin(self.fetch(vote, needed, leader)).await?,
            PeerRequest::Part(part) => ResponseBody::Part(offload(|| self.uploads.part(self.log.snapshots(), part))?),
            PeerRequest::AllocateId => match Box::pin(self.allocate_member_id()).await {
                Ok(id) => ResponseBody::Named(AllocatedId { id, epoch: self.engine().epoch().0 }),
                Err(error) => self.redirect(&error)?,
            },
            PeerRequest::ChangeEntries(changes, term) => {
                match self.confine(Some(term), Box::pin(self.commit_entries(changes)).as_mut()).await {
                    Ok(()) => ResponseBody::Done,
                    Err(ClusterError::NotLeader) if term < self.term() => {
                        return Err(io::Error::other("the leader has changed, and nothing was done; try again"));
                    }
                    Err(error) => self.redirect(&error)?,
                }
            }
            PeerRequest::Enter(Enter { level, .. }) if level < self.applier.level() => {
                return Err(io::Error::other(TOO_OLD));
            }
            PeerRequest::Enter(Enter { id, peer, .. }) => match Box::pin(self.add(id, peer)).await {
                Ok(()) => ResponseBody::Done,
                Err(error) => self.redirect(&error)?,
            },
            PeerRequest::Health => ResponseBody::Health(self.health()),
            PeerRequest::Lease(report) => Box::pin(self.read_context.grant_lease(report)).await?,
            PeerRequest::Promise(term) => self.read_context.promise(term)?,
            PeerRequest::Probe(view) => self.exchange_views(view),
            PeerRequest::Rejoin(id) => {
                if id == self.id() {
                    self.log.set_halt(Halt::LostLog);
                }
                ResponseBody::Done
            }
        })
    }

    fn vote(&self) -> Vote {
        self.raft.server_metrics().borrow_watched().vote
    }

    async fn append(&self, append: Append, mut turn: Turn) -> io::Result<ResponseBody> {
        let has_quorum = append.has_quorum == Some(true);
        let mut request = offload_if_large(append.bytes(), || append.into_request())?;
        let has_entries = !request.entries.is_empty();
        if has_entries {
            wait_for_snapshots(&self.engine, self.election_timeout / 2).await;
        }

        if !failpoint!(AppendsUnordered) {
            turn.wait().await;
        }
        self.check_leader(WireVote::from(&request.vote), has_quorum)?;
        let ids = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
        check_contiguous(ids.clone().map(|id| id.index()))?;
        self.check_log(WireVote::from(&request.vote), ids.map(LogPosition::from))?;

        if has_entries && !failpoint!(FollowerIgnoresPromise) {
            self.applier.leases.promises.admit(WireVote::from(&request.vote).term).await;
        }
        self.applier.leases.marks.mark(&request.entries);
        self.reserve(&mut request).await?;

        // The first poll queues the request for Raft. The next append can then follow, so that one fsync covers both.
        let mut appending = pin!(self.call_raft(self.raft.append_entries(request)));
        let early_response = unconstrained(poll_immediate(&mut appending)).await;
        drop(turn);
        let response = match early_response {
            Some(response) => response?,
            None => appending.await?,
        };

        if response.is_ok() {
            self.leader_contact.note();
            self.peers.followers.defer_to_leader();
            self.has_followed_leader.send_if_modified(|has_followed| !std::mem::replace(has_followed, true));
            self.download().failure.take_if(|_| has_entries);
        }
        Ok(response.into())
    }

    /// Rejects `leader` if it is too old, or if a different leader wrote this member's newest entries in the same term, because
    /// the two leaders' entries would have the same IDs. If a quorum follows `leader`, this member also halts.
    pub(crate) fn check_leader(&self, leader: WireVote, has_quorum: bool) -> io::Result<()> {
        self.peers.levels.check_supported(leader.member)?;

        let Some(author) = self.log.leader_of(leader.term).filter(|author| *author != leader.member) else {
            return Ok(());
        };

        let WireVote { term, member, .. } = leader;
        let halt = Halt::Diverged(format!(
            "it has entries that member {author} wrote in term {term}, but the leader of that term is member {member}"
        ));
        if has_quorum {
            self.log.set_halt(halt.clone());
        }
        Err(io::Error::other(halt))
    }

    /// Halts this member if one of the leader's `entries` contradicts what this member has committed.
    pub(crate) fn check_log(&self, leader: WireVote, entries: impl IntoIterator<Item = LogPosition>) -> io::Result<()> {
        self.check_with(leader, entries, check_entry)
    }

    pub(crate) fn check_with(
        &self,
        leader: WireVote,
        entries: impl IntoIterator<Item = LogPosition>,
        check: fn(LogPosition, LogPosition) -> Result<(), Halt>,
    ) -> io::Result<()> {
        let applied = self.applier.visible().borrow().at;
        let committed = self.log.committed().filter(|committed| committed.index > applied.index).unwrap_or(applied);
        // A deposed leader may legitimately lack committed entries, and openraft rejects its requests. Read the current
        // term only after the committed entry.
        if leader.term < self.log.term().max(committed.term) {
            return Ok(());
        }

        entries.into_iter().try_for_each(|entry| check(committed, entry)).map_err(|halt| {
            self.log.set_halt(halt.clone());
            io::Error::other(halt)
        })
    }

    /// Reserves disk space for entries before openraft gets them, because openraft cannot recover from a failed append.
    async fn reserve(&self, request: &mut AppendEntriesRequest<Types>) -> io::Result<()> {
        for entry in &mut request.entries {
            let EntryPayload::Normal(proposal) = &mut entry.payload else { continue };
            let encoded = proposal.encoded.clone();
            let reservation = self.log.reserve_entry(&encoded).await.map_err(io::Error::other)?;
            *proposal = Proposal::new(encoded, Some(reservation));
        }
        Ok(())
    }

    /// Redirects to the leader if the request failed because this member is not the leader.
    fn redirect(&self, error: &ClusterError) -> io::Result<ResponseBody> {
        match self.leader().filter(|(id, _)| matches!(error, ClusterError::NotLeader) && *id != self.id()) {
            Some((_, leader)) => Ok(ResponseBody::Redirect(leader)),
            None => Err(io::Error::other(error.to_string())),
        }
    }

    /// Returns whether `id` is certainly not a member. A removed member would otherwise campaign forever without
    /// learning why it loses.
    async fn has_removed(&self, id: u64) -> bool {
        self.is_leader() && self.members().iter().all(|member| member.id != id) && self.reads().confirm().await.is_ok()
    }
}

/// Rejects entries that would leave a gap in the log.
fn check_contiguous(mut indexes: impl Iterator<Item = u64>) -> io::Result<()> {
    let Some(first) = indexes.next() else { return Ok(()) };
    match (first + 1..).zip(indexes).find(|(expected, found)| expected != found) {
        Some((expected, found)) => Err(io::Error::other(format!("expected log entry {expected}, found entry {found}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_with_a_gap_are_rejected() {
        for (indexes, is_valid) in [(&[][..], true), (&[4, 5, 6], true), (&[4, 6], false), (&[4, 5, 5], false)] {
            assert_eq!(check_contiguous(indexes.iter().copied()).is_ok(), is_valid, "{indexes:?}");
        }
    }
}
