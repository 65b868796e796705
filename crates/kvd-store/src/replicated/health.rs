//! Builds the response to `GET /v1/health` from the health that the leader of each Raft group reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvd_cluster::{Alarm, Health, store_refusals};
use kvd_engine::Engine;
use kvd_rest::body::{HealthAlarm, HealthAnswer};

use super::member::Member;

const NO_LEADER: &str = "No leader is reachable from the member that responded. Either that member is cut off, or no quorum is \
                         running. Start the stopped members, and check the network between the members.";

const DEGRADED: &str = "Not every voter is up to date. If this persists, check the logs of the members.";

/// Returns the health of a member's Raft group. On a follower this costs one request to the leader.
pub(crate) async fn group_health(member: &Member) -> GroupHealth {
    let cluster = Arc::clone(member.cluster());
    // Run the request on the cluster's runtime, which owns the connections between members. The task is only cancelled
    // when that runtime shuts down.
    let reported = member.runtime().spawn(async move { cluster.health_from_leader().await }).await;
    let reported = reported.ok().flatten();
    GroupHealth::new(reported.as_ref(), member.cluster().own_alarm().as_ref())
}

/// The redundancy of one Raft group.
pub(crate) struct GroupHealth {
    copies: u32,
    tolerated_failures: u32,
    /// The group's active alarms. The list is empty only if the group is healthy.
    pub(crate) alarms: Vec<HealthAlarm>,
    /// Why the group refuses writes.
    pub(crate) refusals: Vec<HealthAlarm>,
}

impl GroupHealth {
    /// Combines the leader's report with this server's `local_alarm` in the group, which the leader may not have
    /// received.
    pub(crate) fn new(reported: Option<&Health>, local_alarm: Option<&Alarm>) -> GroupHealth {
        let mut group = match reported {
            Some(Health { voters, current, alarms, refusals }) => {
                let mut alarms: Vec<_> = alarms.iter().map(to_wire).collect();
                if current < voters && alarms.is_empty() {
                    alarms.push(HealthAlarm::new("degraded", DEGRADED));
                }
                let refusals = refusals.iter().map(to_wire).collect();
                GroupHealth {
                    copies: *current,
                    tolerated_failures: current.saturating_sub(voters / 2 + 1),
                    alarms,
                    refusals,
                }
            }
            None => {
                let mut refusals = vec![HealthAlarm::new("no-quorum", NO_LEADER)];
                refusals.extend(local_alarm.and_then(Alarm::to_refusal).as_ref().map(to_wire));
                let alarms = vec![HealthAlarm::new(HealthAlarm::NO_LEADER, NO_LEADER)];
                GroupHealth { copies: 0, tolerated_failures: 0, alarms, refusals }
            }
        };

        if let Some(local_alarm) = local_alarm.map(to_wire)
            && !group.alarms.iter().any(|alarm| (&alarm.code, alarm.member) == (&local_alarm.code, local_alarm.member))
        {
            group.alarms.push(local_alarm);
        }
        group
    }
}

fn to_wire(Alarm { member, address, code, detail }: &Alarm) -> HealthAlarm {
    let mut alarm = HealthAlarm::new(code, detail);
    alarm.member = Some(*member);
    alarm.address = Some(address.clone());
    alarm
}

/// Returns an alarm if losing one zone would leave any of these groups of voters without a quorum.
pub(crate) fn zone_alarm(zones: &BTreeMap<u64, String>, groups: impl Iterator<Item = Vec<u64>>) -> Option<HealthAlarm> {
    let is_needed = |zone: &String, voters: &[u64]| {
        voters.iter().filter(|voter| zones.get(voter) != Some(zone)).count() <= voters.len() / 2
    };
    let zone = groups.into_iter().find_map(|voters| zones.values().find(|zone| is_needed(zone, &voters)))?;
    let detail = format!(
        "The cluster loses a quorum if zone {zone} fails. Spread the nodes over at least three zones, with fewer than half of \
         them in each."
    );
    Some(HealthAlarm::new(HealthAlarm::ZONE_QUORUM, &detail))
}

/// Combines the health of all Raft groups. The store is only as redundant as its least redundant group.
pub(crate) fn combine_health(groups: Vec<GroupHealth>) -> HealthAnswer {
    let copies = groups.iter().map(|group| group.copies).min().unwrap_or(0);
    let tolerated_failures = groups.iter().map(|group| group.tolerated_failures).min().unwrap_or(0);
    let refusals = groups.iter().flat_map(|group| group.refusals.clone()).collect();
    let alarms: Vec<_> = groups.into_iter().flat_map(|group| group.alarms).collect();

    // The ends of a broken link depend on a third member, so a quorum that lacks it may not work.
    let has_broken_link = alarms.iter().any(|alarm| alarm.code == "cannot-connect");
    let tolerated_failures = tolerated_failures.saturating_sub(has_broken_link.into());

    let mut health = HealthAnswer::new(copies, tolerated_failures, alarms);
    health.writes_refused = refusals;
    health
}

pub(crate) fn standalone_health(engine: &Engine) -> HealthAnswer {
    let mut health = HealthAnswer::new(1, 0, Vec::new());
    health.writes_refused =
        store_refusals(engine).into_iter().map(|(code, detail)| HealthAlarm::new(code, detail)).collect();
    health
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(voters: u32, current: u32) -> GroupHealth {
        GroupHealth::new(Some(&Health { voters, current, ..Health::default() }), None)
    }

    #[test]
    fn the_weakest_group_determines_the_redundancy() {
        for (groups, expected) in [
            (vec![group(1, 1)], (true, 1, 0)),
            (vec![group(2, 2)], (true, 2, 0)),
            (vec![group(4, 4)], (true, 4, 1)),
            (vec![group(5, 4)], (false, 4, 1)),
            (vec![group(3, 1)], (false, 1, 0)),
            (vec![group(5, 5), group(3, 3)], (true, 3, 1)),
            (vec![group(5, 3), group(3, 3)], (false, 3, 0)),
            (vec![group(3, 3), GroupHealth::new(None, None)], (false, 0, 0)),
        ] {
            let health = combine_health(groups);
            assert_eq!((health.healthy, health.copies, health.tolerated_failures), expected);
        }
    }

    #[test]
    fn a_broken_link_counts_as_a_failure() {
        let mut group = group(3, 3);
        group.alarms.push(HealthAlarm::new("cannot-connect", "Check the firewalls."));

        let health = combine_health(vec![group]);
        assert_eq!((health.healthy, health.copies, health.tolerated_failures), (false, 3, 0));
    }

    #[test]
    fn a_zone_that_a_quorum_needs_raises_an_alarm() {
        let alarm = |names: &str| {
            let zones = (1..).zip(names.chars().map(String::from)).filter(|(_, zone)| zone != "-").collect();
            zone_alarm(&zones, [(1..=names.len() as u64).collect()].into_iter()).is_some()
        };
        assert_eq!(["abc", "aabbc", "---", "a--"].map(alarm), [false; 4]);
        assert_eq!(["aab", "aabc", "aaa", "ab"].map(alarm), [true; 4]);
    }

    #[test]
    fn own_alarm_is_reported_exactly_once() {
        let local_alarm =
            Alarm { member: 2, address: "b:7490".into(), code: "disk-full".into(), detail: "Free space.".into() };
        for alarms in [Vec::new(), vec![local_alarm.clone()]] {
            let group = GroupHealth::new(
                Some(&Health { voters: 3, current: 3, alarms, refusals: Vec::new() }),
                Some(&local_alarm),
            );
            assert_eq!(group.alarms, [to_wire(&local_alarm)]);
        }
    }
}
