//! Planned transfers of the leadership. New requests wait while the requests in flight finish, so that no write has an unknown
//! outcome when the leader changes.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kvd_cluster::{ClusterError, Leader};
use tokio::sync::RwLockReadGuard;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::member::Member;
use crate::util::locked;

/// How long a transfer waits for the requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a transfer waits for this member's leadership to end, in election timeouts. Raft gives up sooner.
const STEP_DOWN_TIMEOUTS: u32 = 4;

/// A request's permission to use the leader. A transfer waits until it is dropped.
pub type Admission<'m> = RwLockReadGuard<'m, ()>;

impl Member {
    /// Waits for any transfer in progress, and delays new transfers until the result is dropped.
    pub async fn admit(&self) -> Admission<'_> {
        self.admission.read().await
    }

    /// Works like [`Member::admit`], but returns `None` during a transfer.
    pub fn try_admit(&self) -> Option<Admission<'_>> {
        self.admission.try_read().ok()
    }

    /// Transfers the leadership to member `to`, or to any member. Returns once this member is no longer the leader.
    pub(crate) async fn hand_over(&self, to: Option<u64>) -> Result<(), ClusterError> {
        // The lock is fair, so this future keeps new requests out even if it never completes.
        let mut exclusive = pin!(self.admission.write());
        let drained = timeout(DRAIN_TIMEOUT, &mut exclusive).await;
        if drained.is_err() {
            warn!("transferring the leadership although requests have been running for {DRAIN_TIMEOUT:?}");
        }

        *locked(&self.transfer_begun) = Some(Instant::now());
        if let Err(error) = self.start_transfer(to).await {
            *locked(&self.transfer_begun) = None;
            return Err(error);
        }

        let step_down_timeout = STEP_DOWN_TIMEOUTS * self.cluster().election_timeout();
        let stepped_down = timeout(step_down_timeout, self.wait_leader_change(None)).await;
        stepped_down.map_err(|_| ClusterError::Members("this member is still the leader".to_owned()))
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
