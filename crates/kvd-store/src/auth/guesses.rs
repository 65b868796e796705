//! Limits the rate at which clients can guess imported passwords.
//!
//! The limit is a sliding window log for each client address, which holds the *different* wrong passwords of the last minute.
//! A misconfigured client repeats one password, so it takes one entry and does not affect the other clients at its address.
//!
//! While a window is full, passwords from its address are rejected without being checked. Accepting the right password would
//! reveal to a guesser that all the rejected ones were wrong, and would therefore limit nothing.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tracing::warn;

use super::failures::RepeatedFailure;
use super::tokens::secret::Hash;
use crate::util::locked;

/// The time for which a wrong password counts against its source.
const WINDOW: Duration = Duration::from_secs(60);

/// The maximum number of different wrong passwords in a window.
const GUESSES_MAX: usize = 30;

/// The number of windows beyond which further sources share one. As many again are reserved for sources that have logged in,
/// so that a guesser with many addresses cannot lock them out.
const WINDOWS_MAX: usize = 1_000;

/// The maximum number of sources whose successful login is remembered.
const KNOWN_SOURCES_MAX: usize = 10_000;

/// The minimum interval between searches for empty windows.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The wrong passwords that a server has seen recently, on all ports.
#[derive(Default)]
pub(super) struct GuessLimiter(Mutex<Windows>);

#[derive(Default)]
struct Windows {
    by_source: HashMap<Source, Window>,
    /// The sources from which a client has logged in with a password.
    known_sources: HashSet<Source>,
    swept_at: Option<Instant>,
}

/// The clients that share a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Source {
    /// An IPv4 address, or the /64 network of an IPv6 address, because one host can use all addresses in that network.
    Network(IpAddr),
    UnixSocket,
    /// All sources for which no window is left.
    Overflow,
}

#[derive(Default)]
struct Window {
    /// The hashes of wrong passwords and the times at which they were first seen, oldest first.
    guesses: VecDeque<(Hash, Instant)>,
    rejections: RepeatedFailure,
}

/// The error for a login that was rejected without a check.
#[derive(Debug, PartialEq)]
struct Limited {
    source: Source,
    /// The number of such logins to log now, if any.
    times: Option<u64>,
}

impl GuessLimiter {
    /// Returns the result of `check`, which verifies the password with this hash. Returns `None` without calling `check` if
    /// the client's address has sent too many wrong passwords.
    ///
    /// A wrong password counts only once, so a request may be authenticated several times.
    pub(super) fn attempt<T>(
        &self,
        address: Option<SocketAddr>,
        hash: &Hash,
        check: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        // The lock is held during the check, so that concurrent attempts cannot exceed the limit.
        let result = locked(&self.0).attempt(Source::of(address), hash, Instant::now(), check);

        if let Err(Limited { source, times: Some(times) }) = &result {
            let address = source.to_string();
            warn!(address, times, "too many different wrong passwords: rejecting imported passwords from this address");
        }
        result.ok().flatten()
    }
}

impl Windows {
    fn attempt<T>(
        &mut self,
        source: Source,
        hash: &Hash,
        now: Instant,
        check: impl FnOnce() -> Option<T>,
    ) -> Result<Option<T>, Limited> {
        self.sweep(now);

        let charged_source = if self.has_window_for(source) { source } else { Source::Overflow };
        if let Some(window) = self.by_source.get_mut(&charged_source) {
            window.expire(now);
            if window.guesses.len() >= GUESSES_MAX {
                return Err(Limited { source: charged_source, times: window.rejections.add(now) });
            }
        }

        let found = check();
        if found.is_some() {
            self.remember(source);
        } else {
            self.by_source.entry(charged_source).or_default().add(hash, now);
        }
        Ok(found)
    }

    /// Returns whether a source has its own window, or can get one.
    fn has_window_for(&self, source: Source) -> bool {
        let windows_max = if self.known_sources.contains(&source) { 2 * WINDOWS_MAX } else { WINDOWS_MAX };
        self.by_source.len() < windows_max || self.by_source.contains_key(&source)
    }

    fn remember(&mut self, source: Source) {
        if self.known_sources.len() >= KNOWN_SOURCES_MAX && !self.known_sources.contains(&source) {
            self.known_sources.clear();
        }
        self.known_sources.insert(source);
    }

