//! A worker thread's handle to a replicated store. It adds the consistency barriers to a local store: a read waits until
//! this member has the requested revision, and a response waits until a quorum has stored its commit or confirmed the leader.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join};
use kvd_cluster::ClusterError;
use kvd_engine::Position;
use kvd_rest::reads::Reads;
use kvd_types::{Command, Revision};
use tokio::time::{Instant, interval_at, timeout};

use super::member::{LEADER_TIMEOUT, Member};
use crate::access::uses_ttl;
use crate::context::{CommandRef, Context, Executed, Receipt};
use crate::error::StoreError;
use crate::local::handle::Local;
use crate::local::storage::Storage;
use crate::local::transactions::TransactionKey;

/// The delay before `sync` retries after a failed attempt.
const SYNC_RETRY: Duration = Duration::from_millis(100);

/// One worker thread's handle to a member of a Raft group.
pub struct Replicated {
    pub local: Local,
    pub member: Arc<Member>,
    /// This thread's queue for read confirmations.
    pub(crate) reads: kvd_cluster::Reads,
    shared_confirmation: Option<Rc<dyn SharedConfirmation>>,
}

/// A cheaper way to confirm reads, which a replica shares with the other replicas on its node.
pub(crate) trait SharedConfirmation {
    /// Returns `true` if a quorum has confirmed the current leadership since this call. `false` proves nothing.
    fn confirm(&self) -> LocalBoxFuture<'_, bool>;
}

impl Replicated {
    pub fn new(worker: usize, storage: &Arc<Storage>, member: &Arc<Member>) -> Replicated {
        Replicated {
            local: Local::new(storage, None),
            member: Arc::clone(member),
            reads: member.cluster().reads_for_thread(worker + 1),
            shared_confirmation: None,
        }
    }

    pub(crate) fn confirmed_by(self, shared: Rc<dyn SharedConfirmation>) -> Replicated {
        Replicated { shared_confirmation: Some(shared), ..self }
    }

