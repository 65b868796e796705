//! Counts the reads that leases have covered, and checks that the members of a cluster use leases.

use std::net::SocketAddr;
use std::ops::AddAssign;
use std::time::Duration;

use crate::group::Group;
use crate::load::Protocol;
use crate::metrics::Metrics;
use crate::settle::SETTLE;
use crate::systems::{Client, ReadMode};
use crate::time::{pass, until};

const COVERED_METRIC: &str = r#"kvd_lease_reads_total{covered="true"}"#;

const OTHER_METRIC: &str = r#"kvd_lease_reads_total{covered="false"}"#;

const PROBE_KEY: &str = "lease-probe";

/// The number of reads with which a member is probed.
const PROBE_READS: u64 = 10;

/// The interval in which the reads of running clients are counted.
const WINDOW: Duration = Duration::from_secs(2);

/// The numbers of reads at the level `lease`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseReads {
    /// The reads that a member has answered from memory.
    pub(crate) covered: u64,
    /// The reads that have waited for another member.
    pub(crate) other: u64,
}

impl LeaseReads {
    /// Reads a member's counters from the address of its REST API.
    pub(crate) fn fetch(address: SocketAddr) -> Result<LeaseReads, String> {
        let metrics = Metrics::fetch(address).map_err(|error| format!("{address} has no metrics: {error}"))?;
        LeaseReads::parse(&metrics).ok_or_else(|| format!("expected {COVERED_METRIC} in the metrics of {address}"))
    }

    pub(crate) fn parse(metrics: &Metrics) -> Option<LeaseReads> {
        Some(LeaseReads { covered: metrics.value(COVERED_METRIC)?, other: metrics.value(OTHER_METRIC)? })
    }

    /// Returns the increase since an earlier reading of the same member, which may have restarted meanwhile.
    pub(crate) fn since(self, earlier: LeaseReads) -> LeaseReads {
        match (self.covered.checked_sub(earlier.covered), self.other.checked_sub(earlier.other)) {
            (Some(covered), Some(other)) => LeaseReads { covered, other },
            _ => self,
        }
    }

    pub(crate) fn all(self) -> u64 {
        self.covered + self.other
    }

    /// Returns the share of covered reads, or `None` if no read was counted.
    pub(crate) fn percent(self) -> Option<u64> {
        (100 * self.covered).checked_div(self.all())
    }

    pub(crate) fn expect_most_covered(self) -> Result<(), String> {
        if self.covered > self.other {
            return Ok(());
        }
        Err(format!("expected leases to cover most reads, found {} of {}", self.covered, self.all()))
    }
}

impl AddAssign for LeaseReads {
    fn add_assign(&mut self, other: LeaseReads) {
        self.covered += other.covered;
        self.other += other.other;
    }
}

impl Group {
    /// Whether every member should serve reads under a lease. The followers of partitions hold no leases.
    pub(crate) fn has_leases(&self) -> bool {
        self.setup.reads == ReadMode::Lease && self.setup.partitions.is_none()
    }

    pub(crate) fn lease_reads(&self, at: usize) -> Result<LeaseReads, String> {
        LeaseReads::fetch(SocketAddr::from((self.name(at), 7480)))
    }

    /// Runs `work`, and also returns the reads that each member has counted meanwhile.
    pub(crate) fn counting_lease_reads<T>(&self, work: impl FnOnce() -> T) -> Result<(T, Vec<LeaseReads>), String> {
        let read_all = || (0..self.size()).map(|at| self.lease_reads(at)).collect::<Result<Vec<_>, _>>();

        let before = read_all()?;
        let result = work();
        let after = read_all()?;

        let increases = after.into_iter().zip(before).map(|(after, before)| after.since(before));
        Ok((result, increases.collect()))
    }

    /// Waits until leases cover most reads of the running clients.
    pub(crate) fn expect_covered_load(&self) -> Result<(), String> {
        until(SETTLE, || {
            let ((), by_member) = self.counting_lease_reads(|| pass(WINDOW))?;
            let mut total = LeaseReads::default();
            for reads in by_member {
                total += reads;
            }
            total.expect_most_covered()
        })
    }

