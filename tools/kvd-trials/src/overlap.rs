//! Counts the batches that the members propose, and those among them that overlap an earlier batch in flight.
//!
//! The members' counters restart with their processes, so they are polled throughout a round. The batches between a member's
//! last poll and its exit are not counted.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::AddAssign;
use std::time::Duration;

use crate::clients::RoundContext;
use crate::time::pass;

const ALL_METRIC: &str = "kvd_raft_commit_duration_seconds_count";

const OVERLAPPING_METRIC: &str = "kvd_raft_overlapping_batches_total";

/// The smallest share of the batches that must overlap in a run with a delay.
const PERCENT_MIN: u64 = 5;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which a poll of a paused or isolated member is abandoned.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The numbers of batches that members have proposed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Batches {
    pub(crate) all: u64,
    pub(crate) overlapping: u64,
}

impl Batches {
    /// Returns a member's counters.
    pub(crate) fn of_member(member: Ipv4Addr) -> io::Result<Batches> {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from((member, 7480)), POLL_TIMEOUT)?;
        stream.set_read_timeout(Some(POLL_TIMEOUT))?;
        stream.write_all(format!("GET /metrics HTTP/1.1\r\nHost: {member}\r\nConnection: close\r\n\r\n").as_bytes())?;

        let response = io::read_to_string(stream)?;
        if !response.starts_with("HTTP/1.1 200") {
            return Err(io::Error::other(format!("expected metrics, found {:?}", response.lines().next())));
        }
        Batches::parse(&response).ok_or_else(|| io::Error::other(format!("expected {OVERLAPPING_METRIC} in /metrics")))
    }

    fn parse(metrics: &str) -> Option<Batches> {
        let value = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        Some(Batches { all: value(ALL_METRIC).unwrap_or(0), overlapping: value(OVERLAPPING_METRIC)? })
    }

    /// Returns the increase since an earlier reading of the same member, which may have restarted meanwhile.
    fn since(self, earlier: Batches) -> Batches {
        match (self.all.checked_sub(earlier.all), self.overlapping.checked_sub(earlier.overlapping)) {
            (Some(all), Some(overlapping)) => Batches { all, overlapping },
            _ => self,
        }
    }

    /// Returns the share of overlapping batches, or `None` if no batch was counted.
    pub(crate) fn percent(self) -> Option<u64> {
        (100 * self.overlapping).checked_div(self.all)
    }

    /// Fails unless enough batches have overlapped for a run to have tested that case.
    pub(crate) fn expect_overlap(self) -> Result<(), String> {
        match self.percent() {
            Some(PERCENT_MIN..) => Ok(()),
            Some(_) => Err(format!(
                "expected at least {PERCENT_MIN}% of the batches to overlap, found {} of {}",
                self.overlapping, self.all
            )),
            None => Err("no member has reported a batch".to_owned()),
        }
    }
}

impl AddAssign for Batches {
    fn add_assign(&mut self, other: Batches) {
        self.all += other.all;
        self.overlapping += other.overlapping;
    }
}

/// Counts a member's batches until the round is over.
pub(crate) fn count(context: &RoundContext, member: Ipv4Addr) -> Batches {
    let mut total = Batches::default();
    let mut previous = None;

    while !context.is_over() {
        // A member does not respond while it is down or paused.
        if let Ok(current) = Batches::of_member(member) {
            total += current.since(previous.unwrap_or(current));
            previous = Some(current);
        }
        pass(POLL_INTERVAL);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_counters_are_parsed() {
        let partial = format!("{ALL_METRIC} 40\n");
        let complete = format!("{partial}# TYPE {OVERLAPPING_METRIC} counter\n{OVERLAPPING_METRIC} 30\n");

        assert_eq!(Batches::parse(&partial), None);
        assert_eq!(Batches::parse(&complete), Some(Batches { all: 40, overlapping: 30 }));
    }

    #[test]
    fn restarted_member_counts_from_zero() {
        let earlier = Batches { all: 40, overlapping: 30 };

        assert_eq!(Batches { all: 50, overlapping: 35 }.since(earlier), Batches { all: 10, overlapping: 5 });
        assert_eq!(Batches { all: 7, overlapping: 3 }.since(earlier), Batches { all: 7, overlapping: 3 });
    }

    #[test]
    fn rare_or_unreported_overlap_fails() {
        for (all, overlapping, is_enough) in [(100, 5, true), (100, 4, false), (100, 0, false), (0, 0, false)] {
            assert_eq!(Batches { all, overlapping }.expect_overlap().is_ok(), is_enough);
        }
    }
}
