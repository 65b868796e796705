//! The rule of `reads` in a form that needs no lock, for callers that collect the term reports of many groups at once.
//!
//! A thread caches a [`ReadQuorum`] for each group that its node leads. After a read, it passes one follower's [`TermReport`] to
//! [`Cluster::confirms`], which only loads three atomic words.

use std::collections::BTreeSet;

use kvd_failpoints::failpoint;

use crate::cluster::Cluster;
use crate::protocol::wire::TermReport;

/// The members whose term reports can confirm the reads of one leadership period.
#[derive(Debug)]
pub struct ReadQuorum {
    generation: u64,
    pub leadership_id: u64,
    term: u64,
    /// Whether the leader is the only voter.
    pub is_alone: bool,
    /// The ID and address of each follower that forms a quorum with the leader. This is empty with more than three voters.
    pub partners: Vec<(u64, String)>,
}

impl Cluster {
    /// Returns a number that changes whenever the result of [`read_quorum`](Cluster::read_quorum) or of
    /// [`is_voter`](Cluster::is_voter) does.
    #[inline]
    pub fn read_generation(&self) -> u64 {
        self.applier.generation() + self.peers.followers.losses()
    }

    /// Returns `None` unless this member is the leader.
    pub fn read_quorum(&self) -> Option<ReadQuorum> {
        // Load the generation first, so that a concurrent change invalidates the result.
        let generation = self.read_generation();
        let leadership = self.applier.current_leadership()?;
        let members = self.applier.members();
        let local_id = self.id();
        let is_partner = |id: u64| {
            id != local_id
                && members.is_quorum(&BTreeSet::from([local_id, id]))
                && !self.peers.followers.has_lost_log(id)
        };
        let partners = members.peers.iter().filter(|(id, _)| is_partner(**id));
        Some(ReadQuorum {
            generation,
            leadership_id: leadership.number,
            term: leadership.term,
            is_alone: members.is_quorum(&BTreeSet::from([local_id])),
            partners: partners.map(|(id, peer)| (*id, peer.address.clone())).collect(),
        })
    }

    /// Returns the latest term in which this member has voted, or `None` if it has halted.
    #[inline]
    pub fn term_report(&self) -> Option<TermReport> {
        Some(TermReport { member: self.id(), term: self.log.reported_term()? })
    }

    /// Returns whether a read that has just finished is linearizable. `quorum` must be from before the read, and `report` must
    /// have been taken after the client sent the read.
    #[inline]
    pub fn confirms(&self, quorum: &ReadQuorum, report: Option<TermReport>) -> bool {
        let agrees =
            |TermReport { member, term }| term <= quorum.term && quorum.partners.iter().any(|(id, _)| *id == member);
        (quorum.is_alone || report.is_some_and(agrees) || failpoint!(ReadUnconfirmed))
            && self.log.reported_term().is_some_and(|term| term <= quorum.term)
            && self.read_generation() == quorum.generation
    }
}
