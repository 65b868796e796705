//! Measures how much has been written to strings, which determines how old a result is.

use std::ops::AddAssign;
// These are standard types even in model checker builds, because they synchronize no other data.
use std::sync::atomic::{AtomicU64, Ordering};

use kvd_types::Collection;

/// The number and the sizes of a series of writes.
#[derive(Clone, Copy, Default)]
pub(super) struct Volume {
    pub(super) count: u64,
    /// The size of the plain results, each counted whole.
    pub(super) plain_bytes: u64,
    /// The length of the paged results.
    paged_bytes: u64,
    /// The size of the nodes that the paged results do not share with their bases.
    node_bytes: u64,
}

impl Volume {
    pub(super) fn of_plain(bytes: usize) -> Volume {
        Volume { count: 1, plain_bytes: bytes as u64, ..Volume::default() }
    }

    pub(super) fn of_pages(pages: &Collection) -> Volume {
        let node_bytes = (pages.node_bytes() - pages.inherited_bytes()) as u64;
        Volume { count: 1, plain_bytes: 0, paged_bytes: pages.len() as u64, node_bytes }
    }

    /// Returns the size that counts towards the retention.
    pub(super) fn whole_bytes(self) -> u64 {
        self.plain_bytes + self.paged_bytes
    }

    /// Returns the most memory that the results can keep allocated.
    pub(super) fn memory_bytes(self) -> u64 {
        self.plain_bytes + self.node_bytes
    }

    /// Returns the volume since `earlier`, which is empty if another thread has measured `earlier` after `self`.
    pub(super) fn since(self, earlier: Volume) -> Volume {
        Volume {
            count: self.count.saturating_sub(earlier.count),
            plain_bytes: self.plain_bytes.saturating_sub(earlier.plain_bytes),
            paged_bytes: self.paged_bytes.saturating_sub(earlier.paged_bytes),
            node_bytes: self.node_bytes.saturating_sub(earlier.node_bytes),
        }
    }
}

impl AddAssign for Volume {
    fn add_assign(&mut self, other: Volume) {
        self.count += other.count;
        self.plain_bytes += other.plain_bytes;
        self.paged_bytes += other.paged_bytes;
        self.node_bytes += other.node_bytes;
    }
}

/// The volume of all writes so far.
#[derive(Default)]
pub(super) struct TotalVolume([AtomicU64; 4]);

impl TotalVolume {
    pub(super) fn get(&self) -> Volume {
        // Relaxed: the values are only sizes.
        let [count, plain_bytes, paged_bytes, node_bytes] = self.0.each_ref().map(|sum| sum.load(Ordering::Relaxed));
        Volume { count, plain_bytes, paged_bytes, node_bytes }
    }

    pub(super) fn add(&self, Volume { count, plain_bytes, paged_bytes, node_bytes }: Volume) {
        for (sum, amount) in self.0.iter().zip([count, plain_bytes, paged_bytes, node_bytes]) {
            if amount > 0 {
                sum.fetch_add(amount, Ordering::Relaxed); // Relaxed: the values are only sizes
            }
        }
    }
}
