//! Open transactions, which span several requests, and procedures, which find out what they write as they run.

use std::sync::Arc;

use kvd_engine::{SuppliedKeys, WriteSet};
use kvd_rest::reads::Reads;
use kvd_rest::transaction::{Mode, TransactionId};
use kvd_types::{Database, Revision};

use super::Store;
use crate::access::Access;
use crate::auth::authorize::Principal;
use crate::budget::TRANSACTIONS;
use crate::context::{Context, Receipt};
use crate::error::StoreError;
use crate::local::optimistic::Optimistic;
use crate::local::transactions::{Arrival, OVERHEAD_BYTES, Reservation, TransactionKey};
use crate::partitioned::transactions;

impl Store {
    /// Opens a transaction, optionally restricted to one database. Returns its ID and the revision at which it reads.
    pub async fn begin(
        &self,
        principal: &Principal,
        mode: Mode,
        database: Option<Database>,
    ) -> Result<(TransactionId, Revision), StoreError> {
        principal.authorize(&Access::Transaction)?;
        if let Store::Partitioned(store) = self {
            return Ok((transactions::begin(&store.node, principal.owner(), mode, database)?, Revision(0)));
        }

        let receipt = self.receipt(Reads::Linearizable);
        let storage = &self.local().storage;
        let begun = storage.transactions.begin(&storage.engine, mode, database, principal.owner())?;
        // The transaction reads the newest commits, which a power failure could still undo.
        self.barrier(Receipt { position: begun.position, ..receipt }).await?;
        Ok((begun.name.id, begun.revision))
    }

    /// Waits until a transaction that this node coordinates across partitions may grow by a batch with a body of this size.
    pub async fn admit_batch(&self, principal: &Principal, id: TransactionId, body_bytes: usize) {
        /// The size of a short key in a body.
        const ITEM_BYTES: usize = 8;

        let Store::Partitioned(store) = self else { return };
        let limits = &store.node.config.limits;
        let items = (body_bytes / ITEM_BYTES).min(limits.batch_items_max);
        let bytes = body_bytes.saturating_add(items * OVERHEAD_BYTES);

        let name = TransactionKey { id, owner: principal.owner() };
        store.node.bindings.admit(name, bytes, TRANSACTIONS.shared_bytes() / 2, limits).await;
    }

    /// Notes that the head of a request for a transaction has arrived. Returns `None` unless this store holds the transaction.
    pub fn note_arrival(&self, principal: &Principal, id: TransactionId) -> Option<Arrival> {
        self.local().storage.transactions.note_arrival(TransactionKey { id, owner: principal.owner() })
    }

    /// Notes that a request for a read-write transaction is about to run. Returns `None` unless this store holds the transaction.
    ///
    /// The request must claim its memory on the transaction's account. With two budgets, a request that holds the loan of one
    /// could wait for a request that holds the loan of the other.
    pub fn attend(&self, principal: &Principal, id: TransactionId) -> Option<Reservation> {
        self.local().storage.transactions.attend(TransactionKey { id, owner: principal.owner() })
    }

    /// Commits a transaction, or repeats the outcome if it was already committed. Fails with a conflict if a key that the
    /// transaction read has changed.
    pub async fn commit(&self, principal: &Principal, id: TransactionId) -> Result<Revision, StoreError> {
        principal.authorize(&Access::Transaction)?;
        let key = TransactionKey { id, owner: principal.owner() };
        match self {
            Store::Local(local) => {
                let outcome = local.commit(key).await?;
                local.wait_reached(outcome.position).await?;
                Ok(outcome.result.clone()?)
            }
            Store::Replicated(replicated) => replicated.commit(key).await,
            Store::Partitioned(store) => transactions::end(store, principal, id, true).await,
        }
    }

    pub async fn roll_back(&self, principal: &Principal, id: TransactionId) -> Result<(), StoreError> {
        principal.authorize(&Access::Transaction)?;
        match self {
            Store::Partitioned(store) => transactions::end(store, principal, id, false).await.map(drop),
            _ => self.local().storage.transactions.roll_back(TransactionKey { id, owner: principal.owner() }),
        }
    }

    /// Runs a procedure, such as a script, atomically. `parts` describe the keys that it declares.
    ///
    /// If the keys are on this server, `run` gets `None`, and commits its own [`Optimistic`] transaction. Otherwise it gets
    /// the keys and returns a write set, which the store commits. It may be called again after a conflict.
    pub async fn run_procedure<T>(
        &self,
        cx: &Context<'_>,
        parts: &[Access<'_>],
        mut run: impl AsyncFnMut(Option<Arc<SuppliedKeys>>) -> (T, Option<WriteSet>),
    ) -> Result<T, StoreError> {
        cx.principal.authorize(&Access::Transaction)?;
        let Store::Partitioned(store) = self else { return Ok(run(None).await.0) };
        // Check permissions before locking any key. The procedure checks them again as it runs.
        parts.iter().try_for_each(|part| cx.principal.check_permission(part))?;
        Box::pin(store.run_procedure(cx, parts, async |supplied| run(Some(supplied)).await)).await
    }

    /// Lends this thread's optimistic transaction to a procedure, which must return it.
    pub fn with_optimistic<R>(&self, work: impl FnOnce(Box<Optimistic>) -> (Box<Optimistic>, R)) -> R {
        self.local().with_optimistic(work)
    }

    /// Returns a function that creates an optimistic transaction on another thread.
    pub fn optimistic_for_thread(&self) -> impl FnOnce() -> Box<Optimistic> + Send + use<> {
        let storage = Arc::clone(&self.local().storage);
        move || Optimistic::new(&storage)
    }
}
