//! The cluster's time, by which keys expire. This file has the rules and reads no clock; `timekeeper` applies them.
//!
//! Two properties must hold across leadership changes, and the tests check them in a model:
//!
//! - **An expired key never comes back.** No key expires after the *grant*, a limit on the leader's time that the log records,
//!   and the next leader starts at or after that limit.
//! - **A key never expires early.** The next leader does not jump to the grant. It waits until that time has really come. A
//!   leader that transfers its leadership freezes its time and lowers the grant to it, so that its successor need not wait.
//!
//! The leader of a quiescent partition runs past the grant in the log, but stops short of the next expiry. No key expires in that
//! time, so a successor that starts earlier revives none. The entry of any later write carries a grant that covers the time used.
//!
//! | Module | Contents |
//! |---|---|
//! | `peer_clocks` | Readings of the other members' system clocks |
//! | `timekeeper` | Advances the store's clock |

pub(crate) mod peer_clocks;
pub(crate) mod timekeeper;

use std::time::Duration;

/// How far a time grant lets the leader's clock advance beyond its current time, in ms.
const GRANT_MS: u64 = 1_000;

/// How far the leader of a quiescent partition grants itself time, in ms. Node heartbeats, which renew this grant, are at most a
/// second apart.
const IDLE_GRANT_MS: u64 = 2 * GRANT_MS;

/// Clocks agree if they differ by at most this many ms.
const AGREED_MS: u64 = 1_000;

/// A cluster clock that is behind runs faster by 1/`SLEW`, as NTP slews a clock. A faster rate would shorten TTLs.
const SLEW: u32 = 2_000;

/// How long the system clocks must stay ahead of the cluster clock before it jumps forward, which shortens every TTL.
/// The jump is immediate if the gap exceeds `FAR_AHEAD`, for example after a machine was suspended.
const AHEAD_FOR: Duration = Duration::from_secs(30);
const FAR_AHEAD: Duration = Duration::from_secs(60);

/// Returns the time on which a quorum of `voters` agrees, given the clocks of some of them.
pub(crate) fn agreed(mut clocks: Vec<u64>, voters: usize) -> Option<u64> {
    let quorum = voters / 2 + 1;
    clocks.sort_unstable();
    let close = clocks.windows(quorum).find(|group| group[quorum - 1] - group[0] <= AGREED_MS)?;
    Some(close[quorum / 2])
}

/// Returns the time at which a leader proposed a grant. `now_ms` alone is too early if the leader's clock had stopped.
pub(crate) fn proposed_ms(now_ms: u64, until_ms: u64) -> u64 {
    now_ms.max(until_ms.saturating_sub(GRANT_MS))
}

/// The newest time grant in the log, which limits how far the leader's clock may advance. Times are in ms since the
/// Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Grant {
    /// The leader's time when it proposed the grant, or at its last node heartbeat.
    pub(crate) now_ms: u64,
    pub(crate) until_ms: u64,
    /// This member's monotonic clock when it learned of `now_ms`.
    pub(crate) applied: Duration,
}

impl Grant {
    /// Returns the cluster time at which a leader elected at the monotonic time `at` would start. The time elapsed
    /// since the grant gives a lower bound that does not depend on a system clock.
    pub(crate) fn start_ms(&self, at: Duration, agreed_ms: Option<u64>) -> u64 {
        let proposed_ms = proposed_ms(self.now_ms, self.until_ms);
        (proposed_ms + at.saturating_sub(self.applied).as_millis() as u64).max(agreed_ms.unwrap_or(0))
    }

    /// Records a later reading of the leader's clock, so that [`start_ms`](Grant::start_ms) does not drift while no entry is
    /// written.
    pub(crate) fn note_time(&mut self, now_ms: u64, at: Duration) {
        if now_ms > proposed_ms(self.now_ms, self.until_ms) {
            self.now_ms = now_ms;
            self.applied = at;
        }
    }

