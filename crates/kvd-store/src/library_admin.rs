//! Reads and changes the function libraries in every mode. Both are linearizable, and a call never runs an older library than
//! the last acknowledged change:
//!
//! - **A standalone server** writes its file, and then uses the new libraries.
//! - **A cluster** replicates a compare-and-swap ([`LibraryHistory`](kvd_cluster::LibraryHistory)). A function runs on the
//!   leader, which has applied every acknowledged change.
//! - **With partitions,** the node group replicates the change, but a function runs on any node. A node therefore needs a lease,
//!   which it gets by catching up with the node group. A change is acknowledged when every node has caught up, or else when all
//!   earlier leases have ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use kvd_types::{Error, ReadOnly};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep_until, timeout};

use crate::access::Access;
use crate::audit::AuditSubject;
use crate::auth::authorize::Principal;
use crate::blocking;
use crate::error::StoreError;
use crate::libraries::Libraries;
use crate::libraries::catalog::{Catalog, LibraryChange, LibraryPolicy};
use crate::libraries::stored::replicated_text;
use crate::replicated::member::{LEADER_TIMEOUT, Member};
use crate::store::Store;

/// How long a node may call functions after it has started to catch up.
const LEASE: Duration = Duration::from_secs(2);

/// The allowance for clocks that run at different rates.
const LEASE_MARGIN: Duration = Duration::from_millis(200);

/// The reason why the libraries have not changed.
#[derive(Debug)]
pub enum LibraryError {
    /// The change is invalid. The text is that of a Redis error, without its code.
    Refused(String),
    Store(StoreError),
}

impl From<StoreError> for LibraryError {
    fn from(error: StoreError) -> LibraryError {
        LibraryError::Store(error)
    }
}

/// The origin of a change.
#[derive(Clone, Copy)]
pub struct LibraryOrigin<'a> {
    pub principal: &'a Principal,
    /// The name under which the request may write to a read-only store.
    pub writer: Option<&'a str>,
}

fn libraries_of(store: &Store) -> &Arc<Libraries> {
    &store.local().storage.libraries
}

/// Returns the current libraries. `store` must not be a replica, here and in the other functions of this module.
pub fn list_libraries<'a>(
    store: &'a Store,
    principal: &'a Principal,
) -> LocalBoxFuture<'a, Result<Arc<Catalog>, StoreError>> {
    Box::pin(async move {
        principal.check_permission(&Access::Transaction)?;
        confirm_libraries(store).await?;
        Ok(Arc::clone(&libraries_of(store).current()))
    })
}

/// Returns whether a call of this function must first wait for [`confirm_libraries`]. A missing function may be part of a change
/// that another node has already shown to the client.
pub fn must_confirm_function(store: &Store, name: &[u8]) -> bool {
    let libraries = libraries_of(store);
    store.node().is_some() && !(libraries.has_lease() && libraries.current().find(name).is_some())
}

/// Waits until this server has every change that was committed before the call, and renews its lease.
pub async fn confirm_libraries(store: &Store) -> Result<(), StoreError> {
    let started = Instant::now();
    timeout(LEADER_TIMEOUT, store.sync()).await.map_err(|_| StoreError::NoLeader)?;
    libraries_of(store).extend_lease(started + LEASE);
    Ok(())
}

/// Authorizes a change, has `prepare` produce it on a blocking thread, and applies it atomically and durably. The audit
/// line names `requested` if the change fails before its libraries are known.
pub fn change_libraries<'a>(
    store: &'a Store,
    origin: LibraryOrigin<'a>,
    requested: AuditSubject,
    prepare: Box<dyn FnOnce() -> Result<LibraryChange, String> + Send>,
) -> LocalBoxFuture<'a, Result<Arc<LibraryChange>, LibraryError>> {
    Box::pin(async move {
        origin.principal.authorize_unread(&Access::Libraries(&requested)).map_err(StoreError::from)?;
        let prepared = prepare_change(store, origin, prepare).await;
        let subject = match &prepared {
            Ok((LibraryChange::Add(libraries, policy), _)) => {
                loaded_libraries(libraries.iter().map(|library| &library.name), *policy)
            }
            _ => requested,
        };
        origin.principal.authorize(&Access::Libraries(&subject)).map_err(StoreError::from)?;

        let (change, lock) = prepared?;
        let change = Arc::new(change);
        match store.group() {
            None => change_locally(store, &change, lock).await?,
            Some(group) => {
                replicate(store, &group.member, &change).await?;
                drop(lock);
                wait_for_nodes(store).await;
            }
        }
        Ok(change)
    })
}

