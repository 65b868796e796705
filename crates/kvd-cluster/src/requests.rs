//! Handles the requests of other members.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kvd_journal::Purpose;
use kvd_types::Effect;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::time::timeout;

use crate::cluster::{Cluster, Refused};
use crate::halt::{Halt, check_entry};
use crate::note::{At, Ballot, LEVEL, from_bytes, to_bytes};
use crate::offload::{offload, offload_if_large};
use crate::peer_clocks::wall_ms;
use crate::peers::ANY_MEMBER;
use crate::types::{Proposal, Types};
use crate::wire::{Answer, Answered, Append, Enter, Named, Question, Status};

/// Returns the response of a node that does not hold the replica for which a request is meant.
pub fn no_replica() -> Bytes {
    respond(ANY_MEMBER, Answered::Refused("the node does not hold this replica".to_owned()), None)
}

fn respond(member: u64, what: Answered, status: Option<Status>) -> Bytes {
    to_bytes(&Answer { member, wall_ms: wall_ms(), what, level: LEVEL, status }).into()
}

impl Cluster {
    /// Responds to another member's request.
    pub async fn answer(self: &Arc<Self>, request: Bytes) -> Bytes {
        let question = offload_if_large(request.len(), move || from_bytes::<Question>(&request));
        let is_heartbeat = matches!(&question, Ok(Question::Append(append)) if append.is_heartbeat == Some(true));
        let what = match question {
            // Abort when the member stops, because a pending request keeps its directory locked.
            Ok(question) => tokio::select! {
                biased;
                what = self.answer_to(question) => what,
                () = self.has_left() => Err(io::Error::other("the member has stopped")),
            },
            Err(error) => Err(error),
        };
        let status = (is_heartbeat || what.is_err()).then(|| self.status());
        respond(self.id(), what.unwrap_or_else(|error| Answered::Refused(error.to_string())), status)
    }

    async fn answer_to(self: &Arc<Self>, question: Question) -> io::Result<Answered> {
        if let Some(halt) = self.halt() {
            return Err(io::Error::other(halt));
        }
        Ok(match question {
            Question::Word => self.about_reads.word(),
            Question::Newest(word) => match self.about_reads.newest_by(word) {
                Some(newest) => newest,
                None => {
                    self.reads().confirm().await.map_err(io::Error::other)?;
                    self.about_reads.newest()
                }
            },
            Question::Append(append) => self.append(append).await?,
            Question::Vote(candidate) | Question::WouldVote(candidate) if self.has_removed(candidate.id()).await => {
                Answered::Removed
            }
            Question::Vote(candidate) | Question::WouldVote(candidate)
                if self.peers.followers.has_lost_log(candidate.id()) =>
            {
                return Err(io::Error::other("the candidate has lost part of its log"));
            }
            // The leader may hold a lease that this member granted before it restarted.
            Question::Vote(candidate) | Question::WouldVote(candidate)
                if !candidate.is_asked_for() && self.begun.elapsed() < self.election_timeout =>
            {
                return Err(io::Error::other("the member has just started, and does not vote yet"));
            }
            Question::Vote(candidate) => {
                self.raft.vote(candidate.into_request()).await.map_err(io::Error::other)?.into()
            }
            Question::WouldVote(candidate) => {
                self.raft.pre_vote(candidate.into_request()).await.map_err(io::Error::other)?.into()
            }
            Question::Lead(transfer) => {
                let led = self.raft.handle_transfer_leader(transfer.into_request()).await.map_err(io::Error::other)?;
                led.map_err(io::Error::other)?;
                Answered::Done
            }
            Question::Fetch(vote, needed, leader) => self.fetch(vote, needed, leader).await?,
            Question::Part(part) => Answered::Part(offload(|| self.uploads.part(self.log.snapshots(), part))?),
            Question::Name => match self.name().await {
                Ok(id) => Answered::Named(Named { id, epoch: self.engine().epoch().0 }),
                Err(refused) => self.redirect(&refused)?,
            },
            Question::Tokens(tokens) => match self.decide_tokens(tokens).await {
                Ok(()) => Answered::Done,
                Err(refused) => self.redirect(&refused)?,
            },
            Question::Enter(Enter { level, .. }) if level < self.helm.level() => {
                return Err(io::Error::other("the cluster runs a newer version of kvd: install that version here"));
            }
            Question::Enter(Enter { id, peer, .. }) => match self.add(id, peer).await {
                Ok(()) => Answered::Done,
                Err(refused) => self.redirect(&refused)?,
            },
            Question::Health => Answered::Health(self.health()),
            Question::Rejoin(id) => {
                if id == self.id() {
                    self.log.set_halt(Halt::LostLog);
                }
                Answered::Done
            }
        })
    }