    /// Returns whether the grant has expired, so that the previous leader cannot have used a time later than
    /// [`start_ms`](Grant::start_ms).
    pub(crate) fn has_passed(&self, at: Duration, agreed_ms: Option<u64>) -> bool {
        self.start_ms(at, agreed_ms) >= self.until_ms
    }
}

/// The leader's clock, which determines when keys expire.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LeaderClock {
    /// The monotonic clock at the last call of `advance`.
    read: Duration,
    /// The time that the clock would show if the time grant did not limit it.
    wanted: Duration,
    limit_ms: u64,
    /// During a leadership transfer, the monotonic time until which `limit_ms` must not increase.
    frozen_until: Option<Duration>,
    /// The monotonic time since which the quorum's agreed time has been ahead of this clock by more than `AGREED_MS`.
    behind_since: Option<Duration>,
}

impl LeaderClock {
    pub(crate) fn start(grant: Grant, at: Duration, agreed_ms: Option<u64>) -> LeaderClock {
        let start_ms = grant.start_ms(at, agreed_ms);
        let wanted = Duration::from_millis(start_ms);
        let limit_ms = start_ms.max(grant.until_ms);
        LeaderClock { read: at, wanted, limit_ms, frozen_until: None, behind_since: None }
    }

    /// Advances the leader's clock by the time that has elapsed up to the monotonic time `at`.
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

    /// Returns whether the clock has stopped at the limit of its time grant. A TTL set in that state would expire
    /// early.
    pub(crate) fn is_held(&self) -> bool {
        self.wanted_ms() > self.limit_ms
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen_until.is_some()
    }

    /// Returns whether the time grant is due for renewal. The caller decides whether anything needs the clock to keep
    /// running.
    pub(crate) fn needs_grant(&self) -> bool {
        self.frozen_until.is_none() && self.wanted_ms() + GRANT_MS / 2 > self.limit_ms
    }

    /// Returns whether the time grant in the log, which ends at `until_ms`, must be lowered for a leadership transfer.
    pub(crate) fn must_lower(&self, until_ms: u64) -> bool {
        self.frozen_until.is_some() && until_ms > self.limit_ms
    }

    /// Returns the time grant to include in the next log entry. `is_alone` says that no other proposal is in flight.
    ///
    /// Only such a proposal lowers the grant, so the grants in flight never decrease. Otherwise the commit of an earlier, higher
    /// grant would let the clock run past the grant that ends up in the log.
    pub(crate) fn propose(&mut self, is_alone: bool) -> u64 {
        let until_ms = if self.is_frozen() && is_alone { self.limit_ms } else { self.wanted_ms() + GRANT_MS };
        // The entry may commit without this member learning of it, so a lower time grant takes effect immediately.
        self.limit_ms = self.limit_ms.min(until_ms);
        until_ms
    }

    /// Records that the oldest proposal in flight has committed.
    pub(crate) fn granted(&mut self, until_ms: u64) {
        if self.frozen_until.is_none() {
            self.limit_ms = until_ms;
        }
    }

    /// Returns the limit that the leader of a quiescent partition asks for.
    pub(crate) fn idle_limit_ms(&self) -> u64 {
        self.wanted_ms() + IDLE_GRANT_MS
    }

    /// Raises the limit without a log entry. No committed or pending key may expire by `until_ms`.
    pub(crate) fn extend(&mut self, until_ms: u64) {
        self.granted(until_ms.max(self.limit_ms));
    }

    /// Stops the clock for at most `duration`.
    pub(crate) fn freeze(&mut self, duration: Duration) {
        self.limit_ms = self.now_ms();
        self.frozen_until = Some(self.read + duration);
    }

    pub(crate) fn limit_ms(&self) -> u64 {
        self.limit_ms
    }

    /// Returns the time that the clock would show without its limit.
    pub(crate) fn wanted_ms(&self) -> u64 {
        self.wanted.as_millis() as u64
    }
}

/// Returns `now` advanced by `elapsed` and adjusted slightly towards `agreed`. The result is never earlier than `now`.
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
