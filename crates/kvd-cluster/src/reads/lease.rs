//! Requests, grants and uses read leases. `leases` has the rules.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvd_engine::{Engine, Worker};
use kvd_failpoints::failpoint;
use kvd_platform::time_since_boot;
use kvd_types::{Database, Now};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{ReadContext, Reads};
use crate::error::ClusterError;
use crate::leases::{DURATION, Marks, USABLE};
use crate::net::peers::Kind;
use crate::protocol::wire::{LeaseGrant, PeerRequest, ResponseBody, TermReport};

/// The interval between the requests of a follower, whose lease starts up to two round trips after its request.
const FOLLOWER_PERIOD: Duration = Duration::from_millis(50);

const LEADER_PERIOD: Duration = Duration::from_millis(100);

/// A member stops renewing its lease when no read has wanted one for this long.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The reads of the process that have asked for a lease. Threads count on different cache lines.
static COUNTS: [Counts; 64] = [const { Counts { covered: AtomicU64::new(0), other: AtomicU64::new(0) } }; 64];

#[repr(align(64))]
struct Counts {
    covered: AtomicU64,
    other: AtomicU64,
}

/// Returns how many `lease` reads this process has answered under a lease, and how many have needed another member.
pub fn lease_reads() -> [u64; 2] {
    // Relaxed: the counts are only statistics.
    let sum =
        |select: fn(&Counts) -> &AtomicU64| COUNTS.iter().map(|counts| select(counts).load(Ordering::Relaxed)).sum();
    [sum(|counts| &counts.covered), sum(|counts| &counts.other)]
}

/// Proof that this member has every write that was visible anywhere before the proof was taken, except to the keys that it does
/// not cover. This includes changes of tokens, so authenticate a request afterwards.
#[derive(Clone, Copy)]
pub struct Lease<'a> {
    engine: &'a Engine,
    marks: &'a Marks,
    applied: u64,
}

impl Lease<'_> {
    /// Returns whether this member may read a key from its own data.
    #[inline]
    pub fn covers(&self, worker: &mut Worker, database: Database, key: &[u8]) -> bool {
        if self.marks.is_marked(key, self.applied) {
            return false;
        }

        // The leader's time can be anywhere between this member's and the limit.
        let limit_ms = self.marks.time_limit_ms();
        let is_time_uncertain = self.engine.has_expiries() && self.engine.readers_now().wall_ms() < limit_ms;
        !(is_time_uncertain && self.engine.expires_by(worker, database, key, Now::at(limit_ms)))
    }
}

impl Reads {
    /// Returns this member's lease if it has one, and has it renewed. The requests that use it must have arrived already.
    #[inline]
    pub fn lease(&self) -> Option<Lease<'_>> {
        let ReadContext { engine, applier, .. } = &*self.client.member;
        let leases = &applier.leases;
        leases.want();

        let applied = if leases.held.is_ahead() { leases.marks.applied() } else { None };
        applied.map(|applied| Lease { engine, marks: &leases.marks, applied })
    }

    /// Works like [`Reads::confirm`], but asks no other member while this member holds a lease.
    pub async fn confirm_by_lease(&self) -> Result<(), ClusterError> {
        let has_lease = self.lease().is_some();
        self.count_lease_reads(1, has_lease);
        if has_lease { Ok(()) } else { self.confirm().await }
    }

    /// Counts reads that have asked for a lease.
    #[inline]
    pub fn count_lease_reads(&self, count: usize, is_covered: bool) {
        let counts = &COUNTS[self.thread % COUNTS.len()];
        let counted = if is_covered { &counts.covered } else { &counts.other };
        counted.fetch_add(count as u64, Ordering::Relaxed); // Relaxed: the counts are only statistics
    }
}

/// Renews this member's lease while reads want one. Runs until it is aborted. Only the leader of a partition serves its reads.
pub(crate) async fn renew(member: Arc<ReadContext>, is_replica: bool) {
    let leases = &member.applier.leases;
    let mut renewals = JoinSet::new();
    loop {
        leases.wait_for_demand().await;
        let mut wanted = Instant::now();

        while wanted.elapsed() < IDLE_MAX {
            let is_leader = is_replica || member.applier.current_leadership().is_some();
            let member = Arc::clone(&member);
            // After a failure, reads take the way without a lease.
            renewals.spawn(async move {
                if is_leader { member.renew_as_leader().await } else { member.renew_as_follower().await }
            });

            sleep(if is_leader { LEADER_PERIOD } else { FOLLOWER_PERIOD }).await;
            while renewals.try_join_next().is_some() {}
            if leases.take_demand() {
                wanted = Instant::now();
            }
        }
    }
}

