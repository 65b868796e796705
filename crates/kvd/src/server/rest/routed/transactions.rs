//! Open transactions in a partitioned store.
//!
//! A transaction is opened without a key, so it starts a subtransaction in a partition when it first uses a key there.
//! The node that opened it coordinates it. The transaction ID identifies that node, so any node can route its requests.

use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, Response};
use kvd_atomic::PerPartition;
use kvd_atomic::cbor::WireKey;
use kvd_types::Revision;
use kvd_wire::rest::body::{BeginAnswer, CommitAnswer, Format, encode_begin};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::request::Begin;
use kvd_wire::rest::response::ResponseBuilder;
use kvd_wire::rest::transaction::{PATH, TransactionId};
use minicbor::{Decode, Encode};
use tracing::debug;

use super::Placed;
use super::bindings::{Binding, Ending};
use super::forwarded::{AccessKind, Forwarded};
use super::records::KeepAlive;
use super::wire::{RpcResult, Wire, WireId, ask};
use crate::server::authorize::{Permission, Principal};
use crate::server::blocking;
use crate::server::execute::LONG_WORK_BYTES;
use crate::server::partitions::{Failed, Kind, Router, Rpc, RpcTarget, Sessions, WirePrincipal};
use crate::server::rest::Session;
use crate::server::transactions::TransactionKey;

/// The number of random low bits in a transaction ID. The remaining bits hold the low bits of the node number.
const RANDOM_BITS: u32 = 96;

/// Asks a transaction's coordinating node which subtransaction must execute a request with this key.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Bind {
    #[n(0)]
    who: WirePrincipal,
    #[n(1)]
    id: WireId,
    /// `None` for a request without a key, which starts no subtransaction.
    #[n(2)]
    placed: Option<(WireKey, u16)>,
    /// A batch ID, and whether that batch is writing to the subtransactions.
    #[n(3)]
    batch: Option<(u64, bool)>,
}

/// Asks a transaction's coordinating node to commit it or roll it back.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct End {
    #[n(0)]
    who: WirePrincipal,
    #[n(1)]
    id: WireId,
    #[n(2)]
    commits: bool,
}

impl Session {
    /// Opens a transaction. It has no partition yet, and so no revision.
    pub(super) async fn begin(
        &self,
        principal: &Principal,
        begin: Begin,
        body: Bytes,
        answer: &ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        let inside = self.shared.authorize(principal, &Permission::Transaction)?;
        let (database, is_short) = (begin.database, body.len() < LONG_WORK_BYTES);
        let mode = if is_short { begin.mode(&body) } else { blocking::run(move |_| begin.mode(&body)).await? }?;
        let mut random = [0; 16];
        getrandom::fill(&mut random).expect("the random source worked at startup");
        let node = inside.member().expect("a node is a member").cluster().id();
        let id =
            TransactionId(u128::from(node) << RANDOM_BITS | u128::from_be_bytes(random) >> (u128::BITS - RANDOM_BITS));
        let (name, limits) = (TransactionKey { id, owner: principal.owner() }, &self.shared.limits);
        self.shared.bindings.begin(name, mode, database, limits).map_err(|error| answer.request_error(error))?;
        let idle_timeout_ms = limits.transaction_idle_timeout.as_millis() as u64;
        Ok(answer.begun(&BeginAnswer { id: id.to_string(), mode, revision: Revision(0), idle_timeout_ms }))
    }

    /// Returns the partition and subtransaction ID for a request with this key. Returns `None` if neither the request
    /// nor the transaction has a key.
    pub(super) async fn bind(
        &self,
        principal: &Principal,
        id: TransactionId,
        placed: Option<Placed>,
    ) -> Result<Option<(u16, WireId)>, Problem> {
        let placed = placed.map(|(key, partition)| (WireKey(key), partition));
        self.call_coordinator(id, &Bind { who: WirePrincipal::of(principal), id: WireId(id), placed, batch: None })
            .await
    }

