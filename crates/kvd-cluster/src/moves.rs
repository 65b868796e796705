//! The next step that brings a partition's replicas to their places. Each node decides for its own replica, and the partition's
//! leader for the group. They may go by different layouts for a while: a replica is dropped only when others have its place.
//! `tests/moves.rs` explores all orders of these steps.

use std::time::Duration;

use crate::cluster::About;

/// A member that was not heard of for so long is not counted on.
const SILENCE: Duration = Duration::from_secs(1);

/// Nor is a member that lacks more entries.
const BEHIND_MAX: u64 = 100;

/// What a node does about its own replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnStep {
    /// Copies the leader's snapshot, under a new number.
    Copy,
    /// Asks for the log, and then for a vote.
    Enter,
    /// Closes the replica. Deletes it if the leader confirms afterwards that it is no member: a late request to enter may have
    /// made it one meanwhile.
    Drop,
}

/// A node's own replica.
#[derive(Clone, Copy, Debug)]
pub struct Held {
    /// Whether it votes, by its own log.
    pub votes: bool,
    /// Whether it votes, by the leader's last report; none if the leader does not list it.
    pub listed: Option<bool>,
}

/// What a partition's leader does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderStep {
    /// Takes this member out.
    Remove(u64),
    /// Has this member lead.
    HandOver(u64),
}

/// `is_wanted`: the layout has a replica on this node.
pub fn own_step(is_wanted: bool, held: Option<Held>) -> Option<OwnStep> {
    match held {
        None => is_wanted.then_some(OwnStep::Copy),
        Some(Held { votes: false, listed: None | Some(false) }) if is_wanted => Some(OwnStep::Enter),
        Some(Held { listed: None, .. }) => Some(OwnStep::Drop),
        Some(_) => None,
    }
}

/// `wanted` are the addresses of the partition's nodes in the layout; the first is to lead. `is_ready` tells whether a node
/// serves clients.
pub fn leader_step(members: &[About], wanted: &[&str], is_ready: impl Fn(&str) -> bool) -> Option<LeaderStep> {
    let is_well = |member: &About| {
        let keeps_up = member.heard.is_some_and(|heard| heard < SILENCE)
            && member.behind.is_some_and(|behind| behind <= BEHIND_MAX);
        member.leads || keeps_up && !member.has_problem && is_ready(&member.address)
    };
    // Of two at one address, the node has lost the older one.
    let newest_at =
        |address: &str| members.iter().filter(|member| member.address == address).max_by_key(|member| member.id);
    let placed: Vec<&About> =
        wanted.iter().filter_map(|address| newest_at(address)).filter(|member| member.votes).collect();
    let is_complete = !wanted.is_empty() && placed.len() == wanted.len();
    let are_well = is_complete && placed.iter().all(|member| is_well(member));
    let is_surplus = |member: &&About| {
        !wanted.contains(&&*member.address) || newest_at(&member.address).is_some_and(|newest| newest.id != member.id)
    };
    let may_go = |member: &&About| !member.leads && (!member.votes || are_well || is_complete && !is_well(member));
    if let Some(surplus) = members.iter().filter(is_surplus).find(may_go) {
        return Some(LeaderStep::Remove(surplus.id));
    }
    let next = placed.first().filter(|next| next.address == wanted[0] && !next.leads && is_well(next))?;
    Some(LeaderStep::HandOver(next.id))
}
