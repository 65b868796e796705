//! Consistency barriers. A read waits until this server has the requested revision. A response waits until its commit
//! is visible and, in a cluster, until leadership is confirmed.

use std::time::Duration;

use kvd_engine::Position;
use kvd_types::Error;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::ResponseBuilder;
use tokio::time::{Instant, interval_at};

use super::{BarrierError, Executor};
use crate::server::member::{Member, NoLeader};

/// The delay before `sync` retries after a failed attempt.
const SYNC_RETRY: Duration = Duration::from_millis(100);

impl Executor {
    /// Returns the current leadership ID, or `None` unless this server is a cluster's leader. If the ID changes,
    /// another leader may have modified the data in between.
    pub(in crate::server) fn leadership(&self) -> Option<u64> {
        self.shared.member().and_then(Member::leadership)
    }

    fn reads_of(&self, member: &Member) -> &kvd_cluster::Reads {
        self.reads.get_or_init(|| member.reads_of(self.index))
    }

    /// Waits until this follower has applied every acknowledged write (Raft read index). Returns `false` if the read
    /// must go to the leader, which may be this server. Fails if no leader is found in time.
    pub(in crate::server) async fn wait_read_index(&self) -> Result<bool, NoLeader> {
        match self.shared.member() {
            Some(member) => member.wait_read_index(self.reads_of(member)).await,
            None => Ok(false),
        }
    }

    /// Waits until this member has applied every log entry that was committed before the call, including token changes. A
    /// follower catches up with the leader, and the leader confirms its leadership. Without a quorum this never returns.
    pub(in crate::server) async fn sync(&self) {
        let Some(member) = self.shared.member() else { return };
        let mut retries = interval_at(Instant::now() + SYNC_RETRY, SYNC_RETRY);
        loop {
            let is_in_sync = match self.wait_read_index().await {
                Ok(true) => true,
                Ok(false) => {
                    member.confirm(self.reads_of(member), Reads::Linearizable, member.leadership()).await.is_ok()
                }
                Err(NoLeader) => false,
            };
            if is_in_sync {
                return;
            }
            retries.reset();
            retries.tick().await;
        }
    }

    /// Returns whether the cluster's clock is paused, as it is while the cluster is idle.
    #[inline]
    pub(in crate::server) fn is_clock_paused(&self) -> bool {
        self.shared.member().is_some_and(|member| member.cluster().needs_time_grant())
    }

    /// Waits until the cluster's clock is running. Commands that set a TTL need this.
    pub(in crate::server) async fn wait_for_clock(&self) {
        if let Some(member) = self.shared.member().filter(|member| member.cluster().needs_time_grant()) {
            Box::pin(member.cluster().wait_time_grant()).await;
        }
    }

    /// Waits until this server has the minimum revision that a local read asks for.
    pub(in crate::server) async fn wait_for_revision(&self, reads: Reads) -> Result<(), Problem> {
        let Reads::Local(revision) = reads else { return Ok(()) };
        let newest = self.shared.resources.engine()?.revision();
        match self.shared.member() {
            _ if revision <= newest => Ok(()),
            Some(member) if member.wait_for_revision(revision).await => Ok(()),
            Some(_) => Err(Problem::behind(revision)),
            None => Err(ResponseBuilder::default().request_error(Error::FutureRevision { revision, newest })),
        }
    }

    /// Confirms that the reads made under the leadership ID `since` were not stale. Always succeeds on a standalone
    /// server.
    #[inline]
    pub(in crate::server) async fn confirm_read(&self, since: Option<u64>) -> bool {
        match self.shared.member() {
            None => true,
            Some(member) => member.confirm(self.reads_of(member), self.shared.reads, since).await.is_ok(),
        }
    }

    /// Waits until a response that reflects `position` can be sent. `since` is the leadership ID from before the store
    /// was read.
    pub(in crate::server) async fn try_wait_visible(
        &self,
        position: Position,
        reads: Reads,
        since: Option<u64>,
    ) -> Result<(), BarrierError> {
        let engine = &self.shared.resources.opened().engine;
        match self.shared.member() {
            // A commit that is still pending needs no confirmation, because committing it proves leadership.
            Some(member) if engine.is_visible(position) => {
                member.confirm(self.reads_of(member), reads, since).await.map_err(|NoLeader| match position {
                    Position::NONE => BarrierError::NoLeader,
                    // The request wrote something, or its response reflects this client's earlier writes.
                    _ => BarrierError::OutcomeUnknown,
                })
            }
            _ => self.answers.wait_visible(engine, position).await.map_err(|_| BarrierError::OutcomeUnknown),
        }
    }

    /// Calls `try_wait_visible` and converts its error into an HTTP problem.
    pub(in crate::server) async fn wait_visible(
        &self,
        position: Position,
        reads: Reads,
        since: Option<u64>,
    ) -> Result<(), Problem> {
        self.try_wait_visible(position, reads, since).await.map_err(|withheld| match withheld {
            BarrierError::OutcomeUnknown => Problem::outcome_unknown(),
            BarrierError::NoLeader => Problem::no_leader(),
        })
    }
}
