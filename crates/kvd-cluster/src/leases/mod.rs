//! Read leases, with which any member answers a read from its own memory, and never with stale data while the clocks run.
//! `reads::lease` exchanges the messages, and `docs/decisions/0043-read-leases.md` gives the reasons.
//!
//! 1. A lease lasts [`DURATION`] from the moment at which its request was sent, less a margin for drift.
//! 2. A grant names the leader's last entry, and counts once the holder has applied that entry.
//! 3. The leader applies an entry only when each holder has acknowledged it, or that holder's lease has ended.
//! 4. A holder marks the keys of an entry before it acknowledges the entry. Its lease does not cover a marked key.
//! 5. A quorum backs each lease. Its members promise to acknowledge no entry of a later term until the lease has ended.
//! 6. A promise for another term never replaces a running one.
//! 7. A new leader applies no entry until its own promise has ended, so no member leads with the lease of a follower.
//!
//! All times are those of [`time_since_boot`], which also runs while the machine is suspended.
//!
//! | Module | Rules |
//! |---|---|
//! | `holders` | 3, and which followers get a lease |
//! | `marks` | 4, and the same for keys that expire |
//! | `promises` | 5 to 7 |

mod holders;
mod marks;
mod promises;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvd_platform::time_since_boot;
use tokio::sync::Notify;

use self::holders::Holders;
pub(crate) use self::marks::Marks;
pub use self::promises::LeasePause;
use self::promises::Promises;

/// How long the other members respect a lease. It is not a setting, because unequal values would allow stale reads.
pub(crate) const DURATION: Duration = Duration::from_millis(300);

/// How long its holder uses a lease. The rest of [`DURATION`] allows for a clock that runs a tenth slower.
pub(crate) const USABLE: Duration = Duration::from_millis(270);

/// A member's part in all leases of its Raft group.
#[derive(Default)]
pub(crate) struct Leases {
    /// The end of this member's own lease.
    pub(crate) held: Deadline,
    pub(crate) marks: Marks,
    pub(crate) holders: Holders,
    pub(crate) promises: Promises,
    is_wanted: AtomicBool,
    wanted: Notify,
}

impl Leases {
    /// Records that a read would use a lease.
    #[inline]
    pub(crate) fn want(&self) {
        // Relaxed: the flag guards no other data. The load keeps its cache line shared between the workers.
        if !self.is_wanted.load(Ordering::Relaxed) {
            self.is_wanted.store(true, Ordering::Relaxed); // Relaxed: as above
            self.wanted.notify_one();
        }
    }

    /// Returns whether a read has wanted a lease since the previous call.
    pub(crate) fn take_demand(&self) -> bool {
        self.is_wanted.swap(false, Ordering::Relaxed) // Relaxed: the flag guards no other data
    }

    pub(crate) async fn wait_for_demand(&self) {
        while !self.take_demand() {
            self.wanted.notified().await;
        }
    }
}

/// A time that only moves forward, and that threads share. It starts in the past.
#[derive(Default)]
pub(crate) struct Deadline(AtomicU64);

impl Deadline {
    pub(crate) fn extend(&self, until: Duration) {
        self.0.fetch_max(until.as_nanos() as u64, Ordering::SeqCst); // SeqCst: pairs with the load in `is_ahead`
    }

    /// Reads no clock if the deadline was never set, so a cluster without leases pays one load.
    #[inline]
    pub(crate) fn is_ahead(&self) -> bool {
        let until_ns = self.0.load(Ordering::SeqCst); // SeqCst: pairs with the update in `extend`
        until_ns > 0 && time_since_boot() < Duration::from_nanos(until_ns)
    }
}
