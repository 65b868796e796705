//! The redundancy of one Raft group, and the alarms that tell an operator what reduces it.

use std::time::Duration;

use minicbor::{Decode, Encode};

use crate::cluster::{About, Cluster};

/// A follower that has not responded for this long is unreachable.
const SILENCE: Duration = Duration::from_secs(2);

/// The state of a Raft group, as its leader sees it. It changes only when a member's condition does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Health {
    /// The number of voting members.
    #[n(0)]
    pub voters: u32,
    /// The number of voters that are reachable and up to date, including the leader.
    #[n(1)]
    pub current: u32,
    /// Everything that needs attention.
    #[n(2)]
    pub alarms: Vec<Alarm>,
}

/// A problem of one member.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Alarm {
    /// The member's ID in its Raft group.
    #[n(0)]
    pub member: u64,
    /// The member's peer address.
    #[n(1)]
    pub address: String,
    /// A stable name for the kind of problem, such as `unreachable`.
    #[n(2)]
    pub code: String,
    /// What is wrong, and the remedy.
    #[n(3)]
    pub detail: String,
}

impl Cluster {
    /// Returns the group's health, or `None` if this member is not the leader.
    pub fn health(&self) -> Option<Health> {
        self.reign()?;
        let mut health = Health::default();
        for About { id, address, leads, votes, heard, .. } in self.members() {
            health.voters += u32::from(votes);
            if leads || heard.is_some_and(|heard| heard < SILENCE) {
                health.current += u32::from(votes);
            } else {
                let (code, detail) = ("unreachable".to_owned(), "the member does not respond to the leader".to_owned());
                health.alarms.push(Alarm { member: id, address, code, detail });
            }
        }
        Some(health)
    }

    /// Returns the reason why this member cannot serve, if there is one.
    pub fn own_alarm(&self) -> Option<Alarm> {
        let detail = self.engine().durability()?.failure?;
        Some(Alarm { member: self.id(), address: self.peer()?.address, code: "log-failed".to_owned(), detail })
    }
}