    /// Removes the windows whose guesses have all expired.
    fn sweep(&mut self, now: Instant) {
        if self.swept_at.is_some_and(|swept_at| now.duration_since(swept_at) < SWEEP_INTERVAL) {
            return;
        }

        self.swept_at = Some(now);
        self.by_source.retain(|_, window| {
            window.expire(now);
            !window.guesses.is_empty()
        });
    }
}

impl Window {
    fn add(&mut self, hash: &Hash, now: Instant) {
        if self.guesses.iter().all(|(guess, _)| guess != hash) {
            self.guesses.push_back((*hash, now));
        }
    }

    fn expire(&mut self, now: Instant) {
        while self.guesses.front().is_some_and(|(_, seen_at)| now.duration_since(*seen_at) >= WINDOW) {
            self.guesses.pop_front();
        }
    }
}

impl Source {
    fn of(address: Option<SocketAddr>) -> Source {
        match address.map(|address| address.ip().to_canonical()) {
            None => Source::UnixSocket,
            Some(IpAddr::V6(ip)) => Source::Network(Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into()),
            Some(ip) => Source::Network(ip),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Network(IpAddr::V4(ip)) => write!(f, "{ip}"),
            Source::Network(IpAddr::V6(ip)) => write!(f, "{ip}/64"),
            Source::UnixSocket => f.write_str("a Unix socket"),
            Source::Overflow => f.write_str("any new address"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::auth::tokens::secret::hash_secret;

    /// The only password that `is_checked` accepts.
    const RIGHT: usize = usize::MAX;

    /// Attempts a login, and returns whether its password was checked.
    fn is_checked(windows: &mut Windows, host: u32, password: usize, now: Instant) -> bool {
        let source = Source::Network(Ipv4Addr::from_bits(host).into());
        let hash = hash_secret(&password.to_le_bytes());
        windows.attempt(source, &hash, now, || (password == RIGHT).then_some(())).is_ok()
    }

    #[test]
    fn each_minute_allows_the_same_number_of_guesses() {
        let mut windows = Windows::default();
        let start = Instant::now();

        let mut checked_per_minute = [0; 3];
        for second in 0..180 {
            let now = start + Duration::from_secs(second as u64);
            for guess in 0..10 {
                // A successful login must not reset the window.
                is_checked(&mut windows, 1, RIGHT, now);
                checked_per_minute[second / 60] += usize::from(is_checked(&mut windows, 1, second * 10 + guess, now));
            }
        }
        assert_eq!(checked_per_minute, [GUESSES_MAX; 3]);

        assert!(is_checked(&mut windows, 1, RIGHT, start + 4 * WINDOW));
        assert!(windows.by_source.is_empty());
    }

    #[test]
    fn many_addresses_are_bounded_and_cannot_lock_out_a_known_one() {
        let mut windows = Windows::default();
        let now = Instant::now();
        assert!(is_checked(&mut windows, 0, RIGHT, now));

        let checked = (1..20_000).filter(|host| is_checked(&mut windows, *host, *host as usize, now)).count();
        assert_eq!(checked, WINDOWS_MAX + GUESSES_MAX);
        assert_eq!(windows.by_source.len(), WINDOWS_MAX + 1);

        assert!(is_checked(&mut windows, 0, 1, now));
        assert!(is_checked(&mut windows, 0, RIGHT, now));

        assert!((0..20_000).all(|host| is_checked(&mut windows, host, RIGHT, now + WINDOW)));
        assert!(windows.known_sources.len() <= KNOWN_SOURCES_MAX);
    }

    #[test]
    fn addresses_of_one_host_are_one_source() {
        let source = |address: &str| Source::of(Some(address.parse().unwrap()));

        assert_eq!(source("[::ffff:192.0.2.1]:1"), source("192.0.2.1:2"));
        assert_ne!(source("[::ffff:192.0.2.1]:1"), source("[::ffff:192.0.2.2]:1"));
        assert_eq!(source("[2001:db8::1]:1"), source("[2001:db8::ffff:0:0:2]:1"));
        assert_ne!(source("[2001:db8::1]:1"), source("[2001:db8:0:1::1]:1"));
    }
}
