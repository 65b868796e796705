//! Open transactions in a partitioned store.
//!
//! A transaction is opened without a key, so it starts a subtransaction in a partition when it first uses a key there.
//! The node that opened it coordinates it. The transaction ID identifies that node, so any node can route its requests.

use std::rc::Rc;

use futures_util::future::{LocalBoxFuture, join_all};
use kvd_rest::body::{BeginAnswer, CommitAnswer};
use kvd_rest::transaction::{Mode, TransactionId};
use kvd_two_phase::PerPartition;
use kvd_two_phase::cbor::WireKey;
use kvd_types::{Database, Revision};
use minicbor::{Decode, Encode};
use tracing::debug;

use super::bindings::{Binding, Ending, PartitionedKey};
use super::codec::forwarded::{Forwarded, ForwardedResponse};
use super::codec::{RpcResult, WireError, WireId};
use super::node::Node;
use super::records::{KeepAlive, subtransaction_key};
use super::router::{Failed, Handler, Partitioned, Target};
use super::rpc::{Group, Kind, Repetition, Rpc, RpcTarget, WirePrincipal};
use super::subtransactions::commit_parts;
use crate::access::Access;
use crate::auth::authorize::{Owner, Principal};
use crate::context::Receipt;
use crate::error::StoreError;
use crate::local::transactions::{TransactionKey, random_transaction_id};

/// The number of random low bits in a transaction ID. The remaining bits hold the low bits of the node number.
const RANDOM_BITS: u32 = 96;

/// Asks a transaction's coordinating node which subtransaction must execute a request with this key.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Bind {
    #[n(0)]
    principal: WirePrincipal,
    #[n(1)]
    id: WireId,
    /// `None` for a request without a key, which starts no subtransaction.
    #[n(2)]
    located_key: Option<(WireKey, u16)>,
    /// A batch ID, and whether that batch is writing to the subtransactions.
    #[n(3)]
    batch: Option<(u64, bool)>,
}

/// Asks a transaction's coordinating node to commit it or roll it back.
#[derive(Debug, Encode, Decode)]
pub(crate) struct EndTransaction {
    #[n(0)]
    principal: WirePrincipal,
    #[n(1)]
    id: WireId,
    #[n(2)]
    commits: bool,
}

/// Opens a transaction. It has no partition yet, and so no revision.
pub(crate) fn begin(
    node: &Node,
    owner: Owner,
    mode: Mode,
    database: Option<Database>,
) -> Result<TransactionId, StoreError> {
    let random = random_transaction_id().0 >> (u128::BITS - RANDOM_BITS);
    let id = TransactionId(u128::from(node.cluster.id()) << RANDOM_BITS | random);
    node.bindings.begin(TransactionKey { id, owner }, mode, database, &node.config.limits)?;
    Ok(id)
}

/// Returns the partition and subtransaction ID for a request with this key. Returns `None` if neither the request nor the
/// transaction has a key.
pub(crate) fn bind<'a>(
    store: &'a Rc<Partitioned>,
    principal: &'a Principal,
    id: TransactionId,
    located_key: Option<PartitionedKey>,
) -> LocalBoxFuture<'a, Result<Option<(u16, WireId)>, StoreError>> {
    Box::pin(async move {
        let located_key = located_key.map(|(key, partition)| (WireKey(key), partition));
        call_coordinator(
            store,
            id,
            &Bind { principal: WirePrincipal::of(principal), id: WireId(id), located_key, batch: None },
        )
        .await
    })
}

/// Blocks commits while a batch writes to several subtransactions, or unblocks them afterwards.
pub(crate) async fn set_writing(
    store: &Rc<Partitioned>,
    principal: &Principal,
    id: TransactionId,
    batch: (u64, bool),
) -> Result<(), StoreError> {
    let bind = Bind { principal: WirePrincipal::of(principal), id: WireId(id), located_key: None, batch: Some(batch) };
    call_coordinator(store, id, &bind).await.map(drop)
}