    /// Blocks commits while a batch writes to several subtransactions, or unblocks them afterwards.
    pub(super) async fn set_writing(
        &self,
        principal: &Principal,
        id: TransactionId,
        batch: (u64, bool),
    ) -> Result<(), Problem> {
        let bind = Bind { who: WirePrincipal::of(principal), id: WireId(id), placed: None, batch: Some(batch) };
        self.call_coordinator(id, &bind).await.map(drop)
    }

    /// Commits or rolls back a transaction.
    pub(super) async fn end(
        &self,
        principal: &Principal,
        id: TransactionId,
        commits: bool,
    ) -> Result<Revision, Problem> {
        self.shared.authorize(principal, &Permission::Transaction)?;
        self.call_coordinator(id, &End { who: WirePrincipal::of(principal), id: WireId(id), commits })
            .await
            .map(Revision)
    }

    /// Sends an RPC to the node that coordinates a transaction.
    async fn call_coordinator<T>(
        &self,
        id: TransactionId,
        work: &impl Rpc<Response = RpcResult<T>>,
    ) -> Result<T, Problem> {
        let is_keeper = |node: u64| u128::from(node) << RANDOM_BITS >> RANDOM_BITS == id.0 >> RANDOM_BITS;
        let keeper = || self.router().node().addresses().into_iter().find(|(node, _)| is_keeper(*node));
        let (_, address) = match keeper() {
            Some(keeper) => keeper,
            None => {
                // The coordinating node may have just joined, so wait for the read index and then look up its address
                // again.
                self.executor.wait_read_index().await.map_err(|_| Problem::no_leader())?;
                keeper().ok_or_else(Problem::transaction_ended)?
            }
        };
        // Boxed, because the future of an RPC that calls other partitions is large.
        match Box::pin(self.router().execute_on_node(&address, work)).await {
            Ok(done) => done.map_err(|Wire(problem)| problem),
            Err(Failed::OutcomeUnknown) if !work.is_repeatable() => Err(Problem::outcome_unknown()),
            Err(_) => Err(Problem::no_leader().with_detail(format!(
                "the node at {address} coordinates this transaction and is not responding. Nothing was done; try \
                 again, or begin a new transaction"
            ))),
        }
    }
}

/// Authorizes the client, and returns the lookup key of its transaction.
fn name_of(sessions: &Sessions, who: &WirePrincipal, WireId(id): WireId) -> Result<TransactionKey, Problem> {
    let principal = who.principal(sessions);
    sessions.shared.authorize(&principal, &Permission::Transaction)?;
    Ok(TransactionKey { id, owner: principal.owner() })
}

impl Rpc for Bind {
    const KIND: Kind = Kind::Bind;
    /// The partition and the subtransaction ID there.
    type Response = RpcResult<Option<(u16, WireId)>>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<Self::Response> {
        Some(self.bound(sessions).await.map_err(Wire))
    }
}

impl Bind {
    async fn bound(&self, sessions: &Sessions) -> Result<Option<(u16, WireId)>, Problem> {
        let (bindings, limits, router) =
            (&sessions.shared.bindings, &sessions.shared.limits, sessions.executor.router());
        let name = name_of(sessions, &self.who, self.id)?;
        self.batch.into_iter().try_for_each(|batch| bindings.set_writing(name, batch, limits))?;
        let mut binding = bindings.used(name, None, limits)?;
        if bindings.is_to_touch(name, limits) {
            // Ignore failures. An unreachable subtransaction times out, and the commit then fails.
            let touch = async |(partition, id)| ask(router, partition, &KeepAlive { id, is_needed: true }).await;
            join_all(binding.parts.clone().into_iter().map(touch)).await;
        }
        let Some((WireKey(key), partition)) = self.placed.clone() else { return Ok(binding.parts.pop_first()) };
        if !binding.parts.contains_key(&partition) && binding.may_grow() {
            if !binding.parts.is_empty() && !router.node().supports_prepared_locks() {
                return Err(Problem::older_node());
            }
            let begun = begin_at(router, &binding, partition).await?;
            let now = bindings.used(name, Some(((key.clone(), partition), begun)), limits);
            // Roll back the new subtransaction if a concurrent request has started another one or ended the
            // transaction.
            if !now.as_ref().is_ok_and(|now| now.parts.get(&partition) == Some(&begun))
                && let Err(problem) = end_at(router, &self.who, (partition, begun), false).await
            {
                debug!("cannot roll back an unused subtransaction, which will time out instead: {}", problem.detail());
            }
            binding = now?;
        }
        match (binding.parts.get(&partition), binding.first) {
            (Some(id), _) => Ok(Some((partition, *id))),
            (None, first) => Err(Problem::cross_partition([first.ok_or_else(Problem::internal)?, (key, partition)])),
        }
    }
}

