//! Decides the next step that moves a partition's replicas towards the desired placement. Each node decides for its own
//! replica, and the partition's leader decides for the group. They may briefly use different layouts, so a replica is
//! dropped only after others have replaced it. `tests/moves.rs` explores all interleavings of these steps.

use std::time::Duration;

use crate::cluster::MemberInfo;

/// A member that has not responded for this long is considered unhealthy.
const SILENCE: Duration = Duration::from_secs(1);

/// A member that lags by more than this many entries is considered unhealthy.
const BEHIND_MAX: u64 = 100;

/// An action that a node takes on its own replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnStep {
    /// Downloads the leader's snapshot under a new member ID.
    Copy,
    /// Asks to join as a learner and then to be promoted to a voter.
    Enter,
    /// Closes the replica, and deletes it if the leader then confirms that it is not a member. A delayed join request
    /// may have added it in the meantime.
    Drop,
}

/// The membership status of a node's own replica.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaStatus {
    /// Whether the replica is a voter according to its own log.
    pub votes: bool,
    /// Whether the replica is a voter according to the leader's last report. `None` if the leader does not list it.
    pub listed: Option<bool>,
}

/// An action that a partition's leader takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderStep {
    /// Removes this member.
    Remove(u64),
    /// Transfers leadership to this member.
    TransferLeadership(u64),
}

/// Returns the node's next step, if any. `is_wanted` is true if the layout places a replica on this node.
pub fn own_step(is_wanted: bool, replica: Option<ReplicaStatus>) -> Option<OwnStep> {
    match replica {
        None => is_wanted.then_some(OwnStep::Copy),
        Some(ReplicaStatus { votes: false, listed: None | Some(false) }) if is_wanted => Some(OwnStep::Enter),
        Some(ReplicaStatus { listed: None, .. }) => Some(OwnStep::Drop),
        Some(_) => None,
    }
}

/// Returns whether a follower responds to the leader, has nearly all entries, and has no problem.
pub(crate) fn keeps_up(member: &MemberInfo) -> bool {
    member.last_contact.is_some_and(|elapsed| elapsed < SILENCE)
        && member.behind.is_some_and(|behind| behind <= BEHIND_MAX)
        && !member.has_problem
}

/// Returns the leader's next step, if any. `wanted` lists the addresses of the partition's nodes in the layout,
/// preferred leader first. `is_ready` returns whether a node serves clients.
pub fn leader_step(members: &[MemberInfo], wanted: &[&str], is_ready: impl Fn(&str) -> bool) -> Option<LeaderStep> {
    let is_healthy = |member: &MemberInfo| member.is_leader || keeps_up(member) && is_ready(&member.address);

    // If two members share an address, the node has lost the replica with the older ID.
    let newest_at =
        |address: &str| members.iter().filter(|member| member.address == address).max_by_key(|member| member.id);
    let placed: Vec<&MemberInfo> =
        wanted.iter().filter_map(|address| newest_at(address)).filter(|member| member.is_voter).collect();
    let is_complete = !wanted.is_empty() && placed.len() == wanted.len();
    let are_healthy = is_complete && placed.iter().all(|member| is_healthy(member));

    let is_surplus = |member: &&MemberInfo| {
        !wanted.contains(&&*member.address) || newest_at(&member.address).is_some_and(|newest| newest.id != member.id)
    };
    let may_remove = |member: &&MemberInfo| {
        !member.is_leader && (!member.is_voter || are_healthy || is_complete && !is_healthy(member))
    };
    if let Some(surplus) = members.iter().filter(is_surplus).find(may_remove) {
        return Some(LeaderStep::Remove(surplus.id));
    }

    let next = placed.first().filter(|next| next.address == wanted[0] && !next.is_leader && is_healthy(next))?;
    Some(LeaderStep::TransferLeadership(next.id))
}
