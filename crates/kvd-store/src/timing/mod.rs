//! Measures how long fsyncs, Raft commits and snapshots take. The histograms belong to the process, so a node's replicas share
//! them, and their counts do not fall when a replica moves away.

mod disk;
mod histogram;

use std::sync::atomic::AtomicU64;

pub(crate) use self::disk::open_timed_disk;
pub use self::histogram::{Distribution, Histogram, micros};

/// The duration of each fsync of a journal segment.
pub static FSYNCS: Histogram = Histogram::new();

/// The time from proposing a batch of commits until a quorum has stored it and the leader has applied it.
pub static RAFT_COMMITS: Histogram = Histogram::new();

/// The number of batches that were proposed while an earlier batch of the same Raft group was in flight.
pub static OVERLAPPING_BATCHES: AtomicU64 = AtomicU64::new(0);

/// The duration of each successful snapshot.
pub static SNAPSHOTS: Histogram = Histogram::new();