impl Rpc for End {
    const KIND: Kind = Kind::End;
    /// The revision of the commit.
    type Response = RpcResult<u64>;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }

    fn is_repeatable(&self) -> bool {
        false
    }

    async fn run(&self, sessions: &Sessions) -> Option<RpcResult<u64>> {
        let (bindings, limits) = (&sessions.shared.bindings, &sessions.shared.limits);
        let ending = async {
            let name = name_of(sessions, &self.who, self.id)?;
            let outcome = match bindings.end(name, self.commits, limits)? {
                Ending::Ended(outcome) => return outcome,
                Ending::At(parts) if parts.len() > 1 => return self.end_all(sessions, name, parts).await,
                Ending::At(mut parts) => {
                    let part = parts.pop_first().ok_or_else(Problem::internal)?;
                    end_at(sessions.executor.router(), &self.who, part, self.commits).await
                }
            };
            match outcome.as_ref().err().map(Problem::code) {
                // Keep the transaction open, because a retry may get a definite outcome from the partition.
                Some("tx-busy" | "no-leader" | "outcome-unknown") => {}
                Some("transaction-ended") => bindings.ended(name, None),
                // Retain the outcome here too, because the partition's leadership may move once the transaction has
                // ended.
                _ => bindings.ended(name, self.commits.then(|| outcome.clone())),
            }
            outcome
        };
        Some(ending.await.map(|revision| revision.0).map_err(Wire))
    }
}

impl End {
    /// Commits or rolls back all subtransactions. The transaction ends whatever the outcome.
    async fn end_all(
        &self,
        sessions: &Sessions,
        name: TransactionKey,
        parts: PerPartition<WireId>,
    ) -> Result<Revision, Problem> {
        if self.commits {
            let outcome = Box::pin(sessions.rest.commit_parts(&self.who, parts)).await;
            sessions.shared.bindings.ended(name, Some(outcome.clone()));
            return outcome;
        }
        sessions.shared.bindings.ended(name, None);
        // Ignore failures. An unreachable subtransaction times out, and can no longer be committed.
        join_all(parts.into_iter().map(|part| end_at(sessions.executor.router(), &self.who, part, false))).await;
        Ok(Revision(0))
    }
}

/// Begins a subtransaction in a partition.
async fn begin_at(router: &Rc<Router>, binding: &Binding, partition: u16) -> Result<WireId, Problem> {
    let url = binding.database.map_or(PATH.to_owned(), |database| format!("{PATH}?db={database}"));
    let request = Forwarded::own(Method::POST, url, encode_begin(binding.mode, Format::Cbor), AccessKind::Begin);
    let begun: BeginAnswer = request.message(router, partition).await?;
    begun.id.parse().map(WireId).map_err(|()| Problem::internal())
}

/// Commits or rolls back a subtransaction. A rollback returns revision 0.
async fn end_at(
    router: &Rc<Router>,
    who: &WirePrincipal,
    (partition, WireId(id)): (u16, WireId),
    commits: bool,
) -> Result<Revision, Problem> {
    if commits {
        let mut request = Forwarded::own(Method::POST, format!("{PATH}/{id}/commit"), Vec::new(), AccessKind::Write);
        request.sender = Some(who.clone());
        request.message(router, partition).await.map(|CommitAnswer { revision }| revision)
    } else {
        let request = Forwarded::own(Method::DELETE, format!("{PATH}/{id}"), Vec::new(), AccessKind::Write);
        request.fetch(router, partition).await.map(|_| Revision(0))
    }
}
