//! Reads the two clocks that drive the store: monotonic elapsed time, which includes system suspend, and the system
//! clock, which can jump. This module decides how often the store's time is updated. The engine handles expiry.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::Thread;
use std::time::Duration;

use kvd_engine::Engine;
use kvd_platform::time_since_boot;
use kvd_types::Now;

use crate::util::system_time;

/// Two clock readings within this interval count as simultaneous.
const SIMULTANEOUS_WITHIN: Duration = Duration::from_micros(500);

/// The maximum number of attempts to read both clocks simultaneously. A busy machine may preempt any attempt.
const TRIES: usize = 5;

/// The interval between updates of the store's time while keys expire or long work runs.
pub(crate) const STEP_MS: u64 = 4;

/// The smallest clock difference that is logged.
pub(crate) const SKEW_WARNING_MS: u64 = 60_000;

/// Tracks elapsed time and the system clock from a common starting point.
pub struct Clock {
    /// The system time at the starting point, in milliseconds since 1970.
    pub(crate) start_ms: u64,
    /// The time since boot at which the millisecond `start_ms` began, so that both clocks change their millisecond together.
    start_boot_time: Duration,
    /// The number of [`Ticking`] guards.
    guards: AtomicUsize,
    /// The thread that updates the store's time.
    ticker: OnceLock<Thread>,
    /// Whether the store uses the cluster's time, which arrives with replicated commits.
    pub(crate) is_shared: bool,
}

/// A guard that has the store's time updated every [`STEP_MS`], even if no expiry is near.
pub(crate) struct Ticking<'c>(&'c Clock);

impl Drop for Ticking<'_> {
    fn drop(&mut self) {
        self.0.guards.fetch_sub(1, Ordering::Relaxed); // Relaxed: a stale count only causes another tick
    }
}

impl Clock {
    pub fn start() -> Clock {
        let (boot_time, system_time) = read_both_clocks();
        let start_ms = whole_ms(system_time);
        let start_boot_time = boot_time.saturating_sub(system_time - Duration::from_millis(start_ms));
        Clock { start_ms, start_boot_time, guards: AtomicUsize::new(0), ticker: OnceLock::new(), is_shared: false }
    }

    /// Converts this into a cluster member's clock, which measures time but does not update the store.
    pub fn shared(self) -> Clock {
        Clock { is_shared: true, ..self }
    }

    /// Returns the system time at startup plus the monotonic time since then, in milliseconds.
    pub fn elapsed_ms(&self) -> u64 {
        self.elapsed_ms_at(time_since_boot())
    }

    /// Updates the store's time, unless the store uses the cluster's time.
    pub fn tick(&self, engine: &Engine) {
        // Within one millisecond, one clock read is enough. A change of the system clock is noticed in the next millisecond.
        if !self.is_shared && self.elapsed_ms() != engine.now().elapsed_ms {
            engine.tick_to(self.now());
        }
    }

    /// Keeps the store's time current for work on a blocking thread, which can evaluate a TTL long after it has started.
    pub(crate) fn keep_ticking(&self) -> Ticking<'_> {
        // Relaxed: `unpark` publishes the count to the woken thread.
        if self.guards.fetch_add(1, Ordering::Relaxed) == 0
            && !self.is_shared
            && let Some(ticker) = self.ticker.get()
        {
            ticker.unpark();
        }
        Ticking(self)
    }

    /// Returns whether a [`Ticking`] guard exists.
    pub(crate) fn must_keep_ticking(&self) -> bool {
        self.guards.load(Ordering::Relaxed) > 0 // Relaxed: `keep_ticking` unparks the caller after a change from 0
    }

    /// Returns the system time since 1970, but on a standalone server no later than the millisecond `now`. A stream ID that is
    /// generated at `now` or later therefore does not precede the result.
    pub(crate) fn system_time_within(&self, now: Now) -> Duration {
        let end = Duration::from_millis(now.wall_ms()) + Duration::from_micros(999);
        if self.is_shared { system_time() } else { system_time().min(end) }
    }

    /// Registers the current thread as the one that updates the store's time.
    pub(crate) fn register_ticker(&self) {
        self.ticker.get_or_init(std::thread::current);
    }

    fn now(&self) -> Now {
        let (boot_time, system_time) = read_both_clocks();
        let wall_ms = whole_ms(system_time);
        let elapsed_ms = self.elapsed_ms_at(boot_time);
        let offset_ms = i64::try_from(i128::from(wall_ms) - i128::from(elapsed_ms)).unwrap_or(i64::MAX);
        Now { elapsed_ms, offset_ms }
    }

    fn elapsed_ms_at(&self, boot_time: Duration) -> u64 {
        self.start_ms.saturating_add(whole_ms(boot_time.saturating_sub(self.start_boot_time)))
    }
}

fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Reads both clocks as close together as possible. Returns the time since boot and the system time.
fn read_both_clocks() -> (Duration, Duration) {
    let mut best = (Duration::MAX, (Duration::ZERO, Duration::ZERO));
    for _ in 0..TRIES {
        let read = (time_since_boot(), system_time());
        let took = time_since_boot().saturating_sub(read.0);
        if took < best.0 {
            best = (took, read);
        }
        if took < SIMULTANEOUS_WITHIN {
            break;
        }
    }
    best.1
}

/// Formats a duration in its largest suitable unit, such as "2 hours".
pub(crate) fn roughly(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes"), (1_000, "seconds")];
    let whole = units.into_iter().map(|(unit_ms, unit)| (ms / unit_ms, unit)).find(|(count, _)| *count >= 2);
    let (count, unit) = whole.unwrap_or((ms, "ms"));
    format!("{count} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::wall_ms;

    #[test]
    fn durations_use_the_largest_unit() {
        let formatted = [900, 59_999, 119_999, 7_200_000, 172_799_999, 364 * 86_400_000].map(roughly);
        assert_eq!(formatted, ["900 ms", "59 seconds", "119 seconds", "2 hours", "47 hours", "364 days"]);
    }

    #[test]
    fn both_clocks_advance_together() {
        let clock = Clock::start();
        let first = clock.now();
        assert!(first.offset_ms.abs() <= 2, "{first:?}");
        assert!(first.elapsed_ms.abs_diff(wall_ms()) < 1_000, "{first:?}");
        assert!(clock.elapsed_ms() >= first.elapsed_ms);
    }
}