    /// Checks that every member uses its lease in both protocols, for a connection that has written. No other client may read
    /// meanwhile.
    ///
    /// The share of covered reads cannot show this, because it omits the reads that were served at another level.
    pub(crate) fn probe_leases(&self) -> Result<(), String> {
        for at in 0..self.size() {
            for protocol in [Protocol::Redis, Protocol::Rest] {
                let mut client: Box<dyn Client> = match protocol {
                    Protocol::Redis => self.system.client(self.name(at)),
                    Protocol::Rest => Box::new(self.client(at)),
                };
                until(SETTLE, || self.probe_lease(at, &mut *client))
                    .map_err(|why| format!("{} uses no lease in the protocol {protocol:?}: {why}", self.name(at)))?;
            }
        }
        Ok(())
    }

    /// Writes a key and reads it repeatedly. Fails unless the member's lease covers most of the reads.
    fn probe_lease(&self, at: usize, client: &mut dyn Client) -> Result<(), String> {
        let value = rand::random::<u64>().to_string();
        let written = client.set(&[(PROBE_KEY.to_owned(), value)]).remove(0);
        written.map_err(|failure| format!("{failure:?}"))?;

        let before = self.lease_reads(at)?;
        for _ in 0..PROBE_READS {
            client.get(PROBE_KEY).map_err(|failure| format!("{failure:?}"))?;
        }
        let covered = self.lease_reads(at)?.since(before).covered;

        LeaseReads { covered, other: PROBE_READS.saturating_sub(covered) }.expect_most_covered()
    }

    /// Waits until every member holds a lease. A member renews its lease for a few seconds after its last read.
    pub(crate) fn acquire_leases(&self) -> Result<(), String> {
        let mut clients = Vec::from_iter(self.addresses().into_iter().map(|member| self.system.client(member)));
        until(SETTLE, || {
            let read_at_each = || clients.iter_mut().try_for_each(|client| client.get(PROBE_KEY).map(drop));
            let (read, counts) = self.counting_lease_reads(read_at_each)?;
            read.map_err(|failure| format!("{failure:?}"))?;

            match counts.iter().position(|reads| reads.covered == 0) {
                Some(at) => Err(format!("{} has acquired no lease within {SETTLE:?}", self.name(at))),
                None => Ok(()),
            }
        })
    }

    /// Returns the total time for which the leader's writes have waited for the holder with this member ID.
    pub(crate) fn lease_wait(&self, leader: usize, holder_id: u64) -> Result<Duration, String> {
        let metrics = Metrics::of_member(self.name(leader)).map_err(|error| error.to_string())?;
        // The sample exists only after the first wait.
        let seconds = metrics.value(&format!(r#"kvd_lease_wait_seconds_total{{holder="{holder_id}"}}"#));
        Ok(Duration::from_secs_f64(seconds.unwrap_or(0.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_counters_are_parsed() {
        let partial = format!("{COVERED_METRIC} 40\n");
        let complete = format!("{partial}{OTHER_METRIC} 3\n");

        assert_eq!(LeaseReads::parse(&Metrics(partial)), None);
        assert_eq!(LeaseReads::parse(&Metrics(complete)), Some(LeaseReads { covered: 40, other: 3 }));
    }

    #[test]
    fn restarted_member_counts_from_zero() {
        let earlier = LeaseReads { covered: 40, other: 3 };

        assert_eq!(LeaseReads { covered: 50, other: 4 }.since(earlier), LeaseReads { covered: 10, other: 1 });
        assert_eq!(LeaseReads { covered: 7, other: 5 }.since(earlier), LeaseReads { covered: 7, other: 5 });
    }

    #[test]
    fn half_of_the_reads_or_no_reads_are_too_few() {
        for (covered, other, is_enough) in [(51, 50, true), (50, 50, false), (0, 0, false)] {
            assert_eq!(LeaseReads { covered, other }.expect_most_covered().is_ok(), is_enough);
        }
    }
}
