//! Formats the redundancy summary and the alarms for `kvcli status`.

use kvd_client::{HealthAlarm, HealthAnswer};

use super::nodes::counted;
use crate::escape::escape;

/// The maximum number of partitions that an alarm line lists individually. Above this limit, only their count is shown.
const LISTED_MAX: usize = 8;

/// Returns one line that says how many member failures the cluster can tolerate.
pub(super) fn summary(health: &HealthAnswer) -> String {
    if health.alarms.iter().any(|alarm| alarm.code == HealthAlarm::NO_LEADER) {
        return "NOT HEALTHY: writes fail for any data that has no leader".to_owned();
    }

    let copies = format!("{} up-to-date {}", health.copies, if health.copies == 1 { "copy" } else { "copies" });
    if !health.writes_refused.is_empty() {
        return format!(
            "WRITES ARE REFUSED: {copies}; {} can fail",
            counted(health.tolerated_failures.into(), "member")
        );
    }
    match (health.healthy, health.tolerated_failures) {
        (true, 0) => {
            format!("healthy, but NO FAILURE IS TOLERATED: {copies}; it takes three members to survive the loss of one")
        }
        (false, 0) => format!("NOT HEALTHY: {copies}; one more failure can stop writes"),
        (is_healthy, failures) => {
            let state = if is_healthy { "healthy" } else { "NOT HEALTHY" };
            format!("{state}: {copies}; {} can fail", counted(failures.into(), "member"))
        }
    }
}

/// Formats alarms as one line per combination of alarm code and member. Alarms that differ only in their partition
/// share a line.
pub(super) fn alarm_lines(alarms: &[HealthAlarm]) -> Vec<String> {
    grouped_lines("alarm", alarms)
}

/// Formats the reasons why writes are refused, grouped like alarms.
pub(super) fn refusal_lines(health: &HealthAnswer) -> Vec<String> {
    grouped_lines("writes refused:", &health.writes_refused)
}

/// Formats the zones and any problem with scheduled backups.
pub(super) fn other_lines(health: &HealthAnswer) -> Vec<String> {
    let zones = health.zones.iter().map(|(zone, members)| {
        let noun = if members.len() == 1 { "member" } else { "members" };
        let ids: Vec<_> = members.iter().map(u64::to_string).collect();
        format!("zone {}: {noun} {}", escape(zone.as_bytes()), ids.join(" "))
    });
    let backups = health.backup_problem.iter().map(|problem| format!("BACKUPS ARE FAILING: {problem}"));
    zones.chain(backups).collect()
}

fn grouped_lines(label: &str, alarms: &[HealthAlarm]) -> Vec<String> {
    let mut groups: Vec<Vec<&HealthAlarm>> = Vec::new();
    for alarm in alarms {
        let is_alike = |other: &HealthAlarm| {
            (&other.code, other.member, &other.address) == (&alarm.code, alarm.member, &alarm.address)
        };
        match groups.iter_mut().find(|group| is_alike(group[0])) {
            Some(group) => group.push(alarm),
            None => groups.push(vec![alarm]),
        }
    }
    groups.iter().map(|group| alarm_line(label, group)).collect()
}

fn alarm_line(label: &str, group: &[&HealthAlarm]) -> String {
    let HealthAlarm { code, member, address, detail, .. } = group[0];
    let member = match (member, address) {
        (Some(member), Some(address)) => format!(", member {member} at {address}"),
        (Some(member), None) => format!(", member {member}"),
        (None, Some(address)) => format!(", {address}"),
        (None, None) => String::new(),
    };

    let partitions: Vec<String> = group.iter().filter_map(|alarm| Some(alarm.partition?.to_string())).collect();
    let partitions = match partitions.len() {
        0 => String::new(),
        1 => format!(", partition {}", partitions[0]),
        2..=LISTED_MAX => format!(", partitions {}", partitions.join(" ")),
        count => format!(", {count} partitions"),
    };
    format!("{label} {code}{member}{partitions}: {detail}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_alarms_of_many_partitions_share_a_line() {
        let alarm = |code, member, partition| {
            let mut alarm = HealthAlarm::new(code, "Fix it.");
            alarm.member = Some(member);
            alarm.address = Some(format!("n{member}:7490"));
            alarm.partition = partition;
            alarm
        };

        let mut alarms = vec![alarm("unreachable", 3, None), alarm("behind", 2, Some(1)), alarm("behind", 4, Some(7))];
        alarms.extend((0..64).map(|partition| alarm("unreachable", 3, Some(partition))));
        alarms.push(alarm("behind", 2, Some(5)));

        let expected = [
            "alarm unreachable, member 3 at n3:7490, 64 partitions: Fix it.",
            "alarm behind, member 2 at n2:7490, partitions 1 5: Fix it.",
            "alarm behind, member 4 at n4:7490, partition 7: Fix it.",
        ];
        assert_eq!(alarm_lines(&alarms), expected);
    }
}
