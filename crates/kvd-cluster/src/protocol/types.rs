//! The type configuration for openraft. These types are never sent or stored, but converted to and from the serialized
//! forms in `control`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvd_journal::{Encoded, Reservation};
use openraft::EntryPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::type_config::alias::{EntryOf, LogIdOf, StoredMembershipOf, VoteOf};

use crate::protocol::control::{ClusterMetadata, LogPosition, Members, Peer, WireVote};

openraft::declare_raft_types!(
    /// kvd's openraft type configuration.
    pub(crate) Types:
        D = Proposal,
        R = Outcome,
        NodeId = u64,
        Node = Peer,
        Term = u64,
        LeaderId = LeaderId<u64, u64>,
);

pub(crate) type Entry = EntryOf<Types>;
pub(crate) type LogId = LogIdOf<Types>;
pub(crate) type Vote = VoteOf<Types>;
pub(crate) type Membership = openraft::Membership<u64, Peer>;
pub(crate) type StoredMembership = StoredMembershipOf<Types>;

/// Returns the size of an entry, or 0 for one of openraft's own, which are small.
pub(crate) fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.encoded.size().bytes(),
        _ => 0,
    }
}

/// A log entry that the leader proposes.
#[derive(Clone)]
pub(crate) struct Proposal {
    pub(crate) encoded: Encoded,
    stage: Arc<Mutex<Stage>>,
}

/// How far a proposal has come in the local log. All clones of a proposal share it.
enum Stage {
    /// The entry waits to be appended, with its disk space if that is reserved.
    Proposed(Option<Reservation>),
    Appended,
}

impl Proposal {
    pub(crate) fn new(encoded: Encoded, reservation: Option<Reservation>) -> Proposal {
        Proposal { encoded, stage: Arc::new(Mutex::new(Stage::Proposed(reservation))) }
    }

    fn stage(&self) -> MutexGuard<'_, Stage> {
        self.stage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that Raft has given the entry its place in the log, and takes the entry's reservation.
    pub(crate) fn note_appended(&self) -> Option<Reservation> {
        match std::mem::replace(&mut *self.stage(), Stage::Appended) {
            Stage::Proposed(reservation) => reservation,
            Stage::Appended => None,
        }
    }

    pub(crate) fn is_appended(&self) -> bool {
        matches!(*self.stage(), Stage::Appended)
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.encoded.size().bytes())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying a committed proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The proposal took effect.
    Done,
    /// The proposal had no effect on any member, for example because its leadership had ended.
    Void,
}

impl ClusterMetadata {
    pub(crate) fn membership(&self) -> StoredMembership {
        StoredMembership::new(self.members_at.map(LogId::from), (&self.members).into())
    }
}

impl From<&Membership> for Members {
    fn from(membership: &Membership) -> Members {
        let voters = membership.get_joint_config().iter().map(|group| group.iter().copied().collect()).collect();
        let peers = membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect();
        Members { voters, peers }
    }
}

impl From<&Members> for Membership {
    fn from(members: &Members) -> Membership {
        let groups: Vec<BTreeSet<u64>> = members.voters.iter().map(|group| group.iter().copied().collect()).collect();
        if groups.is_empty() {
            return Membership::default();
        }
        Membership::new(groups, members.peers.clone()).expect("the membership was valid when it was written")
    }
}

impl From<&LogId> for LogPosition {
    fn from(id: &LogId) -> LogPosition {
        LogPosition { term: id.committed_leader_id().term, index: id.index() }
    }
}

impl From<LogPosition> for LogId {
    fn from(LogPosition { term, index }: LogPosition) -> LogId {
        LogId::new_term_index(term, index)
    }
}

impl From<&Vote> for WireVote {
    fn from(vote: &Vote) -> WireVote {
        let leader = vote.leader_id();
        WireVote { term: leader.term, member: leader.voted_for, is_committed: vote.is_committed() }
    }
}

impl From<WireVote> for Vote {
    fn from(WireVote { term, member, is_committed }: WireVote) -> Vote {
        if is_committed { Vote::new_committed(term, member) } else { Vote::new(term, member) }
    }
}
