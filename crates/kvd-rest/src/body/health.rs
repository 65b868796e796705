//! The response to `GET /v1/health`: how many failures the store can survive, and what needs attention.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The redundancy of the whole store, across all of its Raft groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthAnswer {
    /// Whether the store is healthy: every Raft group has a leader, every voter is up to date, every planned replica is
    /// a voter, and there are no alarms. A store with one or two members can be healthy although it tolerates no
    /// failure.
    pub healthy: bool,
    /// The lowest number of up-to-date, reachable voters in any Raft group, or 0 if a group has no leader.
    pub copies: u32,
    /// The number of additional members that can fail before a Raft group loses its quorum.
    pub tolerated_failures: u32,
    /// The reasons why the store is not healthy.
    pub alarms: Vec<HealthAlarm>,
    /// The reasons why writes are being refused. Each code is one of [`HealthAlarm::REFUSAL_REASONS`]. They do not affect
    /// `healthy`, because a full or read-only store can have all its redundancy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writes_refused: Vec<HealthAlarm>,
    /// Why scheduled backups are failing, paused or overdue. It does not affect `healthy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_problem: Option<String>,
    /// The IDs of the members in each zone.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<String, Vec<u64>>,
}

impl HealthAnswer {
    /// Creates a response, which is healthy if `alarms` is empty.
    pub fn new(copies: u32, tolerated_failures: u32, alarms: Vec<HealthAlarm>) -> HealthAnswer {
        HealthAnswer {
            healthy: alarms.is_empty(),
            copies,
            tolerated_failures,
            alarms,
            writes_refused: Vec::new(),
            backup_problem: None,
            zones: BTreeMap::new(),
        }
    }
}

/// One reason why a store is not healthy, or refuses writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthAlarm {
    /// A stable alarm code, such as `unreachable` or `no-leader`. Later versions may add codes.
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
    /// The alarm code for a Raft group that has no leader, as seen from the responding member.
    pub const NO_LEADER: &str = "no-leader";

    /// The alarm code for a zone whose loss would take away a quorum.
    pub const ZONE_QUORUM: &str = "zone-quorum";

    /// The alarm code for a preferred zone of the leader that cannot be applied.
    pub const LEADER_ZONE: &str = "leader-zone";

    /// The codes in [`HealthAnswer::writes_refused`]. Later versions may add codes.
    pub const REFUSAL_REASONS: &[&str] = &["memory", "disk", "journal", "resources", "read-only", "no-quorum"];

    /// Creates an alarm that is not associated with a partition or member.
    pub fn new(code: impl Into<String>, detail: impl Into<String>) -> HealthAlarm {
        HealthAlarm { code: code.into(), partition: None, member: None, address: None, detail: detail.into() }
    }
}
