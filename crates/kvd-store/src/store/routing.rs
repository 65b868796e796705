//! Decides where a request runs, forwards it there, and serves the requests that other nodes forward.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use kvd_cluster::Lease;
use kvd_rest::reads::Reads;
use kvd_rest::transaction::TransactionId;
use kvd_types::{Command, Database, Key, List, ListSorted, collections, tag};
use minicbor::Decoder;
use tracing::warn;

use super::Store;
use crate::access::{Access, Route};
use crate::auth::authorize::Principal;
use crate::budget::PEERS;
use crate::budget::account::Account;
use crate::context::Context;
use crate::error::StoreError;
use crate::local::storage::Partition;
use crate::partitioned::access::{GetAccess, SetAccess};
use crate::partitioned::admission::Weight;
use crate::partitioned::changes::{Changes, NextChanges};
use crate::partitioned::codec::forwarded::{Forwarded, ForwardedResponse};
use crate::partitioned::codec::gets::ForwardedGets;
use crate::partitioned::codec::resp_batch::{BatchResponse, RespBatch, ScriptCommand};
use crate::partitioned::commits::{Commits, Newest};
use crate::partitioned::confirmation::ReportTerms;
use crate::partitioned::cross_partition::steps::Step;
use crate::partitioned::import::Sets;
use crate::partitioned::node::Node;
use crate::partitioned::node_rpcs::{CatchUp, Figures, IsMember, NewSnapshot, NextReport};
use crate::partitioned::page::Page;
use crate::partitioned::records::{KeepAlive, OpenExport, Records};
use crate::partitioned::router::{Handler, Partitioned, Target};
use crate::partitioned::rpc::{Group, Header, Rpc, RpcOutcome, encode_cbor};
use crate::partitioned::subtransactions::SubtransactionRequest;
use crate::partitioned::tickets::{AwaitTurn, Ticket};
use crate::partitioned::transactions::{self, Bind, EndTransaction};
use crate::replicated::member::Member;

/// Executes the requests that other nodes forward in a client's protocol. The server implements this trait. A method returns
/// `None` if the request had no effect and should go to another replica.
pub trait Protocols {
    fn rest<'a>(&'a self, store: &'a Store, request: &'a Forwarded) -> LocalBoxFuture<'a, Option<ForwardedResponse>>;
    fn resp<'a>(&'a self, store: &'a Store, batch: &'a RespBatch) -> LocalBoxFuture<'a, Option<BatchResponse>>;
    /// Returns whether the command had any effect.
    fn scripts(&self, command: ScriptCommand) -> bool;
}

/// Reads under a lease, which a member of an unpartitioned cluster serves without asking another member.
impl Store {
    /// Returns this member's lease, if it has one and `reads` may use it. The requests must have arrived before this call, and
    /// must be authenticated after it.
    #[inline]
    pub fn lease(&self, reads: Reads) -> Option<Lease<'_>> {
        let group = self.replicated().filter(|_| reads == Reads::Lease)?;
        if self.local().engine().has_expiries() && !self.is_follower() {
            group.member.cluster().advance_clock();
        }
        group.reads.lease()
    }

    /// Returns whether plain GETs of all these keys may read the visible data without a barrier, and counts them if so.
    #[inline]
    pub fn covers_gets(&self, lease: Lease<'_>, database: Database, keys: &[&[u8]]) -> bool {
        let is_covered = self.with_worker(|worker| keys.iter().all(|key| lease.covers(worker, database, key)));
        if is_covered {
            self.count_lease_reads(keys.len(), true);
        }
        is_covered
    }

    /// Returns whether a follower may serve a read of named keys without a read index. The read is counted in either case.
    pub fn is_read_leased(&self, access: &Access<'_>) -> bool {
        let lease = self.lease(Reads::Lease).filter(|_| !reports_durations(access));
        let mut is_covered = lease.is_some();
        if let Some(lease) = lease {
            self.with_worker(|worker| {
                access.each_key(&mut |database, key, _| is_covered = is_covered && lease.covers(worker, database, key));
            });
        }

        self.count_lease_reads(1, is_covered);
        is_covered
    }

    /// Counts reads that have asked for a lease.
    #[inline]
    pub fn count_lease_reads(&self, count: usize, is_covered: bool) {
        if let Some(group) = self.replicated() {
            group.reads.count_lease_reads(count, is_covered);
        }
    }
}