/// Commits or rolls back a transaction.
pub(crate) fn end<'a>(
    store: &'a Rc<Partitioned>,
    principal: &'a Principal,
    id: TransactionId,
    commits: bool,
) -> LocalBoxFuture<'a, Result<Revision, StoreError>> {
    Box::pin(async move {
        call_coordinator(
            store,
            id,
            &EndTransaction { principal: WirePrincipal::of(principal), id: WireId(id), commits },
        )
        .await
        .map(Revision)
    })
}

/// Sends an RPC to the node that coordinates a transaction.
async fn call_coordinator<T>(
    store: &Rc<Partitioned>,
    id: TransactionId,
    rpc: &impl Handler<Response = RpcResult<T>>,
) -> Result<T, StoreError> {
    let is_coordinator = |node: u64| u128::from(node) << RANDOM_BITS >> RANDOM_BITS == id.0 >> RANDOM_BITS;
    let coordinator = || store.node.addresses().into_iter().find(|(node, _)| is_coordinator(*node));
    if coordinator().is_none() {
        // The coordinating node may have just joined.
        store.nodes.wait_read_index().await?;
    }
    let (_, address) = coordinator().ok_or(StoreError::TransactionEnded)?;

    // Boxed, because the future of an RPC that calls other partitions is large.
    match Box::pin(store.call_node(&address, rpc, &async |at| rpc.run(at).await)).await {
        Ok(done) => done.map_err(|WireError(error)| error),
        Err(Failed::OutcomeUnknown) if rpc.repetition() == Repetition::Never => Err(StoreError::OUTCOME_UNKNOWN),
        Err(_) => Err(StoreError::NoLeader.explained(format!(
            "the node at {address} coordinates this transaction and is not responding. Nothing was done; try again, or \
             begin a new transaction"
        ))),
    }
}

/// Authorizes the client, and returns the lookup key of its transaction.
fn name_of(at: &Target<'_>, sender: &WirePrincipal, WireId(id): WireId) -> Result<TransactionKey, StoreError> {
    let principal = sender.resolve(&at.store.auth);
    principal.authorize(&Access::Transaction)?;
    Ok(TransactionKey { id, owner: principal.owner() })
}

impl Rpc for Bind {
    const KIND: Kind = Kind::Bind;
    /// The partition and the subtransaction ID there.
    type Response = RpcResult<Option<(u16, WireId)>>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }
}

impl Handler for Bind {
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response> {
        Some(self.bound(at).await.map_err(WireError))
    }
}

impl Bind {
    async fn bound(&self, at: &Target<'_>) -> Result<Option<(u16, WireId)>, StoreError> {
        let bindings = &at.store.node.bindings;
        let limits = &at.storage().limits;
        let store = at.store;
        let name = name_of(at, &self.principal, self.id)?;

        self.batch.into_iter().try_for_each(|batch| bindings.set_writing(name, batch, limits))?;
        let mut binding = bindings.used(name, None, limits)?;
        if bindings.is_to_touch(name, limits) {
            // Ignore failures. An unreachable subtransaction times out, and the commit then fails.
            let touch = async |(partition, id)| store.call(partition, &KeepAlive { id, is_needed: true }).await;
            join_all(binding.parts.clone().into_iter().map(touch)).await;
        }

        let Some((WireKey(key), partition)) = self.located_key.clone() else { return Ok(binding.parts.pop_first()) };
        if !binding.parts.contains_key(&partition) && binding.may_grow() {
            let part_id = begin_at(store, &binding, partition).await?;
            let updated = bindings.used(name, Some(((key.clone(), partition), part_id)), limits);
            // Roll back the new subtransaction if a concurrent request has started another one or ended the
            // transaction.
            if !updated.as_ref().is_ok_and(|updated| updated.parts.get(&partition) == Some(&part_id))
                && let Err(error) = end_at(store, &self.principal, (partition, part_id), false).await
            {
                debug!("cannot roll back an unused subtransaction, which will time out instead: {}", error);
            }
            binding = updated?;
        }

        match (binding.parts.get(&partition), binding.first) {
            (Some(id), _) => Ok(Some((partition, *id))),
            (None, first) => {
                Err(StoreError::SecondPartition(Box::new([first.ok_or(StoreError::Internal)?, (key, partition)])))
            }
        }
    }
}

