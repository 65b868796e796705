//! The access mode: read-write, or read-only with an optional writer.
//!
//! A change is a *fence*: once it has succeeded, every write that the previous mode admitted is visible or will never commit.
//!
//! - **One engine** checks the mode at the commit point, under the sequencer lock. The change sets the mode under that lock,
//!   and then waits until the newest commit is visible.
//! - **A Raft group** replicates the mode, and each member passes it to its engine when it applies the entry. The leader then
//!   waits for its newest commit, and the change fails if its leadership has ended. A later leader applies the entry before it
//!   executes a write, and an earlier leader can no longer commit.
//! - **Partitions** each change their mode as a Raft group. A decided cross-partition write must complete in every mode, so its
//!   coordinator checks the modes that the partitions reported under the write's locks. The change finally locks all
//!   partitions once, which waits for the writes that saw the previous mode.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::LocalBoxFuture;
use kvd_types::ReadOnly;

use super::Store;
use crate::access::Access;
use crate::audit::AuditSubject;
use crate::auth::authorize::Principal;
use crate::error::StoreError;
use crate::partitioned::rpc::WirePrincipal;
use crate::{blocking, partitioned};

impl Store {
    /// Returns the access mode, which is `None` for a read-write store.
    pub fn read_only<'a>(
        &'a self,
        principal: &'a Principal,
    ) -> LocalBoxFuture<'a, Result<Option<ReadOnly>, StoreError>> {
        Box::pin(async move {
            principal.check_permission(&Access::Stats)?;
            match self {
                Store::Local(local) => Ok(local.engine().read_only().map(Arc::unwrap_or_clone)),
                Store::Replicated(replicated) => Ok(replicated.read_only().await?.map(Arc::unwrap_or_clone)),
                Store::Partitioned(store) => partitioned::access::read_only(store).await,
            }
        })
    }

    /// Returns the access mode of this server's engine, without confirming it with a quorum.
    pub fn local_access_mode(&self) -> Option<Arc<ReadOnly>> {
        self.local().engine().read_only()
    }

    /// Changes the access mode. After a failure, the mode may have changed in a part of the store.
    pub fn set_read_only<'a>(
        &'a self,
        principal: &'a Principal,
        mode: Option<ReadOnly>,
    ) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            principal.check_permission(&Access::Control("set access mode", &AuditSubject::STORE))?;

            let changed = match self {
                Store::Local(local) => {
                    let storage = Arc::clone(&local.storage);
                    let stored = blocking::run(move |_| storage.access_file.set(&storage.engine, mode)).await?;
                    match stored {
                        Ok(()) => local.wait_reached(local.engine().newest_position()).await,
                        Err(error) => {
                            Err(StoreError::OUTCOME_UNKNOWN.explained(format!("cannot store the mode: {error}")))
                        }
                    }
                }
                Store::Replicated(replicated) => replicated.set_read_only(mode.as_ref()).await,
                Store::Partitioned(store) => {
                    // The partitions have other terms, so they cannot detect that the sender of this request has given up.
                    let nodes = &store.node.cluster;
                    if nodes.forwarded_term().is_some()
                        && (!self.confirm_leadership().await || nodes.has_forwarded_term_ended())
                    {
                        return Err(StoreError::NoLeader);
                    }

                    // The change waits for partitions without a leader, and must not reach them after the term has ended.
                    let mut change =
                        pin!(partitioned::access::set_read_only(store, WirePrincipal::of(principal), mode.as_ref()));
                    let changed = poll_fn(|context| {
                        if nodes.has_forwarded_term_ended() {
                            return Poll::Ready(Err(StoreError::OUTCOME_UNKNOWN));
                        }
                        change.as_mut().poll(context)
                    });
                    changed.await
                }
            };

            // Wait for a change of the function libraries that this server has already admitted.
            drop(self.local().storage.libraries.changing.lock().await);

            changed.map_err(|error| {
                // The sender would repeat a request that lacked a leader, but some partitions may have changed already.
                let is_outdated =
                    matches!(self, Store::Partitioned(store) if store.node.cluster.has_forwarded_term_ended());
                let error = if is_outdated { StoreError::OUTCOME_UNKNOWN } else { error };

                let message = format!("the change of the access mode may be incomplete, so repeat it: {error}");
                error.explained(message)
            })
        })
    }
}