    async fn append(&self, append: Append) -> io::Result<Answered> {
        let (is_heartbeat, has_quorum) = (append.is_heartbeat == Some(true), append.has_quorum == Some(true));
        let mut request = offload_if_large(append.bytes(), || append.into_request())?;
        self.check_leader(Ballot::from(&request.vote), has_quorum)?;
        let ids = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
        self.check_log(Ballot::from(&request.vote), ids.map(At::from))?;
        self.reserve(&mut request).await?;
        let has_entries = !request.entries.is_empty();
        let response = if is_heartbeat { self.heartbeat(request).await? } else { self.append_entries(request).await? };
        if matches!(response, AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_)) {
            self.heard.note();
            self.peers.followers.defer_to_leader();
            self.is_counted_on.send_replace(true);
            self.download().failure.take_if(|_| has_entries);
        }
        Ok(response.into())
    }

    async fn append_entries(&self, request: AppendEntriesRequest<Types>) -> io::Result<AppendEntriesResponse<Types>> {
        self.raft.append_entries(request).await.map_err(io::Error::other)
    }

    /// openraft acknowledges a heartbeat only when all earlier entries are on disk, so a large entry or a slow disk would cost
    /// the leader its lease. It is enough that openraft has accepted the leader's vote.
    async fn heartbeat(&self, request: AppendEntriesRequest<Types>) -> io::Result<AppendEntriesResponse<Types>> {
        let vote = request.vote;
        let mut response = pin!(self.append_entries(request));
        if let Ok(response) = timeout(self.election_timeout / 50, &mut response).await {
            return response;
        }
        // openraft handles requests in order, so this call sees the state after the heartbeat.
        let is_accepted = self.raft.with_raft_state(move |state| *state.vote_ref() == vote);
        tokio::select! {
            biased;
            response = response => response,
            Ok(true) = is_accepted => Ok(AppendEntriesResponse::Success),
        }
    }

    /// Refuses a second leader of the term of this member's newest entries, whose entries would have the same IDs. This member
    /// halts if the cluster follows that leader.
    pub(crate) fn check_leader(&self, leader: Ballot, has_quorum: bool) -> io::Result<()> {
        let Some(own) = self.log.leader_of(leader.term).filter(|own| *own != leader.member) else { return Ok(()) };
        let Ballot { term, member, .. } = leader;
        let halt = Halt::Diverged(format!(
            "it has entries that member {own} wrote in term {term}, which member {member} leads"
        ));
        if has_quorum {
            self.log.set_halt(halt.clone());
        }
        Err(io::Error::other(halt))
    }

    /// Halts this member if one of the leader's `entries` contradicts what this member has committed.
    pub(crate) fn check_log(&self, leader: Ballot, entries: impl IntoIterator<Item = At>) -> io::Result<()> {
        self.check_with(leader, entries, check_entry)
    }

    pub(crate) fn check_with(
        &self,
        leader: Ballot,
        entries: impl IntoIterator<Item = At>,
        check: fn(At, At) -> Result<(), Halt>,
    ) -> io::Result<()> {
        let applied = self.helm.shown().borrow().at;
        let committed = self.log.committed().filter(|committed| committed.index > applied.index).unwrap_or(applied);
        // A deposed leader may rightly lack committed entries, and openraft rejects it. The term must be read last.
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
            let mut room = self.log.reserve(&encoded, Purpose::Write).await;
            // As on the leader, deletes may use the last of the space.
            if room.is_err() && offload_if_large(encoded.size().bytes(), || only_deletes(&encoded)) {
                room = self.log.reserve(&encoded, Purpose::Delete).await;
            }
            *proposal = Proposal::new(encoded, Some(room.map_err(io::Error::other)?));
        }
        Ok(())
    }

    /// Redirects to the leader if the request failed because this member is not the leader.
    fn redirect(&self, refused: &Refused) -> io::Result<Answered> {
        match self.leader().filter(|(id, _)| matches!(refused, Refused::NotLeading) && *id != self.id()) {
            Some((_, leader)) => Ok(Answered::Elsewhere(leader)),
            None => Err(io::Error::other(refused.to_string())),
        }
    }

    /// Returns whether `id` is certainly not a member. A removed member would otherwise campaign forever without
    /// learning why it loses.
    async fn has_removed(&self, id: u64) -> bool {
        self.leads() && self.members().iter().all(|member| member.id != id) && self.reads().confirm().await.is_ok()
    }
}

fn only_deletes(entry: &kvd_journal::Encoded) -> bool {
    entry.commits().iter().flat_map(|commit| &commit.effects).all(|effect| !matches!(effect, Effect::Put { .. }))
}
