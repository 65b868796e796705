//! Returns the leadership to `cluster.leader_zone` with a planned transfer.
//!
//! The next leader must first have been healthy for a delay, which doubles whenever the zone loses the leadership again. Every
//! member counts these losses, because any of them can win the next election. A member with an alarm is not chosen, so the
//! leadership does not alternate between members whose settings differ.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kvd_cluster::Cluster;
use kvd_config::Config;
use kvd_rest::body::HealthAlarm;
use tracing::{info, warn};

use crate::error::StoreError;
use crate::replicated::member::Member;
use crate::replicated::stop_permits::PERMIT;
use crate::util::{every, locked};

/// How long a member must have been healthy before it gets the leadership, in election timeouts.
const DELAY_TIMEOUTS: u32 = 10;

/// The maximum number of times that the delay doubles.
const DOUBLINGS_MAX: u32 = 6;

/// The time without a loss after which the delay is reset, in election timeouts. It must exceed the longest delay.
const RESET_TIMEOUTS: u32 = 1_800;

/// How long the members of a new cluster may take to join and to publish their zones, before a missing zone raises an alarm.
const PUBLICATION_MAX: Duration = Duration::from_secs(5);

/// The setting `cluster.leader_zone`, as it applies to this server.
pub(super) struct LeaderZone<'a> {
    pub(super) config: &'a Config,
    pub(super) is_partitioned: bool,
    pub(super) events: &'a Mutex<ZoneEvents>,
}

/// The events that a server records for its [`LeaderZone`].
#[derive(Default)]
pub(super) struct ZoneEvents {
    /// When this node last got a request of `kvd cluster drain` or `kvd cluster shrink`.
    pub(super) maintenance_requested_at: Option<Instant>,
    /// Since when no member has had the preferred zone.
    missing_since: Option<Instant>,
}

impl LeaderZone<'_> {
    /// Returns the preferred zone, if there is one and it applies. The leaders of partitions are spread over all nodes instead.
    fn preferred(&self) -> Option<&str> {
        Some(&*self.config.cluster.leader_zone).filter(|zone| !zone.is_empty() && !self.is_partitioned)
    }

    /// Transfers the leadership to the preferred zone whenever this member has it outside that zone.
    pub(super) async fn maintain(&self, member: &Member) -> Infallible {
        let Some(zone) = self.preferred().filter(|zone| *zone != self.config.cluster.zone) else { pending().await };
        let cluster = member.cluster();
        let mut ticks = every(cluster.election_timeout() / 2);
        let mut schedule = Schedule::new(cluster.election_timeout());

        loop {
            ticks.tick().await;
            self.note_presence(has_zone(cluster, zone));
            if let Some((leader, _)) = cluster.leader() {
                schedule.note_leader(is_in_zone(cluster, leader, zone), Instant::now());
            }

            // A drain or a shrink may be about to take away the next leader, and a transfer would delay it.
            let is_in_maintenance =
                locked(self.events).maintenance_requested_at.is_some_and(|at| at.elapsed() < PERMIT);
            let may_transfer = !is_in_maintenance && !member.is_forming();
            let candidates = if may_transfer { cluster.healthy_voters_in(zone) } else { Vec::new() };
            let followers = candidates.iter().filter(|voter| !voter.is_leader).map(|voter| voter.id);
            let Some(next) = schedule.next_leader(followers, Instant::now()) else { continue };

            info!(member = next, zone, "transferring the leadership to cluster.leader_zone");
            if let Err(error) = member.hand_over(Some(next)).await {
                warn!(member = next, zone, "cannot transfer the leadership to cluster.leader_zone yet: {error}");
            }
        }
    }

    fn note_presence(&self, is_present: bool) {
        let mut events = locked(self.events);
        events.missing_since = (!is_present).then(|| events.missing_since.unwrap_or_else(Instant::now));
    }

    /// Refuses an operator's transfer to member `id` if the leadership would return to the preferred zone by itself.
    pub(super) fn check_transfer(&self, cluster: &Cluster, id: u64) -> Result<(), StoreError> {
        let Some(zone) = self.preferred().filter(|zone| !is_in_zone(cluster, id, zone)) else { return Ok(()) };
        let Some(voter) = cluster.healthy_voters_in(zone).pop() else { return Ok(()) };

        Err(StoreError::MembersUnchanged(format!(
            "member {id} is outside the zone {zone}, to which cluster.leader_zone would return the leadership. Choose a \
             member of that zone, such as {}, or change the setting and restart all members. To remove the zone's only \
             member, stop it first",
            voter.id
        )))
    }

    /// Returns an alarm if the preferred zone cannot be applied.
    pub(super) fn alarm(&self, cluster: &Cluster) -> Option<HealthAlarm> {
        let zone = &self.config.cluster.leader_zone;
        let is_overdue = locked(self.events).missing_since.is_some_and(|since| since.elapsed() >= PUBLICATION_MAX);

        let detail = match self.preferred() {
            None if zone.is_empty() => return None,
            None => "cluster.leader_zone has no effect with partitions, whose leaders are spread over all nodes. Remove the \
                     setting."
                .to_owned(),
            Some(_) if !is_overdue || has_zone(cluster, zone) => return None,
            Some(_) => format!("cluster.leader_zone is {zone}, but no member has that cluster.zone. Correct either setting."),
        };
        Some(HealthAlarm::new(HealthAlarm::LEADER_ZONE, &detail))
    }
}

