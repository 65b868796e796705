//! The response to `GET /v1/health`: how many failures the store can survive, and what needs attention.

use serde::{Deserialize, Serialize};

/// The redundancy of the whole store, across all of its Raft groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthAnswer {
    /// Every group has a leader, every voter is up to date, every replica of the layout votes, and there is no alarm. A store
    /// with one or two members can be healthy although it tolerates no failure.
    pub healthy: bool,
    /// The lowest number of up-to-date, reachable voters in any group, or 0 if a group has no leader.
    pub copies: u32,
    /// How many more members can fail before a group loses its quorum.
    pub tolerated_failures: u32,
    /// The reasons why the store is not healthy.
    pub alarms: Vec<HealthAlarm>,
}

impl HealthAnswer {
    /// Creates a response, which is healthy if `alarms` is empty.
    pub fn new(copies: u32, tolerated_failures: u32, alarms: Vec<HealthAlarm>) -> HealthAnswer {
        HealthAnswer { healthy: alarms.is_empty(), copies, tolerated_failures, alarms }
    }
}

/// One reason why a store is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthAlarm {
    /// A stable name, such as `unreachable` or `no-leader`. Later versions may add codes.
    pub code: String,
    /// The affected partition, or `None` if the alarm is about the cluster itself.
    pub partition: Option<u16>,
    /// The ID of the affected member, as `/v1/cluster` lists it.
    pub member: Option<u64>,
    /// The address at which the other members reach the affected member.
    pub address: Option<String>,
    /// A description of the problem and how to fix it.
    pub detail: String,
}

impl HealthAlarm {
    /// The code for a group without a leader, as seen from the member that responds.
    pub const NO_LEADER: &str = "no-leader";

    /// The code for a group whose leader is too old to report its health. The numbers of the response are then lower bounds.
    pub const OLD_VERSION: &str = "old-version";

    /// Creates an alarm that names no partition and no member.
    pub fn new(code: impl Into<String>, detail: impl Into<String>) -> HealthAlarm {
        HealthAlarm { code: code.into(), partition: None, member: None, address: None, detail: detail.into() }
    }
}
