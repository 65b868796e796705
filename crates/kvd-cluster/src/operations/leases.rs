//! Pauses the read leases, and reports on them.

use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_types::Now;

use crate::cluster::Cluster;
use crate::leases::LeasePause;

impl Cluster {
    /// Ends all leases, which takes up to 300 ms. A transfer of the leadership must begin with this, because the next leader
    /// would otherwise wait for them while requests are held back.
    pub fn pause_leases(&self) -> BoxFuture<'_, LeasePause> {
        Box::pin(self.applier.leases.promises.pause())
    }

    /// Returns the time from which a follower counts a remaining TTL, so that a read under a lease never reports too much.
    #[inline]
    pub fn time_for_ttls(&self, own: Now) -> Now {
        Now::at(self.applier.leases.marks.leader_time_ms().max(own.wall_ms()))
    }

    /// Returns how long this member's writes have waited for the lease of each other member, in total.
    pub fn lease_waits(&self) -> Vec<(u64, Duration)> {
        let members = self.applier.members();
        let others = members.ids().filter(|id| *id != self.id());
        others.map(|id| (id, self.applier.leases.holders.waited_for(id))).collect()
    }
}