    /// Executes one command as a local store does. Its commit stays invisible until a quorum has stored it.
    pub fn execute<'a>(
        &'a self,
        cx: &'a Context<'_>,
        command: CommandRef<'a>,
    ) -> LocalBoxFuture<'a, Result<Executed, StoreError>> {
        Box::pin(async move {
            self.wait_for_revision(cx.reads).await?;
            if self.must_wait_for_clock(&command) {
                self.wait_for_clock().await;
            }
            self.local.execute(cx, command, Receipt { reads: cx.reads, ..self.receipt() }).await
        })
    }

    /// Commits an open transaction, and waits until a quorum has stored the commit.
    pub fn commit(&self, key: TransactionKey) -> LocalBoxFuture<'_, Result<Revision, StoreError>> {
        Box::pin(async move {
            self.wait_for_clock().await;
            let receipt = self.receipt();
            let outcome = self.local.commit(key).await?;
            self.barrier(Receipt { position: outcome.position, ..receipt }).await?;
            Ok(outcome.result.clone()?)
        })
    }

    /// Returns the receipt for a linearizable request that is about to use the store.
    pub fn receipt(&self) -> Receipt {
        Receipt { preceding: self.local.engine().last(), ..Receipt::new(self.member.leadership(), Reads::Linearizable) }
    }

    /// Waits until the response to which the receipt belongs may be sent.
    pub async fn barrier(&self, receipt: Receipt) -> Result<(), StoreError> {
        if self.local.engine().is_visible(receipt.position) {
            return self.confirm(receipt).await;
        }

        // A commit that was made after the request arrived proves the leadership when it commits. An earlier commit does not,
        // because the quorum may have stored it before another leader was elected.
        let visible = self.local.wait_reached(receipt.position);
        if receipt.position.revision() > receipt.preceding {
            return visible.await;
        }
        let (visible, confirmed) = Box::pin(join(visible, self.confirm(receipt))).await;
        visible.and(confirmed)
    }

    /// Confirms the leadership under which a request has read the store.
    async fn confirm(&self, receipt: Receipt) -> Result<(), StoreError> {
        if let Some(shared) = &self.shared_confirmation
            && receipt.reads == Reads::Linearizable
            && shared.confirm().await
            && receipt.leadership.is_some_and(|id| Some(id) == self.member.leadership())
        {
            return Ok(());
        }
        self.confirm_in_group(receipt).await
    }

    /// Confirms the leadership under which a request has read the store, with messages of this Raft group alone.
    pub(crate) async fn confirm_in_group(&self, receipt: Receipt) -> Result<(), StoreError> {
        let confirmed = match receipt.reads {
            Reads::Linearizable => self.reads.confirm().await,
            Reads::Lease => self.reads.confirm_by_lease().await,
            Reads::Local(_) => return Ok(()),
        };
        // If leadership was lost and regained, another leader may have changed the data in between.
        if confirmed.is_ok() && receipt.leadership.is_some() && receipt.leadership == self.member.leadership() {
            return Ok(());
        }
        // With a position, the request wrote something, or its response reflects this client's earlier writes.
        Err(if receipt.position == Position::NONE { StoreError::NoLeader } else { StoreError::OUTCOME_UNKNOWN })
    }

    /// Waits until this follower has applied every acknowledged write (Raft read index). Returns `false` if the read must go
    /// to the leader, which may be this member. Fails if no leader is found in time.
    pub async fn wait_read_index(&self) -> Result<bool, StoreError> {
        let catching_up = async {
            while let Some(leader) = self.member.remote_leader(false).await? {
                match self.reads.catch_up().await {
                    Ok(()) => return Ok(true),
                    Err(ClusterError::Members(_)) => break,
                    Err(_) => self.member.wait_leader_change_briefly(&leader).await,
                }
            }
            Ok(false)
        };
        timeout(LEADER_TIMEOUT, catching_up).await.unwrap_or(Err(StoreError::NoLeader))
    }

    /// Waits until this member has applied every log entry that was committed before the call, including token changes. A
    /// follower catches up with the leader, and the leader confirms its leadership. Without a quorum this never returns.
    pub fn sync(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let mut retries = interval_at(Instant::now() + SYNC_RETRY, SYNC_RETRY);
            loop {
                match self.wait_read_index().await {
                    Ok(true) => return,
                    Ok(false) if self.barrier(self.receipt()).await.is_ok() => return,
                    _ => retries.reset(),
                }
                retries.tick().await;
            }
        })
    }

    /// Returns whether the cluster's clock is paused, as it is while the cluster is idle.
    #[inline]
    pub fn is_clock_paused(&self) -> bool {
        self.member.cluster().needs_time_grant()
    }

    /// Returns whether a command may set a TTL while the cluster's clock is paused.
    #[inline]
    pub(crate) fn must_wait_for_clock(&self, command: &Command<'_>) -> bool {
        self.is_clock_paused() && uses_ttl(command, self.local.storage.default_ttl_ms.is_some())
    }

    /// Waits until the cluster's clock is running. Commands that set a TTL need this.
    pub async fn wait_for_clock(&self) {
        if self.is_clock_paused() {
            self.member.cluster().wait_time_grant().await;
        }
    }

    /// Waits until this member has the minimum revision that a local read asks for.
    pub(crate) async fn wait_for_revision(&self, reads: Reads) -> Result<(), StoreError> {
        match reads {
            Reads::Local(revision) if revision > self.local.engine().revision() => {
                let reached = Box::pin(timeout(LEADER_TIMEOUT, self.member.cluster().wait_visible(revision))).await;
                reached.map(drop).map_err(|_| StoreError::Behind(revision))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether a request failed without effect because this member lost its leadership or is closing. The request
    /// should then go to another replica.
    pub fn has_moved(&self, error: &StoreError) -> bool {
        error.is_no_leader() || self.local.storage.is_stopping() && matches!(&*error.code(), "closed" | "behind")
    }
}
