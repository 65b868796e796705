//! The cluster's time, by which keys expire. This file has the rules and reads no clock; `timekeeper` applies them.
//!
//! Two properties must hold across leadership changes, and the tests check them in a model:
//!
//! - **An expired key never comes back.** The leader's time never passes the *grant*, a limit that the log records, and the next
//!   leader starts at or after that limit.
//! - **A key never expires early.** The next leader does not jump to the grant. It waits until that time has really come. A
//!   leader that transfers its leadership freezes its time and lowers the grant to it, so that its successor need not wait.

use std::time::Duration;

/// How far the grant reaches beyond the leader's time, in ms.
const GRANT_MS: u64 = 1_000;

/// Clocks agree if they differ by at most this many ms.
const AGREED_MS: u64 = 1_000;

/// A cluster clock that is behind runs faster by 1/`SLEW`, as NTP slews a clock. A faster rate would shorten TTLs.
const SLEW: u32 = 2_000;

/// How long the system clocks must stay ahead before the cluster clock jumps to them, which shortens every TTL. It
/// jumps at once if they are ahead by more than `FAR_AHEAD`, as after a machine was suspended.
const AHEAD_FOR: Duration = Duration::from_secs(30);
const FAR_AHEAD: Duration = Duration::from_secs(60);

/// Returns the time on which a quorum of `voters` agrees, given the clocks of some of them.
pub(crate) fn agreed(mut clocks: Vec<u64>, voters: usize) -> Option<u64> {
    let quorum = voters / 2 + 1;
    clocks.sort_unstable();
    let close = clocks.windows(quorum).find(|group| group[quorum - 1] - group[0] <= AGREED_MS)?;
    Some(close[quorum / 2])
}

/// The newest grant in the log. Times are in ms since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Grant {
    /// The leader's time when it proposed the grant.
    pub(crate) now_ms: u64,
    pub(crate) until_ms: u64,
    /// This member's monotonic clock when it applied the grant.
    pub(crate) applied: Duration,
}

impl Grant {
    /// Returns the time with which a leader would start at the monotonic time `at`. The elapsed time since the grant gives a
    /// lower bound that needs no system clock.
    pub(crate) fn start_ms(&self, at: Duration, agreed_ms: Option<u64>) -> u64 {
        let proposed_ms = self.now_ms.max(self.until_ms.saturating_sub(GRANT_MS));
        (proposed_ms + at.saturating_sub(self.applied).as_millis() as u64).max(agreed_ms.unwrap_or(0))
    }

    /// Whether the previous leader cannot have used a later time than [`start_ms`](Grant::start_ms).
    pub(crate) fn has_passed(&self, at: Duration, agreed_ms: Option<u64>) -> bool {
        self.start_ms(at, agreed_ms) >= self.until_ms
    }
}

/// The leader's time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LeaderClock {
    /// The monotonic clock at the last call of `advance`.
    read: Duration,
    /// The time that the leader would use if it had no limit.
    wanted: Duration,
    limit_ms: u64,
    /// During a leadership transfer, the monotonic time until which the limit must not rise.
    frozen_until: Option<Duration>,
    /// The monotonic time since which the agreed time has been ahead by more than `AGREED_MS`.
    behind_since: Option<Duration>,
}

impl LeaderClock {
    pub(crate) fn start(grant: Grant, at: Duration, agreed_ms: Option<u64>) -> LeaderClock {
        let start_ms = grant.start_ms(at, agreed_ms);
        let (wanted, limit_ms) = (Duration::from_millis(start_ms), start_ms.max(grant.until_ms));
        LeaderClock { read: at, wanted, limit_ms, frozen_until: None, behind_since: None }
    }

    /// Moves the time to the monotonic time `at`.
    pub(crate) fn advance(&mut self, at: Duration, agreed_ms: Option<u64>) {
        let elapsed = at.saturating_sub(std::mem::replace(&mut self.read, at));
        let agreed = agreed_ms.map(Duration::from_millis);
        self.wanted = advanced(self.wanted, elapsed, agreed);
        let lag = agreed.unwrap_or_default().saturating_sub(self.wanted);
        self.behind_since = (lag > Duration::from_millis(AGREED_MS)).then(|| self.behind_since.unwrap_or(at));
        if self.behind_since.take_if(|since| at - *since >= AHEAD_FOR || lag > FAR_AHEAD).is_some() {
            self.wanted += lag;
        }
        self.frozen_until.take_if(|until| *until <= at);
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.wanted_ms().min(self.limit_ms)
    }

    /// Whether the time has stopped at the limit. A time to live would then count from the past.
    pub(crate) fn is_held(&self) -> bool {
        self.wanted_ms() > self.limit_ms
    }

    /// Whether a new grant is due, if anything depends on the time.
    pub(crate) fn needs_grant(&self) -> bool {
        self.frozen_until.is_none() && self.wanted_ms() + GRANT_MS / 2 > self.limit_ms
    }

    /// Whether the log's grant, which reaches to `until_ms`, must be lowered for a transfer.
    pub(crate) fn must_lower(&self, until_ms: u64) -> bool {
        self.frozen_until.is_some() && until_ms > self.limit_ms
    }

    /// Returns the grant for the next entry. Only one proposal may be in flight.
    pub(crate) fn propose(&mut self) -> u64 {
        let until_ms = if self.frozen_until.is_some() { self.limit_ms } else { self.wanted_ms() + GRANT_MS };
        // The entry may commit without this member's knowledge, so a lower grant binds at once.
        self.limit_ms = self.limit_ms.min(until_ms);
        until_ms
    }

    /// Records that the proposal in flight has committed.
    pub(crate) fn granted(&mut self, until_ms: u64) {
        if self.frozen_until.is_none() {
            self.limit_ms = until_ms;
        }
    }

    /// Stops the time for at most `duration`.
    pub(crate) fn freeze(&mut self, duration: Duration) {
        (self.limit_ms, self.frozen_until) = (self.now_ms(), Some(self.read + duration));
    }

    fn wanted_ms(&self) -> u64 {
        self.wanted.as_millis() as u64
    }
}

/// Returns the time after `elapsed`, adjusted slightly towards `agreed`. It never goes back.
fn advanced(now: Duration, elapsed: Duration, agreed: Option<Duration>) -> Duration {
    let next = now + elapsed;
    // `agreed` is rounded down to whole milliseconds.
    let rounding = Duration::from_millis(1);
    match agreed {
        Some(agreed) if agreed > next => (next + elapsed / SLEW).min(agreed),
        Some(agreed) if agreed + rounding < next => (next - elapsed / 10).max(agreed + rounding),
        _ => next,
    }
}

#[cfg(test)]
mod tests;
