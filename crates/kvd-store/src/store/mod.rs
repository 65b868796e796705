//! The interface through which both protocols use the store. Every method that takes a principal authorizes its request.
//!
//! A request takes these steps:
//!
//! 1. [`Store::route`] decides where it runs. If that is a partition, [`Store::forward`] repeats the next steps on the
//!    partition's leader.
//! 2. [`Store::execute`] authorizes it and runs it in the engine.
//! 3. [`Store::barrier`] waits until its response may be sent.
//!
//! | Module | Purpose |
//! |---|---|
//! | `transactions` | Open transactions, and procedures such as scripts |
//! | `bulk` | Listing, watching, exporting, importing and deleting many keys |
//! | `access_mode` | Making the store read-only |
//! | `routing` | Routing and forwarding requests, reading under a lease, and serving other nodes |

mod access_mode;
pub(crate) mod bulk;
pub(crate) mod routing;
mod transactions;

use std::rc::Rc;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvd_engine::{Engine, Found, Position, Worker};
use kvd_rest::body::StatsAnswer;
use kvd_rest::reads::Reads;
use kvd_types::{Command, Database, Epoch, Error, Key, Limits, Now, Reply, Revision};

use crate::access::Access;
use crate::auth::authenticate::AuthCache;
use crate::auth::authorize::{Denied, Principal};
use crate::backend::Backend;
use crate::connections::Connections;
use crate::context::{CommandRef, Context, Executed, Receipt};
use crate::error::StoreError;
use crate::local::handle::{Local, check_transaction, stored_bytes};
use crate::local::wait_queue::WaitQueue;
use crate::partitioned::gets::Gets;
use crate::partitioned::router::Partitioned;
use crate::replicated::handle::Replicated;

/// One worker thread's handle to the store.
#[derive(Clone)]
pub enum Store {
    Local(Rc<Local>),
    Replicated(Rc<Replicated>),
    Partitioned(Rc<Partitioned>),
}

impl Store {
    /// Creates the handle for the worker thread with this index.
    pub fn new(worker: usize, connections: &Arc<Connections>, backend: &Backend, auth: &Rc<AuthCache>) -> Store {
        let Some(member) = &backend.member else {
            return Store::Local(Rc::new(Local::new(&backend.storage, Some(connections))));
        };
        let replicated = Replicated::new(worker, &backend.storage, member);
        match &backend.node {
            None => Store::Replicated(Rc::new(replicated)),
            Some(node) => Store::Partitioned(Rc::new(Partitioned::new(worker, node, replicated, auth))),
        }
    }

    /// Returns the local store at the bottom of this one. On a partitioned node it has no keys.
    #[inline]
    pub(crate) fn local(&self) -> &Local {
        match self {
            Store::Local(local) => local,
            Store::Replicated(replicated) => &replicated.local,
            Store::Partitioned(partitioned) => &partitioned.nodes.local,
        }
    }

    /// Returns the Raft group that replicates this store's keys, if exactly one does.
    #[inline]
    pub(crate) fn replicated(&self) -> Option<&Replicated> {
        if let Store::Replicated(replicated) = self { Some(replicated) } else { None }
    }

    /// Returns the Raft group that replicates this store's tokens, if any.
    pub(crate) fn group(&self) -> Option<&Replicated> {
        if let Store::Partitioned(partitioned) = self { Some(&partitioned.nodes) } else { self.replicated() }
    }

    /// Authorizes and executes one command, directly or in an open transaction.
    pub async fn execute(&self, cx: &Context<'_>, command: CommandRef<'_>) -> Result<Executed, StoreError> {
        cx.principal.authorize(&Access::Commands(slice::from_ref(&command)))?;
        match self {
            Store::Local(local) => {
                if let Reads::Local(revision) = cx.reads {
                    local.check_revision(revision)?;
                }
                local.execute(cx, command, Receipt::new(None, cx.reads)).await
            }
            // These futures are boxed, so they do not add to the size of every request on a standalone server.
            Store::Replicated(replicated) => replicated.execute(cx, command).await,
            Store::Partitioned(partitioned) => partitioned.execute(cx, &command).await,
        }
    }

