//! The leader's record of the followers that hold a lease. Each entry waits for them, so a slow follower gets none.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvd_platform::time_since_boot;
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use super::{DURATION, Deadline};

/// A follower gets a lease only if it acknowledges entries within this time after a quorum. No write therefore waits longer than
/// this time and a last lease.
const LAG_MAX: Duration = Duration::from_millis(125);

/// The first and the longest time for which a follower gets no lease after it has held up the writes. The time doubles whenever
/// that recurs within twice the longest time.
const BARS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(32)];

#[derive(Default)]
pub(crate) struct Holders {
    by_id: Mutex<BTreeMap<u64, Holder>>,
    /// The end of the last lease.
    any: Deadline,
    acknowledged: Notify,
}

#[derive(Default)]
struct Holder {
    /// The end of its lease.
    until: Duration,
    /// The entry that it must acknowledge next, and since when.
    due_index: u64,
    due_since: Duration,
    barred_until: Duration,
    bar: Duration,
    /// How long entries have waited for it in total.
    waited: Duration,
}

impl Holder {
    /// Returns whether the follower is fast enough for a lease. `acknowledged` and `committed` are indexes of the leader's log.
    fn keeps_up(&mut self, acknowledged: u64, committed: u64, now: Duration) -> bool {
        let has_due = acknowledged >= self.due_index;
        let is_recent = now < self.due_since + LAG_MAX;
        let is_holder = now < self.until;
        if has_due || !is_holder && !is_recent {
            self.due_index = committed;
            self.due_since = now;
        }

        if is_holder { has_due || is_recent } else { acknowledged >= committed || has_due && is_recent }
    }

    fn bar(&mut self, id: u64, now: Duration) {
        if now < self.barred_until {
            return;
        }

        let is_repeated = now < self.barred_until + 2 * BARS[1];
        self.bar = if is_repeated { (2 * self.bar).clamp(BARS[0], BARS[1]) } else { BARS[0] };
        self.barred_until = now + self.bar;
        warn!(member = id, "writes have waited for the member's read lease, so it gets none for {:?}", self.bar);
    }
}

impl Holders {
    fn by_id(&self) -> MutexGuard<'_, BTreeMap<u64, Holder>> {
        self.by_id.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a follower a holder, and returns `true`, unless it would slow the writes.
    pub(crate) fn add(&self, id: u64, acknowledged: u64, committed: u64) -> bool {
        let mut by_id = self.by_id();
        let holder = by_id.entry(id).or_default();
        let now = time_since_boot();

        let keeps_up = holder.keeps_up(acknowledged, committed, now);
        if !keeps_up && now < holder.until {
            holder.bar(id, now);
        }
        if !keeps_up || now < holder.barred_until {
            return false;
        }

        holder.until = now + DURATION;
        self.any.extend(holder.until);
        true
    }

    /// Returns whether any follower may hold a lease.
    #[inline]
    pub(crate) fn exist(&self) -> bool {
        self.any.is_ahead()
    }

    /// Must follow each acknowledgement of a follower.
    pub(crate) fn note_acknowledgement(&self) {
        if self.exist() {
            self.acknowledged.notify_waiters();
        }
    }

    /// Waits until each holder has an entry, or its lease has ended.
    pub(crate) async fn wait_for(&self, has_entry: impl Fn(u64) -> bool) {
        loop {
            let acknowledged = self.acknowledged.notified();
            let begun = time_since_boot();
            let is_awaited = |(id, holder): &(&u64, &Holder)| begun < holder.until && !has_entry(**id);
            let awaited = self.by_id().iter().find(is_awaited).map(|(id, holder)| (*id, holder.until));
            let Some((id, until)) = awaited else { return };

            // Whichever happens, the next iteration looks again.
            let _ = timeout(until - begun, acknowledged).await;

            let now = time_since_boot();
            let mut by_id = self.by_id();
            let holder = by_id.entry(id).or_default();
            holder.waited += now - begun;
            if now >= holder.until && !has_entry(id) {
                holder.bar(id, now);
            }
        }
    }

    /// Returns how long entries have waited for a follower in total.
    pub(crate) fn waited_for(&self, id: u64) -> Duration {
        self.by_id().get(&id).map_or_default(|holder| holder.waited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RENEWAL: Duration = Duration::from_millis(50);

    /// Returns which of ten renewals succeed, if the leader writes one entry for each and the follower is `lag` entries behind.
    fn renewals(lag: u64, is_holder: bool) -> Vec<bool> {
        let start = Duration::from_secs(100);
        let mut holder =
            Holder { until: if is_holder { start + DURATION } else { Duration::ZERO }, ..Holder::default() };
        let renew = |number: u32| {
            let now = start + number * RENEWAL;
            let last = 100 + u64::from(number);
            let keeps_up = holder.keeps_up(last - lag, last, now);
            if keeps_up {
                holder.until = now + DURATION;
            }
            keeps_up
        };
        (0..10).map(renew).collect()
    }

    #[test]
    fn only_a_follower_within_the_lag_gets_and_keeps_a_lease() {
        assert_eq!(renewals(0, false), [true; 10]);
        assert_eq!(renewals(2, false)[2..], [true; 8]);
        assert_eq!(renewals(2, true), [true; 10]);
        assert_eq!(renewals(4, false), [false; 10]);
        assert_eq!(renewals(4, true)[..4], [true, true, true, false]);
    }

    #[test]
    fn the_bar_doubles_while_delays_recur() {
        let mut holder = Holder::default();
        let mut bar_after = |pause_s| {
            holder.bar(1, holder.barred_until + Duration::from_secs(pause_s));
            holder.bar.as_secs()
        };
        assert_eq!([100, 1, 1, 1, 1, 1, 1, 100].map(&mut bar_after), [1, 2, 4, 8, 16, 32, 32, 1]);
    }
}