/// Returns whether the engine computes a duration for the reply, such as the TTL of a field. That needs the leader's exact time.
fn reports_durations(access: &Access<'_>) -> bool {
    let uses_clock =
        |command: &Command<'_>| matches!(command, Command::Operation(operation) if operation.properties.uses_clock);
    matches!(access, Access::Commands(commands) if commands.iter().any(uses_clock))
}

impl Store {
    /// Returns the router. Panics without partitions, where no route leads to a caller of this method.
    pub(crate) fn partitioned(&self) -> &Rc<Partitioned> {
        let Store::Partitioned(store) = self else {
            unreachable!("only a partitioned store routes requests elsewhere")
        };
        store
    }

    /// Returns the node, for describing the layout to clients. Returns `None` without partitions.
    pub fn node(&self) -> Option<&Node> {
        if let Store::Partitioned(store) = self { Some(&store.node) } else { None }
    }

    /// Returns whether the store has loaded all its data, and its cluster has formed.
    #[inline]
    pub fn is_ready(&self) -> bool {
        self.group().is_none_or(|group| !group.member.is_forming()) && self.node().is_none_or(Node::is_serving)
    }

    /// Returns whether this server is a follower in an unpartitioned cluster. A follower serves a read of named keys after
    /// [`Store::wait_read_index`], and passes all other requests to the leader.
    #[inline]
    pub fn is_follower(&self) -> bool {
        self.replicated().is_some_and(|group| group.local.engine().is_follower())
    }

    /// Waits until this follower has applied every acknowledged write. Returns `false` if the read must go to the leader, which
    /// may be this server. Fails if no leader is found in time.
    pub async fn wait_read_index(&self) -> Result<bool, StoreError> {
        match self.group() {
            Some(group) => group.wait_read_index().await,
            None => Ok(false),
        }
    }

    /// Decides where a request runs. A request is authorized before it leaves this store, so that a client cannot cause work
    /// on other nodes without permission.
    #[inline]
    pub fn route(&self, cx: &Context<'_>, access: &Access<'_>) -> Result<Route, StoreError> {
        let Some(partitions) = self.partitions() else { return Ok(Route::Here) };
        let route = access.route(partitions);
        if let Some(prefix) = listed_prefix(access)
            && cx.transaction.is_some()
        {
            cx.principal.check_permission(access)?;
            // A transaction can only list the keys of one hash tag.
            tag(prefix.as_bytes()).ok_or(StoreError::ListAcrossPartitions)?;
            return Ok(Route::Partition { number: partitions.of(prefix.as_bytes()), slot: 0 });
        }

        if matches!(route, Route::Partition { .. } | Route::AnyPartition | Route::NodeGroup) {
            cx.principal.check_permission(access)?;
        }
        Ok(route)
    }

    /// Returns whether this store is a replica of a partition.
    pub fn is_replica(&self) -> bool {
        self.partition().is_some()
    }

    /// Returns the partition of which this store is a replica.
    pub fn partition(&self) -> Option<Partition> {
        self.local().storage.partition
    }

    /// Returns the member that replicates this store's keys, or `None` unless exactly one Raft group does.
    pub fn member(&self) -> Option<&Member> {
        self.replicated().map(|group| &*group.member)
    }

    /// Returns the partition for a request in the open transaction `id`, and the ID of the subtransaction there. Returns `None`
    /// if neither the request nor the transaction has a key.
    pub async fn subtransaction(
        &self,
        principal: &Principal,
        id: TransactionId,
        access: &Access<'_>,
    ) -> Result<Option<(u16, TransactionId)>, StoreError> {
        let store = self.partitioned();
        let mut first = listed_prefix(access).map(|prefix| prefix.borrow().into_owned());
        access.each_key(&mut |database, key, _| {
            first = first.take().or_else(|| Some(Key::new(key).ok()?.in_database(database).into_owned()));
        });
        let placed = first.map(|key| (key.clone(), store.node.partitions.of(key.as_bytes())));
        Ok(transactions::bind(store, principal, id, placed).await?.map(|(partition, id)| (partition, id.0)))
    }

