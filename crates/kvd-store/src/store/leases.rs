//! Reads under a lease, which a member of an unpartitioned cluster serves without asking another member.

use kvd_cluster::Lease;
use kvd_rest::reads::Reads;
use kvd_types::{Command, Database};

use super::Store;
use crate::access::Access;

impl Store {
    /// Returns this member's lease, if it has one and `reads` may use it. The requests must have arrived before this call, and
    /// must be authenticated after it.
    #[inline]
    pub fn lease(&self, reads: Reads) -> Option<Lease<'_>> {
        let group = self.replicated().filter(|_| reads == Reads::Lease)?;
        if self.local().engine().has_expiries() && !self.is_follower() {
            group.member.cluster().advance_clock();
        }
        group.reads.lease()
    }

    /// Returns whether plain GETs of all these keys may read the visible data without a barrier, and counts them if so.
    #[inline]
    pub fn covers_gets(&self, lease: Lease<'_>, database: Database, keys: &[&[u8]]) -> bool {
        let is_covered = self.with_worker(|worker| keys.iter().all(|key| lease.covers(worker, database, key)));
        if is_covered {
            self.count_lease_reads(keys.len(), true);
        }
        is_covered
    }

    /// Returns whether a follower may serve a read of named keys without a read index. The read is counted in either case.
    pub fn is_read_leased(&self, access: &Access<'_>) -> bool {
        let lease = self.lease(Reads::Lease).filter(|_| !reports_durations(access));
        let mut is_covered = lease.is_some();
        if let Some(lease) = lease {
            self.with_worker(|worker| {
                access.each_key(&mut |database, key, _| is_covered = is_covered && lease.covers(worker, database, key));
            });
        }

        self.count_lease_reads(1, is_covered);
        is_covered
    }

    /// Counts reads that have asked for a lease.
    #[inline]
    pub fn count_lease_reads(&self, count: usize, is_covered: bool) {
        if let Some(group) = self.replicated() {
            group.reads.count_lease_reads(count, is_covered);
        }
    }
}

/// Returns whether the engine computes a duration for the reply, such as the TTL of a field. That needs the leader's exact time.
fn reports_durations(access: &Access<'_>) -> bool {
    let uses_clock =
        |command: &Command<'_>| matches!(command, Command::Operation(operation) if operation.properties.uses_clock);
    matches!(access, Access::Commands(commands) if commands.iter().any(uses_clock))
}
