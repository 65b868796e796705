//! Counts the batches that the members propose, and those among them that overlap an earlier batch in flight.

use std::io;
use std::net::Ipv4Addr;
use std::ops::AddAssign;

use crate::metrics::Metrics;

const ALL_METRIC: &str = "kvd_raft_commit_duration_seconds_count";

const OVERLAPPING_METRIC: &str = "kvd_raft_overlapping_batches_total";

/// The smallest share of the batches that must overlap in a run with a delay.
const PERCENT_MIN: u64 = 5;

/// The numbers of batches that members have proposed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Batches {
    pub(crate) all: u64,
    pub(crate) overlapping: u64,
}

impl Batches {
    /// Returns a member's counters.
    pub(crate) fn of_member(member: Ipv4Addr) -> io::Result<Batches> {
        let metrics = Metrics::of_member(member)?;
        Batches::parse(&metrics).ok_or_else(|| io::Error::other(format!("expected {OVERLAPPING_METRIC} in /metrics")))
    }

    pub(crate) fn parse(metrics: &Metrics) -> Option<Batches> {
        Some(Batches { all: metrics.value(ALL_METRIC).unwrap_or(0), overlapping: metrics.value(OVERLAPPING_METRIC)? })
    }

    /// Returns the increase since an earlier reading of the same member, which may have restarted meanwhile.
    pub(crate) fn since(self, earlier: Batches) -> Batches {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_counters_are_parsed() {
        let partial = format!("{ALL_METRIC} 40\n");
        let complete = format!("{partial}# TYPE {OVERLAPPING_METRIC} counter\n{OVERLAPPING_METRIC} 30\n");

        assert_eq!(Batches::parse(&Metrics(partial)), None);
        assert_eq!(Batches::parse(&Metrics(complete)), Some(Batches { all: 40, overlapping: 30 }));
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
