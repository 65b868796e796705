//! Counts failed authentications, and logs them at most once a minute per address. There is no lockout, because secrets
//! are too long to guess and a lockout would affect every client at the same address.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::warn;

/// The minimum interval between log lines for one address.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of tracked addresses. Further addresses share one log line.
const ADDRESSES_MAX: usize = 1_000;

#[derive(Default)]
pub struct AuthFailures {
    count: AtomicU64,
    /// The key `None` covers Unix socket clients and addresses beyond `ADDRESSES_MAX`.
    by_address: Mutex<HashMap<Option<IpAddr>, Unlogged>>,
}

/// An address's failures since its last log line.
struct Unlogged {
    count: u64,
    logged_at: Instant,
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

    /// Returns the number of failures to log now, if any. The first failure is logged immediately, and later ones are
    /// summed once a minute.
    fn count_to_log(&self, address: Option<IpAddr>, now: Instant) -> Option<u64> {
        let is_due = |unlogged: &Unlogged| now.duration_since(unlogged.logged_at) >= LOG_INTERVAL;
        let mut by_address = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        if by_address.len() >= ADDRESSES_MAX {
            by_address.retain(|_, unlogged| !is_due(unlogged));
        }
        let has_room = by_address.len() < ADDRESSES_MAX || by_address.contains_key(&address);
        match by_address.get_mut(&address.filter(|_| has_room)) {
            Some(unlogged) => {
                unlogged.count += 1;
                is_due(unlogged).then(|| {
                    unlogged.logged_at = now;
                    std::mem::take(&mut unlogged.count)
                })
            }
            None => {
                by_address.insert(address.filter(|_| has_room), Unlogged { count: 0, logged_at: now });
                Some(1)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn failures_are_logged_immediately_then_once_a_minute() {
        let (failures, begin) = (AuthFailures::default(), Instant::now());
        let tell = |host: u32, s| {
            let address = IpAddr::V4(Ipv4Addr::from_bits(host));
            failures.count_to_log(Some(address), begin + Duration::from_secs(s))
        };
        assert_eq!((tell(1, 0), tell(1, 1), tell(2, 1), tell(1, 59)), (Some(1), None, Some(1), None));
        assert_eq!(tell(1, 60), Some(3));
        // Failures from many addresses must not exhaust memory or flood the log.
        let logged_at = (0..100_000).filter(|host| tell(100 + host, 61).is_some()).count();
        assert!(logged_at <= ADDRESSES_MAX, "{logged_at}");
        assert!(failures.by_address.lock().unwrap().len() <= ADDRESSES_MAX + 1);
    }
}
