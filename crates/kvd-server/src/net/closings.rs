//! Counts and logs the connections that the server closes for a limit. Clients usually reconnect without reporting anything, so
//! this is how an operator finds out.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kvd_store::locked;
use tracing::{info, warn};

/// Each reason logs at most `LINES_MAX` connections in this period.
const LOG_PERIOD: Duration = Duration::from_secs(10);
const LINES_MAX: u32 = 10;

/// The labels of the reasons in the metrics, in the order of [`Reason`].
const LABELS: [&str; 8] =
    ["memory", "pipeline", "subscriber", "timeout", "idle", "authentication", "protocol", "unreachable"];

static TALLIES: Mutex<[Tally; LABELS.len()]> = Mutex::new([Tally::NONE; LABELS.len()]);

/// The kind of limit for which a connection is closed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// Other clients need the memory of a stalled client.
    Memory,
    /// The client has sent too much without reading.
    Pipeline,
    /// A subscriber would miss a message.
    Subscriber,
    Timeout,
    /// An HTTP connection has been unused for `keep_alive_timeout`.
    Idle,
    Authentication,
    /// A request is malformed, or too large to be skipped.
    Protocol,
    Unreachable,
}

/// The closed connections of one reason.
struct Tally {
    total: u64,
    /// The connections that have not been logged since the last line.
    unlogged: u64,
    period_start: Option<Instant>,
    lines: u32,
}

impl Tally {
    const NONE: Tally = Tally { total: 0, unlogged: 0, period_start: None, lines: 0 };

    /// Counts a connection. If it may be logged, returns how many earlier ones were not.
    fn add(&mut self, now: Instant) -> Option<u64> {
        self.total += 1;
        if self.period_start.is_none_or(|start| now.duration_since(start) >= LOG_PERIOD) {
            self.period_start = Some(now);
            self.lines = 0;
        }

        if self.lines == LINES_MAX {
            self.unlogged += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.unlogged))
    }
}

/// Counts a closed connection, and logs `message` unless too many have been logged recently.
pub(crate) fn record(reason: Reason, address: Option<SocketAddr>, message: &str) {
    let Some(unlogged) = locked(&TALLIES)[reason as usize].add(Instant::now()) else { return };
    let unlogged = (unlogged > 0).then_some(unlogged);
    let client = address.map(tracing::field::display);
    let label = LABELS[reason as usize];

    // An idle connection loses nothing.
    if reason == Reason::Idle {
        info!(client, reason = label, unlogged, "{message}");
    } else {
        warn!(client, reason = label, unlogged, "{message}");
    }
}

/// Returns the number of closed connections for each reason.
pub(crate) fn totals() -> Vec<(&'static str, u64)> {
    LABELS.into_iter().zip(locked(&TALLIES).iter().map(|tally| tally.total)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_connection_is_counted_but_few_are_logged() {
        let mut tally = Tally::NONE;
        let start = Instant::now();

        assert_eq!((0..100).filter_map(|_| tally.add(start)).count(), 10);
        assert_eq!(tally.add(start + LOG_PERIOD), Some(90));
        assert_eq!(tally.total, 101);
    }
}
