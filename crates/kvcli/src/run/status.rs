//! The `status` command: shows a cluster's members and redundancy, and optionally waits until the cluster is healthy.

use std::io::Write as _;
use std::time::Duration;

use kvd_client::{ClusterAnswer, ClusterMember, HealthAlarm, HealthAnswer, PartitionsAnswer};
use serde::Serialize;

use super::server::has_partitions;
use super::{Connection, health, nodes, print_document};
use crate::exit::{Exit, Failure};
use crate::render::{Output, View};

/// A member counts as unresponsive if the leader has not heard from it for this long.
const SILENCE_MS: u64 = 2_000;

/// The clock skew, in milliseconds, above which a member's clock offset is reported.
const CLOCK_MS: i64 = 1_000;

/// The polling interval of `kvcli status --wait`.
const PERIOD: Duration = Duration::from_millis(500);

/// The data that `kvcli status` shows. Its serialized form is the command's JSON output.
#[derive(Serialize)]
struct Status {
    #[serde(flatten)]
    cluster: ClusterAnswer,
    #[serde(flatten)]
    partitions: Option<PartitionsAnswer>,
    #[serde(flatten)]
    health: HealthAnswer,
}

pub(super) fn status(client: &Connection, output: &mut Output, wait: bool) -> Result<Exit, Failure> {
    let has_partitions = has_partitions(client)?;
    let mut shown = None;
    let mut polls = client.health_every(PERIOD);
    let status = loop {
        // Request the health first. If the client has several addresses, that request makes it fail over to a member
        // that is not isolated from the cluster.
        let health = polls.next().expect("the polls never end")?;
        let cluster = client.cluster()?;
        let partitions = has_partitions.then(|| client.partitions()).transpose()?;
        let status = Status { cluster, partitions, health };

        let pending = if wait { status.pending() } else { None };
        let Some(pending) = pending else { break status };
        if shown.as_ref() != Some(&pending) {
            output.note(&pending)?;
        }
        shown = Some(pending);
    };

    if !(output.view.is_human_readable() || has_partitions && matches!(output.view, View::Piped)) {
        return print_document(output, &serde_json::to_vec(&status).expect("a status has only string keys"));
    }
    status.lines().iter().try_for_each(|line| writeln!(output.out, "{line}"))?;
    Ok(Exit::Ok)
}

impl Status {
    fn alarms(&self) -> &[HealthAlarm] {
        &self.health.alarms
    }

    fn has_leader(&self) -> bool {
        self.cluster.members.iter().any(|member| member.role == "leader")
    }

    fn lines(&self) -> Vec<String> {
        let ClusterAnswer { member: serving_member, members, .. } = &self.cluster;
        let refusals = health::refusal_lines(&self.health);
        if members.is_empty() {
            let summary = if refusals.is_empty() {
                "the server is ready and runs standalone"
            } else {
                "WRITES ARE REFUSED by this standalone server"
            };
            return [vec![summary.to_owned()], refusals, health::other_lines(&self.health)].concat();
        }

        let mut lines = Vec::new();
        if let Some(partitions) = &self.partitions {
            lines = nodes::lines(partitions);
        } else {
            if !self.has_leader() {
                let outage = "no leader: writes fail until a quorum is available, and only `local` reads are served";
                lines.push(outage.to_owned());
            }
            lines.extend(members.iter().map(|member| member_line(member, *serving_member, self.alarms())));
        }

        lines.push(health::summary(&self.health));
        lines.extend(refusals);
        lines.extend(health::alarm_lines(self.alarms()));
        lines.extend(health::other_lines(&self.health));
        lines
    }