/// Returns the subject in the audit log of a change that loads the libraries with these names.
pub fn loaded_libraries(names: impl Iterator<Item = impl AsRef<[u8]>>, policy: LibraryPolicy) -> AuditSubject {
    let loaded = AuditSubject::list(names.map(|name| AuditSubject::named("library", name)));
    if policy == LibraryPolicy::Flush { AuditSubject::LIBRARIES.join("replaced by", &loaded) } else { loaded }
}

/// Takes the lock for changes, checks the access mode, and runs `prepare`.
async fn prepare_change(
    store: &Store,
    origin: LibraryOrigin<'_>,
    prepare: Box<dyn FnOnce() -> Result<LibraryChange, String> + Send>,
) -> Result<(LibraryChange, OwnedMutexGuard<()>), LibraryError> {
    let lock = Arc::clone(&libraries_of(store).changing).lock_owned().await;
    let mode = store.read_only(origin.principal).await?;
    if !ReadOnly::admits(mode.as_ref(), origin.writer) {
        return Err(StoreError::from(ReadOnly::refusal(mode.as_ref())).into());
    }

    // A blocking thread continues if the client goes away, so it must hold the lock.
    let (change, lock) = blocking::run(move |_| (prepare(), lock)).await?;
    Ok((change.map_err(LibraryError::Refused)?, lock))
}

async fn change_locally(
    store: &Store,
    change: &Arc<LibraryChange>,
    lock: OwnedMutexGuard<()>,
) -> Result<(), LibraryError> {
    let libraries = Arc::clone(libraries_of(store));
    let change = Arc::clone(change);
    let changing = blocking::run(move |_| {
        let _lock = lock;
        let Some(next) = libraries.current().apply(&change).map_err(LibraryError::Refused)? else { return Ok(()) };
        let failed = |error| StoreError::OUTCOME_UNKNOWN.explained(format!("cannot store the libraries: {error}"));
        Ok(libraries.store(next).map_err(failed)?)
    });
    changing.await?
}

/// Proposes a change until it has taken effect, or has become invalid.
async fn replicate(store: &Store, member: &Member, change: &Arc<LibraryChange>) -> Result<(), LibraryError> {
    // All attempts have the same ID, so it does not matter which of them succeeds.
    let id = fastrand::u64(..);
    let deadline = Instant::now() + LEADER_TIMEOUT;
    confirm_libraries(store).await?;
    let (mut catalog, mut history) = libraries_of(store).with_history();
    let mut failure = StoreError::NoLeader;

    loop {
        // In a later term, the sender may have given up, and `history` may contain the change that its client has made since.
        if member.cluster().has_forwarded_term_ended() || Instant::now() >= deadline {
            return Err(failure.into());
        }

        let change = Arc::clone(change);
        let encoding = blocking::run(move |_| {
            let next = catalog.apply(&change)?;
            Ok(replicated_text(next.as_ref().unwrap_or(&catalog)))
        });
        let text = encoding.await?.map_err(LibraryError::Refused)?;

        // A change without an effect is replicated too, so that no delayed proposal can win its comparison afterwards.
        // A later refusal does not resolve an unknown outcome.
        let proposed = member.change_entries(history.propose(id, &text)).await;
        if let Err(error) = proposed
            && !matches!(failure, StoreError::Engine(Error::OutcomeUnknown))
        {
            failure = error;
        }

        // Only the history shows the outcome: a committed proposal can lose its comparison, and a failed one can commit.
        confirm_libraries(store).await.map_err(|_| StoreError::OUTCOME_UNKNOWN)?;
        let base = history;
        (catalog, history) = libraries_of(store).with_history();
        if history.includes(id, &base).ok_or(StoreError::OUTCOME_UNKNOWN)? {
            return Ok(());
        }
    }
}

/// Waits until no node can call a function without the changes that have been committed.
async fn wait_for_nodes(store: &Store) {
    let Store::Partitioned(store) = store else { return };
    let leases_end = Instant::now() + LEASE + LEASE_MARGIN;
    if !store.let_nodes_catch_up().await {
        sleep_until(leases_end.into()).await;
    }
}
