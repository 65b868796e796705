//! What time it is for a cluster. The leader's time goes by its elapsed time, and follows the clocks on which most members agree;
//! it never runs further than the members have granted. So no key that has expired comes back when another member leads, and no
//! member's own clock decides when keys go.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::planted::{self, Bug};

/// How far time may run ahead of what was decided last, in ms.
const GRANT_MS: u64 = 1_000;

/// After so long a clock may have been set.
const HEARD: Duration = Duration::from_secs(10);

/// Clocks that are so close, in ms, say the same.
const AGREED_MS: u64 = 1_000;

/// What the members' clocks say.
#[derive(Default)]
pub(crate) struct Clocks {
    /// Of each other member: what its clock said, and when that was heard.
    others: Mutex<BTreeMap<u64, (u64, Instant)>>,
}

impl Clocks {
    /// A member has told its time.
    pub(crate) fn note(&self, member: u64, wall_ms: u64) {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        others.insert(member, (wall_ms, Instant::now()));
    }

    /// How far a member's clock is ahead of this one's.
    pub(crate) fn ahead_ms(&self, member: u64) -> Option<i64> {
        let others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        let (its_ms, heard) = others.get(&member).filter(|(_, heard)| heard.elapsed() < HEARD)?;
        Some((its_ms + heard.elapsed().as_millis() as u64) as i64 - wall_ms() as i64)
    }

    /// The time on which most of so many members agree, if they do.
    pub(crate) fn agreed_ms(&self, members: usize) -> Option<u64> {
        if planted::is(Bug::OwnClock) {
            return Some(wall_ms());
        }
        let others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        let now = |(wall_ms, heard): &(u64, Instant)| wall_ms + heard.elapsed().as_millis() as u64;
        agreed([wall_ms()].into_iter().chain(others.values().map(now)).collect(), members)
    }
}

fn agreed(mut clocks: Vec<u64>, members: usize) -> Option<u64> {
    let majority = members / 2 + 1;
    clocks.sort_unstable();
    let close = clocks.windows(majority).find(|group| group[majority - 1] - group[0] <= AGREED_MS)?;
    Some(close[majority / 2])
}

/// This machine's clock, in ms since 1970.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |wall| wall.as_millis() as u64)
}

/// The time of a member that decides.
pub(crate) struct LeaderClock {
    begun: Instant,
    read: Instant,
    /// Where it began.
    first: Duration,
    /// What it would be if all was granted.
    wanted: Duration,
    /// It stands, since the reign before may have been ahead.
    stands: bool,
}

impl LeaderClock {
    /// Begins where the reign before may have come to, and stands there until others have come to that, too: else each of several
    /// failovers in a row would add a grant. Where nobody led for longer, it begins with the time on which most agree: a key that
    /// is set now must not lose what has passed before.
    pub(crate) fn start(until_ms: u64, agreed_ms: Option<u64>) -> LeaderClock {
        let (now, first) = (Instant::now(), Duration::from_millis(until_ms.max(agreed_ms.unwrap_or(0))));
        LeaderClock { begun: now, read: now, first, wanted: first, stands: true }
    }

    /// What time it is, where `until_ms` is granted.
    pub(crate) fn now_ms(&mut self, agreed_ms: Option<u64>, until_ms: u64) -> u64 {
        let read = Instant::now();
        let elapsed = read.duration_since(std::mem::replace(&mut self.read, read));
        let agreed = agreed_ms.map(Duration::from_millis);
        let is_there = agreed.is_some_and(|agreed| agreed >= self.wanted);
        if self.stands && (is_there || read.duration_since(self.begun) >= Duration::from_millis(GRANT_MS)) {
            self.stands = false;
        } else if !self.stands {
            self.wanted = advanced(self.wanted, elapsed, agreed);
        }
        (self.wanted.min(Duration::from_millis(until_ms).max(self.first))).as_millis() as u64
    }

    /// Whether it stands at `now_ms` for want of a grant.
    pub(crate) fn is_held_at(&self, now_ms: u64) -> bool {
        self.wanted.as_millis() as u64 > now_ms
    }

    /// How far time is to be granted next: no further as long as it stands, since another member may lead before it goes on.
    pub(crate) fn until_ms(&self) -> u64 {
        self.wanted.as_millis() as u64 + if self.stands { 0 } else { GRANT_MS }
    }
}

/// Time after so long: a tenth slower or faster until it is what was agreed on. It jumps ahead where that is far, and never back.
fn advanced(now: Duration, elapsed: Duration, agreed: Option<Duration>) -> Duration {
    let next = now + elapsed;
    match agreed {
        Some(agreed) if agreed > next + Duration::from_millis(AGREED_MS) => agreed,
        Some(agreed) if agreed > next => (next + elapsed / 10).min(agreed),
        Some(agreed) if agreed < next => (next - elapsed / 10).max(agreed),
        _ => next,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_lead_one_after_the_other_grant_no_more_than_the_first() {
        let mut until_ms = 5_000;
        for _ in 0..5 {
            let mut clock = LeaderClock::start(until_ms, Some(4_000));
            assert_eq!(clock.now_ms(Some(4_000), until_ms), 5_000);
            until_ms = clock.until_ms();
        }
        assert_eq!(until_ms, 5_000);
    }

    #[test]
    fn a_key_that_is_set_after_a_long_pause_does_not_lose_it() {
        let mut clock = LeaderClock::start(5_000, Some(60_000));
        let set_ms = clock.now_ms(Some(60_001), 5_000);
        assert_eq!(set_ms, 60_000);
        assert!(clock.now_ms(Some(60_002), clock.until_ms()) < set_ms + 100);
    }

    #[test]
    fn most_clocks_must_say_the_same() {
        assert_eq!(agreed(vec![5_000], 1), Some(5_000));
        assert_eq!(agreed(vec![5_000, 1], 3), None, "one of two is wrong, and nobody knows which");
        assert_eq!(agreed(vec![5_000, 9_000_000, 5_900], 3), Some(5_900));
        assert_eq!(agreed(vec![1, 5_000, 5_100, 5_200, 9_000], 5), Some(5_100));
        assert_eq!(agreed(vec![5_000], 3), None);
    }

    #[test]
    fn time_follows_what_was_agreed_and_never_goes_back() {
        let ms = Duration::from_millis;
        assert_eq!(advanced(ms(1_000), ms(100), None), ms(1_100));
        assert_eq!(advanced(ms(1_000), ms(100), Some(ms(1_500))), ms(1_110));
        assert_eq!(advanced(ms(1_000), ms(100), Some(ms(500))), ms(1_090));
        assert_eq!(advanced(ms(1_000), ms(100), Some(ms(90_000))), ms(90_000));
        assert_eq!(advanced(ms(1_000), ms(100), Some(ms(1_105))), ms(1_105));
    }
}
