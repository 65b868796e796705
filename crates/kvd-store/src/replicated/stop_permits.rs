//! The leader's decision on which member may stop, so that a rolling update never takes away a quorum.
//!
//! The permits exist only in the leader's memory. They protect availability, and no data depends on them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvd_rest::body::{HealthAlarm, HealthAnswer};

/// How long a permit excludes other members. By then, the health shows that its member has stopped.
pub(crate) const PERMIT: Duration = Duration::from_secs(10);

/// How long a member counts as waiting after its last request.
const WAITING: Duration = Duration::from_secs(3);

/// The alarms that do not affect a quorum.
const HARMLESS: [&str; 3] = ["settings-differ", HealthAlarm::ZONE_QUORUM, HealthAlarm::LEADER_ZONE];

#[derive(Default)]
pub(crate) struct StopPermits {
    leadership: Option<u64>,
    /// The member that has the permit, and since when. A new leader does not know that member.
    permit: Option<(Option<String>, Instant)>,
    /// When each member last asked.
    requests: BTreeMap<String, Instant>,
}

impl StopPermits {
    /// Notes this member's current period of leadership. The previous leader may have just given a permit.
    pub(crate) fn observe(&mut self, leadership: Option<u64>, now: Instant) {
        if self.leadership != leadership {
            *self = StopPermits { leadership, permit: Some((None, now)), requests: BTreeMap::new() };
        }
    }

    /// Permits the member at `address` to stop, or returns the reason why it must wait.
    pub(crate) fn request(
        &mut self,
        address: &str,
        voters: &[String],
        health: &HealthAnswer,
        now: Instant,
    ) -> Result<(), String> {
        self.requests.retain(|_, requested_at| now < *requested_at + WAITING);
        self.requests.insert(address.to_owned(), now);

        let is_down = |voter: &String| {
            health.alarms.iter().any(|alarm| alarm.code == "unreachable" && alarm.address.as_ref() == Some(voter))
        };
        if voters.iter().all(|voter| self.requests.contains_key(voter) || is_down(voter)) {
            return Ok(());
        }

        match self.permit.as_ref().filter(|(_, granted_at)| now < *granted_at + PERMIT) {
            Some((Some(holder), _)) if holder != address => return Err(format!("{holder} is stopping")),
            Some((None, _)) => return Err("the leader has just changed".to_owned()),
            _ => {}
        }
        if let Some(alarm) = endangering_alarm(health, |other| other == address)
            && health.tolerated_failures == 0
        {
            return Err(format!("a quorum would be lost, because of {}", describe(alarm)));
        }

        self.permit = Some((Some(address.to_owned()), now));
        Ok(())
    }
}

/// Returns an alarm that reduces the redundancy, unless it is about a member that `is_going`.
pub(crate) fn endangering_alarm(health: &HealthAnswer, is_going: impl Fn(&str) -> bool) -> Option<&HealthAlarm> {
    health
        .alarms
        .iter()
        .find(|alarm| !HARMLESS.contains(&&*alarm.code) && !alarm.address.as_deref().is_some_and(&is_going))
}

pub(crate) fn describe(alarm: &HealthAlarm) -> String {
    format!(
        "the alarm `{}`{}",
        alarm.code,
        alarm.address.as_ref().map_or(String::new(), |address| format!(" for {address}"))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(tolerated_failures: u32, down: &[&str]) -> HealthAnswer {
        let alarm = |address: &&str| {
            let mut alarm = HealthAlarm::new("unreachable", "");
            alarm.address = Some((*address).to_owned());
            alarm
        };
        HealthAnswer::new(3, tolerated_failures, down.iter().map(alarm).collect())
    }

    #[test]
    fn one_member_stops_at_a_time_unless_all_do() {
        let mut permits = StopPermits::default();
        let voters = ["a", "b", "c"].map(str::to_owned);
        let start = Instant::now();
        permits.observe(Some(1), start);
        let mut request = |seconds, address, health: HealthAnswer| {
            permits.request(address, &voters, &health, start + Duration::from_secs(seconds)).err().unwrap_or_default()
        };

        assert_eq!(request(1, "a", health(1, &[])), "the leader has just changed");
        assert_eq!(request(10, "a", health(1, &[])), "");
        assert_eq!(request(15, "b", health(1, &[])), "a is stopping");
        assert_eq!(
            request(30, "b", health(0, &["a"])),
            "a quorum would be lost, because of the alarm `unreachable` for a"
        );
        assert_eq!(request(40, "b", health(1, &[])), "");
        assert_eq!(request(41, "a", health(1, &[])), "b is stopping");
        assert_eq!(request(42, "c", health(1, &[])), "");
        // A member that does not count toward a quorum may always go.
        assert_eq!(request(60, "a", health(0, &["a"])), "");
    }
}