impl ReadContext {
    async fn renew_as_leader(&self) -> Option<()> {
        let sent = time_since_boot();
        self.collect_promises(self.log.id()).await?;
        self.applier.leases.held.extend(sent + USABLE);
        Some(())
    }

    async fn renew_as_follower(&self) -> Option<()> {
        let ReadContext { engine, applier, log, peers, .. } = self;
        let leases = &applier.leases;
        let (id, leader) = self.leader()?;
        let term = log.term();

        let sent = time_since_boot();
        leases.marks.keep_until(sent + DURATION);
        let request = PeerRequest::Lease(TermReport { member: log.id(), term });
        let response = peers.request((id, &leader), Kind::Lease, &request, DURATION).await;
        let Ok(ResponseBody::Lease(grant)) = response else { return None };
        let start = if failpoint!(LeaseCountsFromArrival) { time_since_boot() } else { sent };

        // Only this lease relies on this promise, so a request without a grant delays no election.
        leases.promises.make(term, start + DURATION).then_some(())?;
        applier.wait_applied(grant.last_index, USABLE).await;
        (applier.last_applied().index >= grant.last_index).then_some(())?;

        // The entries up to `last_index` may have arrived without being marked.
        leases.marks.note_leader_time(grant.clock_ms, sent, grant.limit_ms.max(applier.time.granted_ms()));
        if engine.has_expiries() {
            engine.tick_to(Now::at(grant.readers_ms));
        }
        leases.held.extend(start + USABLE);
        Some(())
    }

    /// Responds to a follower's request for a lease.
    pub(crate) async fn grant_lease(&self, TermReport { member, term }: TermReport) -> io::Result<ResponseBody> {
        let ReadContext { engine, applier, log, peers, .. } = self;
        let refusal = || io::Error::other("the member gets no lease at the moment");
        let is_eligible = applier.members().votes(member) && !peers.followers.has_lost_log(member);
        if !is_eligible || self.collect_promises(member).await != Some(term) {
            return Err(refusal());
        }

        let committed = log.committed().map_or(0, |committed| committed.index);
        let acknowledged = peers.followers.with(member, |follower| follower.acknowledged_index(term));
        if !applier.leases.holders.add(member, acknowledged, committed) {
            return Err(refusal());
        }

        // Each entry after this one waits for the new holder. The times are read first, so that they are not newer than it.
        let (clock_ms, limit_ms) = applier.time.leader_times().ok_or_else(refusal)?;
        let readers_ms = engine.readers_now().wall_ms();
        let last = if failpoint!(GrantNamesVisibleIndex) { Some(applier.last_applied()) } else { log.last() };
        let last_index = last.map_or(0, |last| last.index);
        Ok(ResponseBody::Lease(LeaseGrant { last_index, clock_ms, limit_ms, readers_ms }))
    }

    /// Responds to a leader's request to back a lease of its term.
    pub(crate) fn promise(&self, term: u64) -> io::Result<ResponseBody> {
        let is_made = self.log.term() <= term && self.applier.leases.promises.make(term, time_since_boot() + DURATION);
        is_made.then_some(ResponseBody::Done).ok_or_else(|| io::Error::other("the member backs no lease of that term"))
    }

    /// Has a quorum, which includes this leader and `holder`, back a lease that was requested before this call. Returns its term.
    async fn collect_promises(&self, holder: u64) -> Option<u64> {
        let ReadContext { applier, log, raft, peers, .. } = self;
        let term = applier.current_leadership()?.term;
        // A quorum of the applied members is enough only while the log has no later ones.
        let newest_members = *raft.server_metrics().borrow_watched().membership_config.log_id();
        if newest_members.is_some_and(|at| at.index() > applier.last_applied().index) {
            return None;
        }
        let members = applier.members();
        self.promise(term).ok()?;

        let mut promised = BTreeSet::from([log.id(), holder]);
        let others = members.peers.iter().filter(|(id, _)| members.votes(**id) && !promised.contains(id));
        let request = &PeerRequest::Promise(term);
        let ask = |(id, peer): (&u64, _)| {
            let id = *id;
            async move { (id, peers.request((id, peer), Kind::Lease, request, DURATION).await) }
        };
        let mut pending: FuturesUnordered<_> = others.map(ask).collect();

        while !members.is_quorum(&promised) {
            if let (id, Ok(ResponseBody::Done)) = pending.next().await? {
                promised.insert(id);
            }
        }
        Some(term)
    }
}
