//! Keeps track of the connections that hold the most memory, for the statistics.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::Mutex;

use kvd_store::locked;

/// The number of connections that the statistics name.
const HOLDERS_MAX: usize = 10;

/// A connection's memory at its worker's latest sweep.
#[derive(Clone, Copy)]
pub(crate) struct Holder {
    pub(crate) address: Option<SocketAddr>,
    pub(crate) bytes: usize,
}

/// The largest holders of each worker.
pub(crate) struct Holders(Box<[Mutex<Vec<Holder>>]>);

impl Holders {
    pub(crate) fn new(workers: usize) -> Holders {
        Holders((0..workers).map(|_| Mutex::default()).collect())
    }

    pub(crate) fn publish(&self, worker: usize, holders: impl Iterator<Item = Holder>) {
        *locked(&self.0[worker]) = largest(holders);
    }

    pub(crate) fn largest(&self) -> Vec<Holder> {
        largest(self.0.iter().flat_map(|holders| locked(holders).clone()))
    }
}

fn largest(holders: impl Iterator<Item = Holder>) -> Vec<Holder> {
    let mut holders: Vec<_> = holders.filter(|holder| holder.bytes > 0).collect();
    holders.sort_unstable_by_key(|holder| Reverse(holder.bytes));
    holders.truncate(HOLDERS_MAX);
    holders.shrink_to_fit();
    holders
}
