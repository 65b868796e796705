//! Reads the members' Prometheus counters, and sums them over a round.
//!
//! The counters restart with their processes, so they are polled throughout a round. The events between a member's last poll
//! and its exit are not counted.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::AddAssign;
use std::str::FromStr;
use std::time::Duration;

use crate::clients::RoundContext;
use crate::leases::LeaseReads;
use crate::overlap::Batches;
use crate::time::pass;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which a poll of a paused or isolated member is abandoned.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The text of one server's `/metrics`.
pub(crate) struct Metrics(pub(crate) String);

impl Metrics {
    pub(crate) fn of_member(member: Ipv4Addr) -> io::Result<Metrics> {
        Metrics::fetch(SocketAddr::from((member, 7480)))
    }

    /// Reads the metrics from the address of a server's REST API.
    pub(crate) fn fetch(address: SocketAddr) -> io::Result<Metrics> {
        let mut stream = TcpStream::connect_timeout(&address, POLL_TIMEOUT)?;
        stream.set_read_timeout(Some(POLL_TIMEOUT))?;
        let request = format!("GET /metrics HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", address.ip());
        stream.write_all(request.as_bytes())?;

        let response = io::read_to_string(stream)?;
        if !response.starts_with("HTTP/1.1 200") {
            return Err(io::Error::other(format!("expected metrics, found {:?}", response.lines().next())));
        }
        Ok(Metrics(response))
    }

    /// Returns the value of the sample that has this name, including its labels.
    pub(crate) fn value<T: FromStr>(&self, name: &str) -> Option<T> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }
}

/// The counters that show whether a round has tested what it should.
#[derive(Clone, Copy, Default)]
pub(crate) struct Counters {
    pub(crate) batches: Batches,
    pub(crate) lease_reads: LeaseReads,
}

impl AddAssign for Counters {
    fn add_assign(&mut self, other: Counters) {
        self.batches += other.batches;
        self.lease_reads += other.lease_reads;
    }
}

/// Sums the increases of a member's counters until the round is over.
pub(crate) fn count(context: &RoundContext, member: Ipv4Addr) -> Counters {
    let mut total = Counters::default();
    let mut previous = None;

    while !context.is_over() {
        // A member does not respond while it is down or paused. Earlier releases lack some of the counters.
        if let Ok(metrics) = Metrics::of_member(member) {
            let current = Counters {
                batches: Batches::parse(&metrics).unwrap_or_default(),
                lease_reads: LeaseReads::parse(&metrics).unwrap_or_default(),
            };
            let earlier = previous.replace(current).unwrap_or(current);
            total.batches += current.batches.since(earlier.batches);
            total.lease_reads += current.lease_reads.since(earlier.lease_reads);
        }
        pass(POLL_INTERVAL);
    }
    total
}
