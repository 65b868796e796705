//! Counts failed authentications, and logs them at most once a minute per address. The `guesses` module limits
//! their rate.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tracing::warn;

use crate::util::locked;

/// The minimum interval between log lines about one failure.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of tracked addresses. Further addresses share one log line.
const ADDRESSES_MAX: usize = 1_000;

#[derive(Default)]
pub struct AuthFailures {
    count: AtomicU64,
    /// The key `None` covers Unix socket clients and addresses beyond `ADDRESSES_MAX`.
    by_address: Mutex<HashMap<Option<IpAddr>, RepeatedFailure>>,
}

impl AuthFailures {
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed) // Relaxed: the counter publishes no other data.
    }

    /// Records a failed authentication.
    pub fn add(&self, address: Option<SocketAddr>) {
        self.count.fetch_add(1, Ordering::Relaxed); // Relaxed: the counter publishes no other data.
        if let Some(times) = self.count_to_log(address.map(|address| address.ip()), Instant::now()) {
            let address = address.map_or("a Unix socket".to_owned(), |address| address.ip().to_string());
            warn!(address, times, "authentication failed: missing or unknown token");
        }
    }

    /// Returns the number of failures to log now, if any.
    fn count_to_log(&self, address: Option<IpAddr>, now: Instant) -> Option<u64> {
        let mut by_address = locked(&self.by_address);
        if by_address.len() >= ADDRESSES_MAX {
            by_address.retain(|_, failure| !failure.is_due(now));
        }

        let has_space = by_address.len() < ADDRESSES_MAX || by_address.contains_key(&address);
        let key = if has_space { address } else { None };
        by_address.entry(key).or_default().add(now)
    }
}

/// Limits the log lines about a failure that repeats.
#[derive(Default)]
pub struct RepeatedFailure {
    unlogged: u64,
    logged_at: Option<Instant>,
}

impl RepeatedFailure {
    /// Records a failure and returns the number to log now, if any. The first is logged immediately, and later ones are
    /// summed once a minute.
    pub fn add(&mut self, now: Instant) -> Option<u64> {
        self.unlogged += 1;
        self.is_due(now).then(|| {
            self.logged_at = Some(now);
            std::mem::take(&mut self.unlogged)
        })
    }

    fn is_due(&self, now: Instant) -> bool {
        self.logged_at.is_none_or(|at| now.duration_since(at) >= LOG_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn failures_are_logged_immediately_then_once_a_minute() {
        let failures = AuthFailures::default();
        let start = Instant::now();
        let count_to_log = |host: u32, s| {
            let address = IpAddr::V4(Ipv4Addr::from_bits(host));
            failures.count_to_log(Some(address), start + Duration::from_secs(s))
        };

        assert_eq!(
            (count_to_log(1, 0), count_to_log(1, 1), count_to_log(2, 1), count_to_log(1, 59)),
            (Some(1), None, Some(1), None)
        );
        assert_eq!(count_to_log(1, 60), Some(3));

        // Failures from many addresses must not exhaust memory or flood the log.
        let logged_at = (0..100_000).filter(|host| count_to_log(100 + host, 61).is_some()).count();
        assert!(logged_at <= ADDRESSES_MAX, "{logged_at}");
        assert!(failures.by_address.lock().unwrap().len() <= ADDRESSES_MAX + 1);
    }

    #[test]
    fn repeated_failures_are_summed() {
        let mut failures = RepeatedFailure::default();
        let begin = Instant::now();
        // Simulate ten failures per second for just over three minutes.
        let lines: Vec<(u64, u64)> = (0..1_850)
            .filter_map(|n| {
                failures.add(begin + n * Duration::from_millis(100)).map(|times| (u64::from(n) / 10, times))
            })
            .collect();
        assert_eq!(lines, [(0, 1), (60, 600), (120, 600), (180, 600)]);

        // After an hour without failures, the next one is logged immediately.
        assert_eq!(failures.add(begin + 60 * LOG_INTERVAL), Some(50));
    }
}
