//! Request and byte counters for RESP connections, and their rates per second. Each worker counts on its own cache
//! line.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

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

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

/// Traffic counts, either since startup or per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) requests: u64,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
}

/// The last sample, and the rate since the sample before it.
struct Speed {
    asked: Instant,
    totals: Totals,
    in_a_second: Totals,
}

impl Counter {
    pub(crate) fn add(&self, more: usize) {
        self.0.store(self.get() + more as u64, Ordering::Relaxed); // Relaxed: the counter guards no other data
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed) // Relaxed: the counter guards no other data
    }
}

impl Default for Traffic {
    fn default() -> Traffic {
        let last = Speed { asked: Instant::now(), totals: Totals::default(), in_a_second: Totals::default() };
        Traffic { lines: Mutex::default(), last: Mutex::new(last) }
    }
}

impl Traffic {
    /// Registers the counters of a new worker.
    pub(crate) fn line(&self) -> Arc<WorkerCounters> {
        let line = Arc::new(WorkerCounters::default());
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&line));
        line
    }

    pub(crate) fn totals(&self) -> Totals {
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.iter().fold(Totals::default(), |sum, line| sum.with(line.totals(), u64::wrapping_add))
    }

    /// Returns the rate per second since the last sample. If that sample is less than a second old, returns the
    /// previous rate.
    pub(crate) fn per_second(&self, totals: Totals, now: Instant) -> Totals {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let period = now.saturating_duration_since(last.asked);
        if period >= PERIOD_MIN {
            // Saturate, because concurrent callers may take the lock in a different order than they read the totals.
            let since = totals.with(last.totals, u64::saturating_sub);
            *last = Speed { asked: now, totals, in_a_second: since.in_each_second_of(period) };
        }
        last.in_a_second
    }
}

impl WorkerCounters {
    fn totals(&self) -> Totals {
        Totals {
            requests: self.requests.get(),
            received_bytes: self.received_bytes.get(),
            sent_bytes: self.sent_bytes.get(),
        }
    }
}

impl Totals {
    /// Combines each count with the corresponding count of `other`.
    fn with(self, other: Totals, become_one: impl Fn(u64, u64) -> u64) -> Totals {
        Totals {
            requests: become_one(self.requests, other.requests),
            received_bytes: become_one(self.received_bytes, other.received_bytes),
            sent_bytes: become_one(self.sent_bytes, other.sent_bytes),
        }
    }

    fn in_each_second_of(self, period: Duration) -> Totals {
        self.with(self, |count, _| (count as f64 / period.as_secs_f64()).round() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_computed_since_last_sample() {
        let traffic = Traffic::default();
        let begin = traffic.last.lock().unwrap().asked;
        let after = |ms| begin + Duration::from_millis(ms);
        let (one, other) = (traffic.line(), traffic.line());
        one.requests.add(1_000);
        other.requests.add(1_000);
        other.sent_bytes.add(5_000);
        let ask = |ms| traffic.per_second(traffic.totals(), after(ms));
        assert_eq!(ask(999), Totals::default(), "the interval is too short for a rate");
        assert_eq!(ask(2_000), Totals { requests: 1_000, received_bytes: 0, sent_bytes: 2_500 });
        one.requests.add(100);
        assert_eq!(ask(2_500).requests, 1_000);
        assert_eq!(ask(4_000), Totals { requests: 50, ..Totals::default() });
        assert_eq!(traffic.totals().requests, 2_100);
    }
}