    /// Executes a request in a Raft group. If this node can execute it, this calls `local` with the group's store, while the
    /// request's keys are latched. Otherwise it sends `request` to another node.
    pub async fn forward<W: Rpc>(
        &self,
        group: Group,
        request: &W,
        local: impl AsyncFn(&Store) -> Option<W::Response>,
    ) -> Result<W::Response, StoreError> {
        let store = self.partitioned();
        let delivery = pin!(store.deliver(group, request, async |at| local(&store_of(at)).await, |response| response));
        let partition = if let Group::Partition(partition) = group { Some(partition) } else { None };
        let weight = Weight::of(&store.node.map.load(), partition);
        store.admission.run(weight, delivery).await
    }

    /// Returns whether this store did nothing because it lost its leadership or is closing.
    pub fn has_moved(&self, error: &StoreError) -> bool {
        self.replicated().is_some_and(|group| group.has_moved(error))
    }

    /// Sends a script command to all other nodes, and calls `local` for this one. Returns the result of each node that responded,
    /// and the number of nodes.
    pub fn broadcast<'a>(
        &'a self,
        command: ScriptCommand,
        local: &'a dyn Fn() -> bool,
    ) -> LocalBoxFuture<'a, (Vec<bool>, usize)> {
        Box::pin(async move {
            let Store::Partitioned(store) = self else { return (vec![local()], 1) };
            let results = store.call_all_nodes(&command, async |_| Some(local())).await;
            (results.into_iter().map(|(_, result)| result).collect(), store.node.addresses().len())
        })
    }

    /// Waits briefly for a partition's changes after a revision. With `None`, only returns the current revision.
    pub fn changes(&self, partition: u16, after: Option<u64>) -> LocalBoxFuture<'_, Result<Changes, StoreError>> {
        Box::pin(async move { self.partitioned().try_call(partition, &NextChanges(after)).await })
    }

    /// Creates the ticket with which a client of this node can wait for members of these keys.
    pub(crate) fn ticket(
        &self,
        partition: u16,
        keys: Vec<Key<'static>>,
        kind: collections::Kind,
        group: Option<Vec<u8>>,
    ) -> Ticket {
        Ticket::new(self.partitioned(), partition, keys, kind, group)
    }

    /// Waits until every reachable node has applied the latest token and setting changes.
    pub async fn let_nodes_catch_up(&self) {
        if let Store::Partitioned(store) = self {
            store.let_nodes_catch_up().await;
        }
    }

    /// Executes an RPC from another node, and returns the encoded response.
    pub fn serve_rpc<'a>(&'a self, request: &'a [u8], protocols: &'a dyn Protocols) -> LocalBoxFuture<'a, Bytes> {
        Box::pin(async move {
            let account = Account::new(&PEERS, None);
            dispatch(self.partitioned(), request, protocols, &account).await.unwrap_or_else(|error| {
                warn!("another node sent a request that this version of kvd does not understand: {error}");
                encode_cbor(&RpcOutcome::<()>::Elsewhere(None)).into()
            })
        })
    }
}

fn store_of(at: &Target<'_>) -> Store {
    Store::Replicated(Rc::clone(at.group))
}

fn listed_prefix<'a>(access: &Access<'a>) -> Option<&'a Key<'a>> {
    match access {
        Access::Commands([Command::List(List { prefix, .. }) | Command::ListSorted(ListSorted { prefix, .. })]) => {
            Some(prefix)
        }
        _ => None,
    }
}

async fn dispatch(
    store: &Rc<Partitioned>,
    request: &[u8],
    protocols: &dyn Protocols,
    account: &Arc<Account>,
) -> Result<Bytes, minicbor::decode::Error> {
    let mut rest = Decoder::new(request);
    let header: Header = rest.decode()?;
    macro_rules! dispatch {
        ($($rpc:ident)*) => {
            match header.kind {
                Forwarded::KIND => {
                    store.serve(header, rest, account, async |rpc, at| protocols.rest(&store_of(at), rpc).await).await
                }
                RespBatch::KIND => {
                    store.serve(header, rest, account, async |rpc, at| protocols.resp(&store_of(at), rpc).await).await
                }
                ScriptCommand::KIND => store.serve(header, rest, account, async |rpc, _| Some(protocols.scripts(*rpc))).await,
                $($rpc::KIND => store.serve(header, rest, account, async |rpc: &$rpc, at| rpc.run(at).await).await,)*
            }
        };
    }
    dispatch!(
        NextReport IsMember CatchUp Figures NewSnapshot Step SubtransactionRequest NextChanges Page Bind EndTransaction Sets
        OpenExport Records KeepAlive Newest Commits AwaitTurn ReportTerms ForwardedGets GetAccess SetAccess
    )
}
