//! What requests and answers wait for: that this server has what is to be read, that readers see what an answer tells of, and in
//! a cluster that no other member may have changed it.

use std::time::Duration;

use kvd_engine::Position;
use kvd_types::Error;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::response::Answer;
use tokio::time::{Instant, interval_at};

use super::{Executor, Withheld};
use crate::server::member::{Member, NoLeader};

/// The pause between two attempts of `sync`.
const SYNC_RETRY: Duration = Duration::from_millis(100);

impl Executor {
    /// Tells one time in which this member decides from the next. Between them another may have changed what was read before.
    pub(in crate::server) fn reign(&self) -> Option<u64> {
        self.shared.member().and_then(Member::reign)
    }

    fn reads_of(&self, member: &Member) -> &kvd_cluster::Reads {
        self.reads.get_or_init(|| member.reads_of(self.index))
    }

    /// Waits until readers see here whatever any member has answered before. Returns false where no other one leads.
    ///
    /// # Errors
    /// Nobody leads for a while.
    pub(in crate::server) async fn catches_up(&self) -> Result<bool, NoLeader> {
        match self.shared.member() {
            Some(member) => member.catches_up(self.reads_of(member)).await,
            None => Ok(false),
        }
    }

    /// Waits until this member has applied every log entry that was committed before the call, including token changes. A
    /// follower catches up with the leader, and the leader confirms its leadership. Without a quorum this never returns.
    pub(in crate::server) async fn sync(&self) {
        let Some(member) = self.shared.member() else { return };
        let mut retries = interval_at(Instant::now() + SYNC_RETRY, SYNC_RETRY);
        loop {
            let is_in_sync = match self.catches_up().await {
                Ok(true) => true,
                Ok(false) => member.confirm(self.reads_of(member), Reads::Linearizable, member.reign()).await.is_ok(),
                Err(NoLeader) => false,
            };
            if is_in_sync {
                return;
            }
            retries.reset();
            retries.tick().await;
        }
    }

    /// Whether the store's time stands, as that of an idle cluster does.
    #[inline]
    pub(in crate::server) fn lacks_time(&self) -> bool {
        self.shared.member().is_some_and(|member| member.cluster().lacks_time())
    }

    /// Waits until it goes on: for a command that goes by the time.
    pub(in crate::server) async fn has_time(&self) {
        if let Some(member) = self.shared.member().filter(|member| member.cluster().lacks_time()) {
            Box::pin(member.cluster().gets_time()).await;
        }
    }

    /// Waits until this server has what a read asks for.
    ///
    /// # Errors
    /// It does not come to that.
    pub(in crate::server) async fn has(&self, reads: Reads) -> Result<(), Problem> {
        let Reads::Local(revision) = reads else { return Ok(()) };
        let newest = self.shared.inside.engine()?.revision();
        match self.shared.member() {
            _ if revision <= newest => Ok(()),
            Some(member) if member.shows(revision).await => Ok(()),
            Some(_) => Err(Problem::behind(revision)),
            None => Err(Answer::default().refuse_whole(Error::FutureRevision { revision, newest })),
        }
    }

    /// Whether what was read since then was the newest. Only a member of a cluster has to ask others.
    #[inline]
    pub(in crate::server) async fn is_confirmed(&self, since: Option<u64>) -> bool {
        match self.shared.member() {
            None => true,
            Some(member) => member.confirm(self.reads_of(member), self.shared.reads, since).await.is_ok(),
        }
    }

    /// Waits until an answer at `position` may leave, for which the store was looked at from the reign `since` on. What the
    /// thread serves meanwhile does not wait.
    ///
    /// # Errors
    /// Why it must not.
    pub(in crate::server) async fn reached(
        &self,
        position: Position,
        reads: Reads,
        since: Option<u64>,
    ) -> Result<(), Withheld> {
        let engine = &self.shared.inside.opened().engine;
        match self.shared.member() {
            // What is decided from now on shows by itself that this member leads.
            Some(member) if engine.shows(position) => {
                member.confirm(self.reads_of(member), reads, since).await.map_err(|NoLeader| match position {
                    Position::NONE => Withheld::NoLeader,
                    // It has changed something, or tells of what this client has changed.
                    _ => Withheld::OutcomeUnknown,
                })
            }
            _ => self.answers.reach(engine, position).await.map_err(|_| Withheld::OutcomeUnknown),
        }
    }

    /// The same in HTTP's words.
    ///
    /// # Errors
    /// As `reached`.
    pub(in crate::server) async fn reach(
        &self,
        position: Position,
        reads: Reads,
        since: Option<u64>,
    ) -> Result<(), Problem> {
        self.reached(position, reads, since).await.map_err(|withheld| match withheld {
            Withheld::OutcomeUnknown => Problem::outcome_unknown(),
            Withheld::NoLeader => Problem::no_leader(),
        })
    }
}
