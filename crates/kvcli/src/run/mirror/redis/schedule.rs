//! Schedules the comparisons of a source without PSYNC, with exponential backoff, because a hosted service can bill each command.

use std::time::{Duration, Instant};

/// The pause between two comparisons is at least this time, and this multiple of one comparison.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 9;

/// The pause doubles up to this time while no key differs.
pub(super) const IDLE_PAUSE_MAX: Duration = Duration::from_secs(600);

/// The number of times that the source's state is polled during a pause.
const POLLS_PER_PAUSE: u32 = 10;

/// The longest time between polls. Those of a cluster also track its primaries.
const POLL_PERIOD_MAX: Duration = Duration::from_secs(10);
const CLUSTER_POLL_PERIOD_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Schedule {
    /// The duration of the last comparison.
    pub(super) sweep_time: Duration,
    swept_at: Option<Instant>,
    idle_pause: Duration,
    polled_at: Option<Instant>,
    write_count: u64,
}

impl Schedule {
    fn pause(&self) -> Duration {
        PAUSE_MIN.max(PAUSE_FACTOR * self.sweep_time).max(self.idle_pause)
    }

    pub(super) fn is_sweep_due(&self) -> bool {
        self.swept_at.is_none_or(|at| at.elapsed() >= self.pause())
    }

    pub(super) fn record_sweep(&mut self, time: Duration, differences: usize) {
        self.idle_pause = if differences == 0 { IDLE_PAUSE_MAX.min(2 * self.pause()) } else { Duration::ZERO };
        self.sweep_time = time;
        self.swept_at = Some(Instant::now());
    }

    pub(super) fn is_poll_due(&self, is_cluster: bool) -> bool {
        let period_max = if is_cluster { CLUSTER_POLL_PERIOD_MAX } else { POLL_PERIOD_MAX };
        let period = period_max.min(self.pause() / POLLS_PER_PAUSE);
        self.polled_at.is_none_or(|at| at.elapsed() >= period)
    }

    pub(super) fn record_poll(&mut self) {
        self.polled_at = Some(Instant::now());
    }

    /// Ends the backoff if the source's count of writes has changed.
    pub(super) fn record_write_count(&mut self, write_count: u64) {
        if write_count != self.write_count {
            self.write_count = write_count;
            self.idle_pause = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_until_a_key_differs_or_the_source_counts_a_write() {
        let mut schedule = Schedule::default();
        for pause_s in [2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            schedule.record_sweep(Duration::ZERO, 0);
            schedule.record_write_count(0);
            assert_eq!(schedule.pause().as_secs(), pause_s);
        }

        schedule.record_write_count(1);
        assert_eq!(schedule.pause(), PAUSE_MIN);

        schedule.record_sweep(Duration::from_secs(100), 0);
        assert_eq!(schedule.pause().as_secs(), 900);
        schedule.record_sweep(Duration::ZERO, 1);
        assert_eq!(schedule.pause(), PAUSE_MIN);
    }
}