impl Rpc for EndTransaction {
    const KIND: Kind = Kind::End;
    /// The revision of the commit.
    type Response = RpcResult<u64>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }

    fn repetition(&self) -> Repetition {
        Repetition::Never
    }
}

impl Handler for EndTransaction {
    async fn run(&self, at: &Target<'_>) -> Option<RpcResult<u64>> {
        let bindings = &at.store.node.bindings;
        let limits = &at.storage().limits;
        let ending = async {
            let name = name_of(at, &self.principal, self.id)?;
            let outcome = match bindings.end(name, self.commits, limits)? {
                Ending::Ended(outcome) => return outcome,
                Ending::At(parts) if parts.len() > 1 => return self.end_all(at, name, parts).await,
                Ending::At(mut parts) => {
                    let part = parts.pop_first().ok_or(StoreError::Internal)?;
                    end_at(at.store, &self.principal, part, self.commits).await
                }
            };

            match outcome.as_ref().err().map(StoreError::code).as_deref() {
                // Keep the transaction open, because a retry may get a definite outcome from the partition.
                Some("tx-busy" | "no-leader" | "outcome-unknown") => {}
                Some("transaction-ended") => bindings.ended(name, None),
                // Retain the outcome here too, because the partition's leadership may move once the transaction has
                // ended.
                _ => bindings.ended(name, self.commits.then(|| outcome.clone())),
            }
            outcome
        };
        Some(ending.await.map(|revision| revision.0).map_err(WireError))
    }
}

impl EndTransaction {
    /// Commits or rolls back all subtransactions. The transaction ends whatever the outcome.
    async fn end_all(
        &self,
        at: &Target<'_>,
        name: TransactionKey,
        parts: PerPartition<WireId>,
    ) -> Result<Revision, StoreError> {
        if self.commits {
            let outcome = Box::pin(commit_parts(at.store, &self.principal, parts)).await;
            at.store.node.bindings.ended(name, Some(outcome.clone()));
            return outcome;
        }

        at.store.node.bindings.ended(name, None);
        // Ignore failures. An unreachable subtransaction times out, and can no longer be committed.
        join_all(parts.into_iter().map(|part| end_at(at.store, &self.principal, part, false))).await;
        Ok(Revision(0))
    }
}

/// Begins a subtransaction in a partition.
async fn begin_at(
    store: &Rc<Partitioned>,
    Binding { mode, database, .. }: &Binding,
    partition: u16,
) -> Result<WireId, StoreError> {
    let local = async |at: &Target<'_>| {
        let receipt = at.group.receipt();
        let begun = async {
            let begun = at.storage().transactions.begin(at.group.local.engine(), *mode, *database, Owner::default())?;
            at.group.barrier(Receipt { position: begun.position, ..receipt }).await.map(|()| begun.name.id)
        };
        at.unless_moved(begun.await)
    };
    let decode =
        |response: ForwardedResponse| response.message::<BeginAnswer>()?.id.parse().map_err(|()| StoreError::Internal);
    store.deliver(Group::Partition(partition), &Forwarded::begin(*mode, *database), local, decode).await?.map(WireId)
}

/// Commits or rolls back a subtransaction. A rollback returns revision 0.
async fn end_at(
    store: &Rc<Partitioned>,
    principal: &WirePrincipal,
    (partition, id): (u16, WireId),
    commits: bool,
) -> Result<Revision, StoreError> {
    let group = Group::Partition(partition);
    let key = subtransaction_key(id);
    let local = async |at: &Target<'_>| {
        let ended = async {
            if !commits {
                return at.storage().transactions.roll_back(key).map(|()| Revision(0));
            }
            at.check(Some(principal))?;
            at.group.commit(key).await
        };
        at.unless_moved(ended.await)
    };

    let decode = |response: ForwardedResponse| {
        if commits {
            response.message().map(|CommitAnswer { revision }| revision)
        } else {
            response.check().map(|()| Revision(0))
        }
    };

    let request = if commits { Forwarded::commit(id.0, principal) } else { Forwarded::roll_back(id.0) };
    store.deliver(group, &request, local, decode).await?
}
