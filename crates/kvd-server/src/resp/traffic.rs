//! Request and byte counters for RESP connections, and their rates per second. Each worker counts on its own cache
//! line.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kvd_store::locked;

use crate::activity::Counter;

/// The shortest interval over which a rate is computed.
const PERIOD_MIN: Duration = Duration::from_secs(1);

/// The traffic counters of all workers.
pub(crate) struct Traffic {
    lines: Mutex<Vec<Arc<WorkerCounters>>>,
    last: Mutex<Speed>,
}

/// One worker's counters. Only that worker writes to them.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct WorkerCounters {
    pub(crate) requests: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
}

/// The numbers of requests, received bytes and sent bytes, either since startup or per second.
pub(crate) type Totals = [u64; 3];

/// The last sample, and the rate since the sample before it.
struct Speed {
    sampled_at: Instant,
    totals: Totals,
    per_second: Totals,
}

impl Default for Traffic {
    fn default() -> Traffic {
        let last = Speed { sampled_at: Instant::now(), totals: Totals::default(), per_second: Totals::default() };
        Traffic { lines: Mutex::default(), last: Mutex::new(last) }
    }
}

impl Traffic {
    /// Registers the counters of a new worker.
    pub(crate) fn line(&self) -> Arc<WorkerCounters> {
        let line = Arc::new(WorkerCounters::default());
        locked(&self.lines).push(Arc::clone(&line));
        line
    }

    pub(crate) fn totals(&self) -> Totals {
        let lines = locked(&self.lines);
        let sum = |count: fn(&WorkerCounters) -> &Counter| lines.iter().map(|line| count(line).get()).sum();
        [sum(|line| &line.requests), sum(|line| &line.received_bytes), sum(|line| &line.sent_bytes)]
    }

    /// Returns the rate per second since the last sample. If that sample is less than a second old, returns the
    /// previous rate.
    pub(crate) fn per_second(&self, totals: Totals, now: Instant) -> Totals {
        let mut last = locked(&self.last);
        let period = now.saturating_duration_since(last.sampled_at);
        if period >= PERIOD_MIN {
            // Saturate, because concurrent callers may take the lock in a different order than they read the totals.
            let rate = |index: usize| totals[index].saturating_sub(last.totals[index]) as f64 / period.as_secs_f64();
            *last =
                Speed { sampled_at: now, totals, per_second: std::array::from_fn(|index| rate(index).round() as u64) };
        }
        last.per_second
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_computed_since_last_sample() {
        let traffic = Traffic::default();
        let begin = traffic.last.lock().unwrap().sampled_at;
        let after = |ms| begin + Duration::from_millis(ms);
        let first = traffic.line();
        let second = traffic.line();

        first.requests.add(1_000);
        second.requests.add(1_000);
        second.sent_bytes.add(5_000);
        let rate_at = |ms| traffic.per_second(traffic.totals(), after(ms));
        assert_eq!(rate_at(999), Totals::default(), "the interval is too short for a rate");
        assert_eq!(rate_at(2_000), [1_000, 0, 2_500]);

        first.requests.add(100);
        assert_eq!(rate_at(2_500)[0], 1_000);
        assert_eq!(rate_at(4_000), [50, 0, 0]);
        assert_eq!(traffic.totals()[0], 2_100);
    }
}
