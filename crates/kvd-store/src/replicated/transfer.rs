//! Planned transfers of the leadership. New requests wait while the requests in flight finish, so that no write has an unknown
//! outcome when the leader changes. If they take too long, the leader refuses their commits, and they continue on the next one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use kvd_cluster::{ClusterError, Leader};
use tokio::sync::{RwLockReadGuard, RwLockWriteGuard};
use tokio::time::{Instant, timeout};
use tracing::info;

use super::member::Member;
use crate::util::locked;

/// How long a transfer waits for the requests in flight, before and after it refuses their commits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a transfer waits for the replication of the commits that this member has made.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a transfer waits for this member's leadership to end, in election timeouts. Raft gives up sooner.
const STEP_DOWN_TIMEOUTS: u32 = 4;

/// A request's permission to use the leader. A transfer waits until it is dropped.
pub type Admission<'m> = RwLockReadGuard<'m, ()>;

/// Keeps new requests away from the leader until it is dropped.
pub(crate) struct Hold<'m> {
    member: &'m Member,
    is_refusing: bool,
    /// The lock is fair, so this future keeps new requests out even if it never completes.
    exclusive: MaybeDone<BoxFuture<'m, RwLockWriteGuard<'m, ()>>>,
}

impl Hold<'_> {
    /// Returns whether the requests in flight have finished within `duration`.
    pub(crate) async fn drain(&mut self, duration: Duration) -> bool {
        timeout(duration, &mut self.exclusive).await.is_ok()
    }

    /// Waits up to `duration` for the requests in flight. Then refuses the writes that have not committed, and waits until the
    /// others have their responses.
    pub(crate) async fn drain_or_refuse(&mut self, duration: Duration) {
        if self.drain(duration).await {
            return;
        }

        info!("requests have delayed the leadership transfer for {duration:?}, and will continue on the next leader");
        let engine = self.member.cluster().engine();
        self.set_refusing(true);

        // A leader that cannot replicate normally steps down. The requests then report that failure.
        if let Ok(Ok(_)) = timeout(REPLICATION_TIMEOUT, engine.reached(engine.newest_position())).await {
            self.drain(DRAIN_TIMEOUT).await;
        }
    }

    /// Transfers can overlap, so the engine refuses commits while any hold does.
    fn set_refusing(&mut self, is_refusing: bool) {
        if std::mem::replace(&mut self.is_refusing, is_refusing) == is_refusing {
            return;
        }

        let engine = self.member.cluster().engine();
        self.member.refusals.send_modify(|count| {
            *count = if is_refusing { *count + 1 } else { *count - 1 };
            if *count > 0 { engine.refuse_commits() } else { engine.accept_commits() }
        });
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.set_refusing(false);
    }
}

impl Member {
    /// Waits for any transfer in progress, and delays new transfers until the result is dropped.
    pub async fn admit(&self) -> Admission<'_> {
        self.admission.read().await
    }

    /// Works like [`Member::admit`], but returns `None` during a transfer.
    pub fn try_admit(&self) -> Option<Admission<'_>> {
        self.admission.try_read().ok()
    }

    /// Waits until a transfer refuses the writes in flight. Long work should then stop, because it must run again anyway.
    pub async fn wait_for_refusal(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.refusals.subscribe().wait_for(|count| *count > 0).await;
    }

    /// Prepares a transfer. New requests wait from the first call of a method of the result.
    pub(crate) fn hold(&self) -> Hold<'_> {
        Hold { member: self, is_refusing: false, exclusive: maybe_done(self.admission.write().boxed()) }
    }

    /// Transfers the leadership to member `to`, or to any member. Returns once this member is no longer the leader.
    pub(crate) async fn hand_over(&self, to: Option<u64>) -> Result<(), ClusterError> {
        let _pause = self.cluster().pause_leases().await;
        let mut hold = self.hold();
        hold.drain_or_refuse(DRAIN_TIMEOUT).await;

        *locked(&self.transfer_begun) = Some(Instant::now());
        if let Err(error) = self.start_transfer(to).await {
            *locked(&self.transfer_begun) = None;
            return Err(error);
        }

        let step_down_timeout = STEP_DOWN_TIMEOUTS * self.cluster().election_timeout();
        let stepped_down = timeout(step_down_timeout, self.wait_leader_change(None)).await;
        stepped_down.map_err(|_| ClusterError::Members("this member is still the leader".to_owned()))
    }

    /// Transfers the leadership if this member has it, and more members can reach another voter.
    pub(crate) async fn transfer_to_better_connected(&self) -> Result<(), ClusterError> {
        let Some(next) = self.cluster().better_connected_voter() else { return Ok(()) };
        self.cluster().span().in_scope(|| {
            info!("transferring the leadership to {}, because this member has more broken links", next.address);
        });
        self.hand_over(Some(next.id)).await
    }

    async fn start_transfer(&self, to: Option<u64>) -> Result<(), ClusterError> {
        let cluster = Arc::clone(self.cluster());
        let starting = self.runtime().spawn(async move {
            match to {
                Some(id) => cluster.transfer(id).await,
                None if cluster.transfer_leadership().await => Ok(()),
                None => Err(ClusterError::Members("no other member can become the leader".to_owned())),
            }
        });
        starting.await.unwrap_or_else(|error| Err(ClusterError::Stopped(error.to_string())))
    }

    /// Transfers the leadership if this member has it, so that clients do not have to wait for an election timeout.
    pub async fn transfer_leadership(&self) {
        if !self.cluster().is_leader() || self.hand_over(None).await.is_err() {
            return;
        }

        // If the transfer does not complete, the other members hold a normal election.
        let mut leader = self.cluster().watch_leader();
        let has_successor = leader.wait_for(|leader| matches!(leader, Leader::Remote(_)));
        let _ = timeout(self.cluster().election_timeout(), has_successor).await;
    }
}