fn has_zone(cluster: &Cluster, zone: &str) -> bool {
    cluster.zones().values().any(|found| found == zone)
}

fn is_in_zone(cluster: &Cluster, id: u64, zone: &str) -> bool {
    cluster.zones().get(&id).is_some_and(|found| found == zone)
}

/// Decides when the leadership returns to the preferred zone.
struct Schedule {
    election_timeout: Duration,
    /// Whether the latest leader was in the zone, or a transfer to the zone has been attempted since.
    was_in_zone: bool,
    lost_at: Option<Instant>,
    doublings: u32,
    healthy_since: BTreeMap<u64, Instant>,
}

impl Schedule {
    fn new(election_timeout: Duration) -> Schedule {
        Schedule { election_timeout, was_in_zone: false, lost_at: None, doublings: 0, healthy_since: BTreeMap::new() }
    }

    /// Notes where the current leader is. A failed transfer counts as a loss, because it has held back requests too.
    fn note_leader(&mut self, is_in_zone: bool, now: Instant) {
        if self.was_in_zone && !is_in_zone {
            let is_repeated = self.lost_at.is_some_and(|at| now < at + RESET_TIMEOUTS * self.election_timeout);
            self.doublings = if is_repeated { DOUBLINGS_MAX.min(self.doublings + 1) } else { 0 };
            self.lost_at = Some(now);
        }
        self.was_in_zone = is_in_zone;
    }

    /// Notes which members of the zone are healthy now, and returns the member to which a transfer is due.
    fn next_leader(&mut self, healthy: impl Iterator<Item = u64>, now: Instant) -> Option<u64> {
        self.healthy_since = healthy.map(|id| (id, self.healthy_since.get(&id).copied().unwrap_or(now))).collect();

        let delay = (DELAY_TIMEOUTS << self.doublings) * self.election_timeout;
        let (&next, _) = self.healthy_since.iter().find(|(_, since)| now >= **since + delay)?;

        self.healthy_since.clear();
        self.was_in_zone = true;
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the seconds until the next transfer, while the leader is outside the zone. Advances `now` by them.
    fn seconds_to_transfer(
        schedule: &mut Schedule,
        now: &mut Instant,
        is_healthy: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        (0..1_000).find(|second| {
            *now += SECOND;
            schedule.note_leader(false, *now);
            schedule.next_leader(is_healthy(*second).then_some(7).into_iter(), *now) == Some(7)
        })
    }

    #[test]
    fn a_member_must_be_healthy_without_interruption() {
        let seconds = |is_healthy: fn(u32) -> bool| {
            seconds_to_transfer(&mut Schedule::new(SECOND), &mut Instant::now(), is_healthy)
        };

        assert_eq!(seconds(|_| true), Some(10));
        assert_eq!(seconds(|second| second != 9), Some(20));
        assert_eq!(seconds(|second| second % 10 != 0), None);
    }

    #[test]
    fn the_delay_doubles_with_each_loss_and_is_reset_after_a_stable_period() {
        let mut schedule = Schedule::new(SECOND);
        let mut now = Instant::now();
        schedule.note_leader(true, now);

        for expected in [10, 20, 40, 80, 160, 320, 640, 640] {
            assert_eq!(seconds_to_transfer(&mut schedule, &mut now, |_| true), Some(expected));
        }

        now += RESET_TIMEOUTS * SECOND;
        assert_eq!(seconds_to_transfer(&mut schedule, &mut now, |_| true), Some(10));
    }

    #[test]
    fn a_follower_counts_the_losses_that_it_observes() {
        let mut schedule = Schedule::new(SECOND);
        let mut now = Instant::now();
        for is_in_zone in [true, false, true, false, true] {
            schedule.note_leader(is_in_zone, now);
        }

        assert_eq!(seconds_to_transfer(&mut schedule, &mut now, |_| true), Some(40));
    }
}
