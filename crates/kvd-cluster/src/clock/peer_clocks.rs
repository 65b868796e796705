//! Readings of the other members' system clocks. Every response carries the responder's clock.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use kvd_failpoints::failpoint;

use crate::clock::agreed;
use crate::protocol::control::Members;

/// The maximum age of a clock reading that is reported. The member's clock may have been adjusted since an older
/// reading.
const RECENT: Duration = Duration::from_secs(10);

/// The rounding error of a clock comparison, which uses two readings in whole milliseconds.
const ROUNDING_MS: u64 = 2;

/// The newest reading of each other member's clock.
#[derive(Default)]
pub(crate) struct Clocks(Mutex<BTreeMap<u64, Reading>>);

/// A reading of another member's clock, which showed `wall_ms` at some moment between `sent` and `received`.
struct Reading {
    wall_ms: u64,
    sent: Instant,
    received: Instant,
}

impl Reading {
    /// Estimates the other member's clock at `now`, when the local clock shows `local_ms`. An offset that the round-trip
    /// time can explain is treated as zero, so that network latency does not make synchronized clocks appear to differ.
    fn estimate_ms(&self, now: Instant, local_ms: u64) -> u64 {
        let since = |moment: Instant| self.wall_ms + now.saturating_duration_since(moment).as_millis() as u64;
        let earliest = since(self.received);
        let latest = since(self.sent) + ROUNDING_MS;
        if (earliest..=latest).contains(&local_ms) { local_ms } else { earliest }
    }
}

impl Clocks {
    /// Records the clock reading from a response that has just arrived. `sent` is the time at which the request was
    /// sent.
    pub(crate) fn note(&self, member: u64, wall_ms: u64, sent: Instant) {
        self.readings().insert(member, Reading { wall_ms, sent, received: Instant::now() });
    }

    /// Returns how far a member's clock is ahead of this member's.
    pub(crate) fn ahead_ms(&self, member: u64) -> Option<i64> {
        let readings = self.readings();
        let reading = readings.get(&member).filter(|reading| reading.received.elapsed() < RECENT)?;
        let now = Instant::now();
        let local_ms = wall_ms();
        Some(reading.estimate_ms(now, local_ms) as i64 - local_ms as i64)
    }

    /// Returns the time on which a quorum of the voters agrees, if there is one.
    pub(crate) fn agreed_ms(&self, members: &Members) -> Option<u64> {
        let readings = self.readings();
        let now = Instant::now();
        let local_ms = wall_ms();
        failpoint!(OwnClock, return Some(local_ms));
        let others = readings.iter().filter(|(id, _)| members.votes(**id));
        let clocks = others.map(|(_, reading)| reading.estimate_ms(now, local_ms)).chain([local_ms]);
        agreed(clocks.collect(), members.voters_count())
    }

    fn readings(&self) -> MutexGuard<'_, BTreeMap<u64, Reading>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// This machine's clock, in ms since 1970.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |wall| wall.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_round_trip_does_not_look_like_a_wrong_clock() {
        let sent = Instant::now();
        let received = sent + Duration::from_millis(150);
        let reading = Reading { wall_ms: 5_075, sent, received };
        assert_eq!(reading.estimate_ms(received, 5_150), 5_150);
        assert_eq!(reading.estimate_ms(received, 9_000), 5_075);
    }
}