    /// Returns whether [`Store::execute`] would pass a command to the engine at once, without an error or a wait. The command may
    /// then use [`Store::execute_each`], which checks only the permissions. A denial is not written to the audit log.
    #[inline]
    pub fn can_start(&self, principal: &Principal, limits: &Limits, reads: Reads, command: &Command<'_>) -> bool {
        let is_behind = matches!(reads, Reads::Local(revision) if revision > self.revision());

        !is_behind
            && principal.check_permission(&Access::Commands(slice::from_ref(command))).is_ok()
            && check_transaction(limits, command).is_ok()
            && !self.replicated().is_some_and(|replicated| replicated.must_wait_for_clock(command))
    }

    /// Returns whether [`Store::execute_each`] and [`Store::get_many`] can be used, because the keys are on this server.
    #[inline]
    pub fn has_keys(&self) -> bool {
        !matches!(self, Store::Partitioned(_))
    }

    /// Authorizes a client's pipelined commands together, and executes them in order without waiting. Reads see the client's
    /// writes up to `unacknowledged`. `each` receives each result and the position for its receipt.
    ///
    /// Execution stops after a command that [is postponed](Error::is_postponed). The caller must pass that command to
    /// [`Store::execute`], and then submit the remaining commands again.
    #[inline]
    pub fn execute_each(
        &self,
        principal: &Principal,
        commands: &[Command<'_>],
        unacknowledged: Position,
        each: impl FnMut(Result<Reply, Error>, Position),
    ) -> Result<(), Denied> {
        debug_assert!(self.has_keys());
        principal.authorize(&Access::Commands(commands))?;
        self.local().execute_each(commands, unacknowledged, each);
        Ok(())
    }

    /// Authorizes plain GETs together, and looks up each key in the visible state. This allocates nothing.
    #[inline]
    pub fn get_many(
        &self,
        principal: &Principal,
        database: Database,
        keys: &[&[u8]],
        mut each: impl FnMut(Option<Found<'_>>),
    ) -> Result<(), Denied> {
        debug_assert!(self.has_keys());
        principal.authorize(&Access::Get(database, keys))?;
        let local = self.local();
        local.note_read();
        local.with_worker(|worker| local.engine().get_many_in(worker, database, keys, |_, found| each(found)));
        Ok(())
    }

    /// Executes up to [`GETS_MAX`](crate::GETS_MAX) plain GETs in a partitioned store, and waits until their results may be sent.
    /// Returns `None` if the GETs must be routed like other requests.
    pub async fn get_in_partitions(
        &self,
        principal: &Principal,
        database: Database,
        keys: &[&[u8]],
        reads: Reads,
    ) -> Option<Vec<Option<Bytes>>> {
        principal.check_permission(&Access::Get(database, keys)).ok()?;
        Gets(self.partitioned()).get_many(principal, database, keys, reads).await
    }

    /// Like [`Store::get_in_partitions`], for one key that this node can serve. Returns the whole reply, with the epoch and the
    /// time of the key's partition.
    pub async fn get_in_partition(
        &self,
        principal: &Principal,
        key: &Key<'_>,
        reads: Reads,
    ) -> Option<(Reply, Epoch, Now)> {
        principal.check_permission(&Access::Get(key.database(), &[key.as_bytes()])).ok()?;
        Gets(self.partitioned()).get(key, reads).await
    }

    /// Returns the receipt for a request that is about to use the store. The caller adds the position afterwards.
    #[inline]
    pub fn receipt(&self, reads: Reads) -> Receipt {
        match self.replicated() {
            Some(group) => Receipt { reads, ..group.receipt() },
            None => Receipt::new(None, reads),
        }
    }

    /// Waits until the response to which the receipt belongs may be sent: its commit is visible and in the journal and, in a
    /// cluster, a quorum has stored the commit or confirmed the leader.
    pub async fn barrier(&self, receipt: Receipt) -> Result<(), StoreError> {
        match self {
            Store::Local(local) => local.wait_reached(receipt.position).await,
            Store::Replicated(replicated) => replicated.barrier(receipt).await,
            // A partition passes its own barrier before it releases its latches and returns a result.
            Store::Partitioned(_) => Ok(()),
        }
    }

    /// Returns whether `position` is visible to readers.
    #[inline]
    pub fn is_visible(&self, position: Position) -> bool {
        self.local().engine().is_visible(position)
    }

    /// Returns whether the barrier has no commit to wait for at `position`.
    #[inline]
    pub fn is_reached(&self, position: Position) -> bool {
        self.local().engine().is_reached(position)
    }

    /// Returns whether even a read must pass the barrier.
    #[inline]
    pub fn confirms_reads(&self) -> bool {
        self.replicated().is_some()
    }

    /// Returns whether a request that sets an expiry must first call [`Store::wait_for_clock`]. A cluster pauses its clock
    /// while it is idle.
    #[inline]
    pub fn is_clock_paused(&self) -> bool {
        self.replicated().is_some_and(Replicated::is_clock_paused)
    }

    pub async fn wait_for_clock(&self) {
        if let Some(replicated) = self.replicated() {
            replicated.wait_for_clock().await;
        }
    }

    /// Waits until this server has applied every token change that was committed before the call. Without a quorum this never
    /// returns.
    pub async fn sync(&self) {
        if let Some(group) = self.group() {
            group.sync().await;
        }
    }

    /// Returns whether a quorum confirms that this server leads its cluster, or the node group of a partitioned store.
    pub async fn confirm_leadership(&self) -> bool {
        match self.group() {
            Some(group) => group.barrier(group.receipt()).await.is_ok(),
            None => false,
        }
    }

    /// Authorizes a request that reads the engine directly, such as a scan, and returns the engine.
    pub fn engine(&self, principal: &Principal, access: &Access<'_>) -> Result<&Engine, Denied> {
        self.local().note_read();
        principal.authorize(access).map(|()| self.local().engine())
    }

    /// Calls `work` with this thread's worker for the engine.
    pub fn with_worker<R>(&self, work: impl FnOnce(&mut Worker) -> R) -> R {
        self.local().with_worker(work)
    }

    pub fn wait_queue(&self) -> &WaitQueue {
        &self.local().storage.wait_queue
    }

    /// Returns the size of a key's value, to estimate the size of a response.
    pub fn value_bytes(&self, key: &Key<'_>) -> usize {
        self.with_worker(|worker| stored_bytes(self.local().engine(), worker, key))
    }

    #[inline]
    pub fn epoch(&self) -> Epoch {
        self.local().engine().epoch()
    }

    /// Returns the latest visible revision.
    #[inline]
    pub fn revision(&self) -> Revision {
        self.local().engine().revision()
    }

    /// Returns the current time, for responses that include expiry times.
    #[inline]
    pub fn now(&self) -> Now {
        let now = self.local().storage.now();
        match self.replicated() {
            Some(group) if self.is_follower() => group.member.cluster().time_for_ttls(now),
            _ => now,
        }
    }

    /// Returns the reply to TIME. On a standalone server, no stream ID that is generated later precedes it.
    pub fn system_time(&self) -> Duration {
        self.local().storage.system_time()
    }

    /// Returns the time from which the latest commands counted their TTLs. It can be slightly older than [`Store::now`].
    #[inline]
    pub fn command_time(&self) -> Now {
        self.local().engine().now()
    }

    /// Returns whether a request may set an expiry.
    pub fn uses_ttl(&self, access: &Access<'_>) -> bool {
        access.uses_ttl(self.local().storage.default_ttl_ms.is_some())
    }

    /// Returns the maximum memory that a single write may use, in bytes.
    pub fn write_bytes_max(&self) -> u64 {
        self.local().engine().write_bytes_max()
    }

    /// Returns the statistics of this server's store, which spans all reachable nodes if it has partitions. The fields that
    /// describe the process are left empty.
    pub async fn stats(&self) -> StatsAnswer {
        self.stats_with_uncounted().await.0
    }

    /// Like [`Store::stats`], but also returns the IDs of the other members whose operations the statistics lack.
    pub async fn stats_with_uncounted(&self) -> (StatsAnswer, Vec<u64>) {
        match self {
            Store::Partitioned(partitioned) => partitioned.stats().await,
            _ => {
                let cluster = self.group().map(|group| group.member.cluster());
                let others = cluster.into_iter().flat_map(|cluster| {
                    cluster.members().into_iter().map(|member| member.id).filter(move |id| *id != cluster.id())
                });
                (self.local().storage.stats(), others.collect())
            }
        }
    }

    /// Runs the maintenance that needs a worker thread. One worker runs this task.
    pub async fn maintain(&self) {
        if let Store::Partitioned(partitioned) = self {
            partitioned.run_recovery().await;
        }
    }
}