    /// Describes the conditions that `--wait` is still waiting for. Returns `None` if there are none.
    fn pending(&self) -> Option<String> {
        let mut reasons: Vec<String> = self.partitions.as_ref().and_then(nodes::progress).into_iter().collect();
        // Skip missing-replica alarms if the rebalancing progress is already shown. Waiting does not change the zones.
        let is_covered = |code: &str| match code {
            HealthAlarm::ZONE_QUORUM | HealthAlarm::LEADER_ZONE => true,
            _ => code == "replica-missing" && !reasons.is_empty(),
        };
        let alarms: Vec<_> = self.alarms().iter().filter(|alarm| !is_covered(&alarm.code)).cloned().collect();
        reasons.extend(health::alarm_lines(&alarms));

        (!reasons.is_empty()).then(|| reasons.join("\n"))
    }
}

/// Formats one line with a member's role and replication lag.
fn member_line(member: &ClusterMember, serving_member: Option<u64>, alarms: &[HealthAlarm]) -> String {
    let ClusterMember { id, address, role, behind, heard_ms, clock_ahead_ms, .. } = member;
    let alarm = alarms.iter().find(|alarm| alarm.member == Some(*id));
    let state = match (&**role, behind, heard_ms) {
        ("leader", ..) => "leading".to_owned(),
        _ if Some(*id) == serving_member && heard_ms.is_none_or(|heard_ms| heard_ms >= SILENCE_MS) => {
            "serving this request".to_owned()
        }
        (_, None, _) if alarm.is_some_and(|alarm| alarm.code == "unreachable") => "not responding".to_owned(),
        (_, None, _) => "no contact yet".to_owned(),
        (_, Some(entries), Some(heard_ms)) if *heard_ms < SILENCE_MS => match (entries, alarm) {
            // Show the alarm instead of "up to date", because the lag that the leader reports is wrong for a member
            // that has lost its log or has diverged.
            (0, Some(alarm)) => format!("has the alarm {}", alarm.code),
            (0, None) => "up to date".to_owned(),
            _ => lag(*entries),
        },
        (_, Some(entries), _) => format!("not responding; was {}", lag(*entries)),
    };

    let clock = match clock_ahead_ms.unwrap_or_default() {
        off if off.abs() <= CLOCK_MS => String::new(),
        ahead @ 0.. => format!("; its clock is {} s ahead", ahead / 1_000),
        behind => format!("; its clock is {} s behind", -behind / 1_000),
    };
    format!("{role:<8}  {address:<21}  member {id:<4}  {state}{clock}")
}

fn lag(entries: u64) -> String {
    if entries == 1 { "1 entry behind".to_owned() } else { format!("{entries} entries behind") }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the status of a leader and one follower that lags by `behind` entries.
    fn two_members(behind: u64, alarms: Vec<HealthAlarm>) -> Status {
        let member = |id, role: &'static str, behind| {
            let mut member = ClusterMember::default();
            member.id = id;
            member.address = format!("10.0.0.{id}:7490");
            member.role = role.into();
            member.behind = Some(behind);
            member.heard_ms = Some(10);
            member
        };

        let mut cluster = ClusterAnswer::default();
        cluster.member = Some(1);
        cluster.members = vec![member(1, "leader", 0), member(2, "follower", behind)];
        Status { cluster, partitions: None, health: HealthAnswer::new(2, 0, alarms) }
    }

    #[test]
    fn a_member_with_an_alarm_is_not_shown_as_complete() {
        let mut alarm = HealthAlarm::new("lost-log", "Replace it.");
        alarm.member = Some(2);
        let status = two_members(0, vec![alarm]);
        assert!(status.lines()[1].ends_with("has the alarm lost-log"), "{:?}", status.lines());
        assert_eq!(status.pending().unwrap(), "alarm lost-log, member 2: Replace it.");
        assert_eq!(two_members(0, Vec::new()).pending(), None);
    }

    #[test]
    fn a_member_that_the_leader_has_never_reached_has_no_lag() {
        let mut alarm = HealthAlarm::new("unreachable", "Start it.");
        alarm.member = Some(2);
        let mut status = two_members(0, vec![alarm]);
        status.cluster.members[1].behind = None;
        status.cluster.members[1].heard_ms = None;

        assert!(status.lines()[1].ends_with("not responding"), "{:?}", status.lines());
    }
}
