//! A worker thread's handle to a partitioned store. It routes an RPC to the replica that can execute it, on this node or
//! another, and follows leader changes. An RPC is retried only if it had no effect or is idempotent.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kvd_cluster::Leader;
use kvd_cluster::rpc::RpcPool;
use kvd_two_phase::LockSet;
use minicbor::Decoder;
use tokio::sync::RwLockReadGuard;
use tokio::time::{Instant, timeout, timeout_at};

use super::admission::Admission;
use super::batcher::Batchers;
use super::capped::{self, AnyOutcome};
use super::codec::gets::ForwardedGets;
use super::codec::{RpcResult, WireError};
use super::confirmation::{Confirmations, RoleCache};
use super::node::Node;
use super::replica::Replica;
use super::rpc::{Group, Header, Repetition, Rpc, RpcOutcome, RpcTarget, WirePrincipal, encode_cbor, encode_request};
use crate::auth::authenticate::AuthCache;
use crate::blocking;
use crate::budget::account::Account;
use crate::budget::claims::{self, Expected};
use crate::error::StoreError;
use crate::local::storage::Storage;
use crate::replicated::handle::Replicated;
use crate::replicated::member::LEADER_TIMEOUT;

/// The pause between retries. A routing change ends it early.
const PAUSE: Duration = Duration::from_millis(50);

/// How long an RPC waits on a member that knows no leader, since that member may win the election.
const ELECTION: Duration = Duration::from_millis(250);

/// The reason why an RPC has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failed {
    /// No leader was reached in time, and nothing was changed.
    NoLeader,
    /// The request was sent, but its response was lost.
    OutcomeUnknown,
}

/// One worker thread's handle to a node.
pub struct Partitioned {
    pub node: Arc<Node>,
    /// This thread's handle to the node group.
    pub nodes: Rc<Replicated>,
    pub auth: Rc<AuthCache>,
    pub(crate) admission: Admission,
    worker: usize,
    /// This thread's handles to the replicas. A task keeps each handle alive until its replica is closed.
    replicas: RefCell<Vec<Weak<Served>>>,
    pool: Rc<RpcPool>,
    confirmations: Rc<Confirmations>,
    pub(super) forwarded_gets: Batchers<ForwardedGets>,
}

/// A replica, and one worker thread's handle to it.
pub struct Served {
    pub replica: Arc<Replica>,
    pub handle: Rc<Replicated>,
    pub(super) role: Rc<RoleCache>,
}

/// The member of a Raft group on which an RPC runs.
pub struct Target<'a> {
    pub store: &'a Rc<Partitioned>,
    pub group: &'a Rc<Replicated>,
    /// `None` in the node group.
    pub served: Option<&'a Rc<Served>>,
}

/// The guards that an RPC holds while it runs.
struct Permit<'a> {
    /// Keeps cross-partition writes away from the RPC's keys.
    latch: Option<Arc<dyn Any + Send + Sync>>,
    /// Delays leadership transfers.
    _admission: Option<RwLockReadGuard<'a, ()>>,
}

/// An RPC that the store executes without a protocol's help.
pub(crate) trait Handler: Rpc {
    /// Executes the RPC. Returns `None` if this member lost leadership before doing anything, and the router then retries
    /// on the next leader.
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response>;
}

impl Target<'_> {
    pub fn storage(&self) -> &Arc<Storage> {
        &self.group.local.storage
    }

    /// Checks that the token of the RPC's client, if the RPC names one, is still valid on this node.
    pub fn check(&self, client: Option<&WirePrincipal>) -> Result<(), StoreError> {
        client.map_or(Ok(()), |client| client.check(&self.store.auth))
    }

    /// Returns `None` if the request should go to another replica, and its result otherwise.
    pub(crate) fn unless_moved<T, E: From<StoreError>>(&self, result: Result<T, StoreError>) -> Option<Result<T, E>> {
        match result {
            Err(error) if self.group.has_moved(&error) => None,
            result => Some(result.map_err(E::from)),
        }
    }

    /// Returns whether another running node reports that it leads this partition. The local replica may be cut off from it.
    fn is_led_elsewhere(&self) -> bool {
        let node = &self.store.node;
        let map = node.map.load();
        let leader = self.served.and_then(|served| map.leader(served.replica.number));
        leader.is_some_and(|leader| leader != node.address && node.cluster.reachability().borrow().is_running(leader))
    }

    /// Waits until an RPC may run on this member. If the member lacks the role that the RPC needs, the error has the leader's
    /// address, if that is known. This function is not generic, so that all types of RPC share one copy.
    async fn admit(&self, needs: RpcTarget, locks: &dyn Fn() -> LockSet) -> Result<Permit<'_>, Option<String>> {
        let member = &self.group.member;
        let replica = self.served.map(|served| &served.replica);
        // Until a new replica is a voter, its data may be as old as its snapshot.
        if replica.is_some() && needs == RpcTarget::Any && !member.cluster().is_voter() {
            return Err(None);
        }

        let (mut admission, mut latch) = (None, None);
        if needs != RpcTarget::Any {
            if member.leader() == Leader::Unknown && !self.is_led_elsewhere() {
                let _ = timeout(ELECTION, member.remote_leader(false)).await;
            }

            let mut is_admitted = true;
            if let Some(replica) = replica
                && needs != RpcTarget::TransferableLeader
            {
                // Take the latch before the admission lock. Releasing a prepared lock also needs the admission lock, so
                // this request must not hold that lock while it waits for the latch.
                let locks = if needs == RpcTarget::LeaderAfterLocks { LockSet::Whole } else { locks() };
                if locks != LockSet::NONE {
                    latch = replica.latch(locks).await;
                    is_admitted = latch.is_some();
                    latch.take_if(|_| needs == RpcTarget::LeaderAfterLocks);
                }
                admission = Some(replica.admit(needs).await);
            }

            match member.leader() {
                Leader::Local if is_admitted => {}
                Leader::Remote(peer) => return Err(Some(peer.address)),
                Leader::Local | Leader::Unknown => return Err(None),
            }
        }

        member.cluster().advance_clock();
        Ok(Permit { latch: latch.map(|latch| Arc::new(latch) as _), _admission: admission })
    }
}

/// Returns the client's error for an RPC that got no response.
pub(crate) fn no_response(group: Group, failed: Failed) -> StoreError {
    match (failed, group) {
        (Failed::OutcomeUnknown, _) => StoreError::OUTCOME_UNKNOWN,
        (Failed::NoLeader, Group::Nodes) => StoreError::NoLeader,
        (Failed::NoLeader, Group::Partition(partition)) => StoreError::NoLeader.explained(format!(
            "partition {partition} has no leader at the moment: it needs a quorum of its replicas. Nothing was done there; \
             try again"
        )),
    }
}

impl Partitioned {
    pub fn new(worker: usize, node: &Arc<Node>, nodes: Replicated, auth: &Rc<AuthCache>) -> Partitioned {
        let pool = Rc::new(RpcPool::new(node.links.clone(), node.cluster.reachability()));
        let confirmations = Confirmations { batchers: Batchers::new(node, &pool), count: Cell::new(0) };
        Partitioned {
            node: Arc::clone(node),
            nodes: Rc::new(nodes),
            auth: Rc::clone(auth),
            admission: Admission::default(),
            worker,
            replicas: RefCell::new((0..node.partitions.count()).map(|_| Weak::new()).collect()),
            confirmations: Rc::new(confirmations),
            forwarded_gets: Batchers::new(node, &pool),
            pool,
        }
    }

    /// Executes an RPC in a partition. Fails if the RPC returns an error or gets no response.
    pub(crate) async fn call<T>(
        self: &Rc<Self>,
        partition: u16,
        rpc: &impl Handler<Response = RpcResult<T>>,
    ) -> Result<T, StoreError> {
        self.try_call(partition, rpc).await?.map_err(|WireError(error)| error)
    }

    /// Executes an RPC in a partition. Fails only if it gets no response.
    pub(crate) async fn try_call<W: Handler>(
        self: &Rc<Self>,
        partition: u16,
        rpc: &W,
    ) -> Result<W::Response, StoreError> {
        self.deliver(Group::Partition(partition), rpc, async |at| rpc.run(at).await, |response| response).await
    }

    /// Executes a request in a Raft group, retrying for up to `LEADER_TIMEOUT` while the leader is unknown. If this node can
    /// execute the request, it calls `local`. Otherwise it sends `rpc` to another node, and converts the response with `decode`.
    pub async fn deliver<W: Rpc, T>(
        self: &Rc<Self>,
        group: Group,
        rpc: &W,
        local: impl AsyncFn(&Target<'_>) -> Option<T>,
        decode: impl FnOnce(W::Response) -> T,
    ) -> Result<T, StoreError> {
        let until = Instant::now() + LEADER_TIMEOUT;
        let failed = 'retry: loop {
            let mut leader = match self.run_here(group, None, rpc, &local).await {
                RpcOutcome::Done(done) => return Ok(done),
                RpcOutcome::Elsewhere(leader) if !claims::is_refused() => {
                    leader.or_else(|| self.next_node(group, rpc.needs()))
                }
                _ => return Err(StoreError::NoResponseMemory),
            };

            // Follow one redirect, because a former leader knows its successor before any report shows it.
            for _ in 0..2 {
                let Some(address) = leader.take().filter(|address| *address != self.node.address) else { break };
                match send_rpc(&self.node, &self.pool, &address, group, rpc).await {
                    Ok(RpcOutcome::Done(done)) => return Ok(decode(done)),
                    Ok(RpcOutcome::Elsewhere(next)) => leader = next,
                    Ok(RpcOutcome::TooLarge(_)) => return Err(StoreError::NoResponseMemory),
                    Err(Failed::OutcomeUnknown) if rpc.repetition().has_effects() => {
                        break 'retry Failed::OutcomeUnknown;
                    }
                    Ok(RpcOutcome::LaterTerm(_)) | Err(_) => {}
                }
            }

            if Instant::now() >= until {
                break Failed::NoLeader;
            }
            let _ = timeout_at(until.min(Instant::now() + PAUSE), self.node.map_changes()).await;
        };
        Err(no_response(group, failed))
    }

    /// Executes an RPC that needs no leader on one node.
    pub(crate) async fn call_node<W: Rpc>(
        self: &Rc<Self>,
        address: &str,
        rpc: &W,
        local: &impl AsyncFn(&Target<'_>) -> Option<W::Response>,
    ) -> Result<W::Response, Failed> {
        let outcome = if address == self.node.address {
            self.run_here(Group::Nodes, None, rpc, local).await
        } else {
            send_rpc(&self.node, &self.pool, address, Group::Nodes, rpc).await?
        };
        match outcome {
            RpcOutcome::Done(done) => Ok(done),
            RpcOutcome::Elsewhere(_) | RpcOutcome::TooLarge(_) | RpcOutcome::LaterTerm(_) => Err(Failed::NoLeader),
        }
    }

    /// Executes an RPC that needs no leader on every reachable node. Returns the address and response of each node that
    /// responded.
    pub(crate) async fn call_all_nodes<W: Rpc>(
        self: &Rc<Self>,
        rpc: &W,
        local: impl AsyncFn(&Target<'_>) -> Option<W::Response>,
    ) -> Vec<(String, W::Response)> {
        let addresses: Vec<String> = self.node.map.load().reachable().map(|(address, _)| address.to_owned()).collect();
        let call = async |address: String| self.call_node(&address, rpc, &local).await.ok().map(|done| (address, done));
        join_all(addresses.into_iter().map(call)).await.into_iter().flatten().collect()
    }

    /// Returns the reported leader of a partition. If there is none and any replica will do, returns another node that has
    /// a replica.
    fn next_node(&self, group: Group, needs: RpcTarget) -> Option<String> {
        let Group::Partition(partition) = group else { return None };
        let map = self.node.map.load();
        let mut others =
            map.reachable().filter(|(address, _)| needs == RpcTarget::Any && *address != self.node.address);
        let holder = || Some(others.find(|(_, report)| report.replicas.contains_key(&partition))?.0);
        map.leader(partition).or_else(holder).map(str::to_owned)
    }

    /// Returns this thread's handle to the node's replica of a partition, if the node has one.
    pub fn served(&self, partition: u16) -> Option<Rc<Served>> {
        let kept = self.replicas.borrow().get(usize::from(partition))?.upgrade();
        if let Some(served) = kept.filter(|served| !served.replica.is_closed()) {
            return Some(served);
        }

        let replica = self.node.replica(partition)?;
        let role = Rc::new(RoleCache::new(&replica, &self.confirmations));
        let handle =
            Replicated::new(self.worker, &replica.storage, &replica.member).confirmed_by(Rc::clone(&role) as _);
        let served = Rc::new(Served { replica, handle: Rc::new(handle), role });
        self.replicas.borrow_mut()[usize::from(partition)] = Rc::downgrade(&served);

        let kept = Rc::clone(&served);
        tokio::task::spawn_local(async move { kept.replica.closed().await });
        Some(served)
    }

    /// Latches an RPC's keys and calls `run`, if this node has the role that the RPC needs. Otherwise returns a redirect.
    /// `term` is that of another node's [`Header`].
    async fn run_here<T>(
        self: &Rc<Self>,
        group: Group,
        term: Option<u64>,
        rpc: &impl Rpc,
        run: &impl AsyncFn(&Target<'_>) -> Option<T>,
    ) -> RpcOutcome<T> {
        let served = match group {
            Group::Nodes => None,
            Group::Partition(partition) => match self.served(partition) {
                None => return RpcOutcome::Elsewhere(None),
                served => served,
            },
        };
        let at = Target {
            store: self,
            group: served.as_ref().map_or(&self.nodes, |served| &served.handle),
            served: served.as_ref(),
        };

        let Permit { latch, _admission } = match at.admit(rpc.needs(), &|| rpc.locks()).await {
            Ok(permit) => permit,
            Err(leader) => return RpcOutcome::Elsewhere(leader),
        };
        // One check is enough, because the latch keeps this member from starting another leadership.
        if at.group.member.leads_after(term) {
            return RpcOutcome::LaterTerm(at.group.member.cluster().term());
        }

        let done = at.group.member.cluster().confine(term, pin!(blocking::with_guard(latch, run(&at)))).await;
        done.map_or(RpcOutcome::Elsewhere(None), RpcOutcome::Done)
    }

    /// Decodes the rest of another node's request, executes it with `run`, and encodes the outcome.
    pub async fn serve<W: Rpc>(
        self: &Rc<Self>,
        Header { group, term, .. }: Header,
        mut rest: Decoder<'_>,
        account: &Arc<Account>,
        run: impl AsyncFn(&W, &Target<'_>) -> Option<W::Response>,
    ) -> Result<Bytes, minicbor::decode::Error> {
        let rpc: W = rest.decode()?;
        // A node of 0.6 omits the term until it has applied its feature level. `LaterTerm` makes it send one. Delete this in 0.8.
        let term = term.or_else(|| rpc.repetition().has_effects().then_some(kvd_cluster::EXPIRED_TERM));

        let is_capped = rest.position() < rest.input().len();
        let bytes_max = if is_capped { Some(rest.decode()?) } else { None };

        let boxed = |outcome: RpcOutcome<W::Response>| Box::new(outcome) as AnyOutcome;
        let run = async |at: &Target<'_>| run(&rpc, at).await;
        let call = capped::Call {
            execute: &|| Box::pin(async { boxed(self.run_here(group, term, &rpc, &run).await) }),
            failure: &|error| rpc.failure(error).map(RpcOutcome::Done).map(boxed),
            repetition: rpc.repetition(),
        };
        Ok(call.respond(account, bytes_max).await)
    }
}

/// Sends an RPC to a node, and waits for the response for as long as that node keeps sending status reports. Returns
/// [`RpcOutcome::TooLarge`] only if the budget refused the memory and nothing was changed.
pub(crate) async fn send_rpc<W: Rpc>(
    node: &Node,
    pool: &RpcPool,
    address: &str,
    group: Group,
    rpc: &W,
) -> Result<RpcOutcome<W::Response>, Failed> {
    let is_capped = matches!(rpc.repetition(), Repetition::Read | Repetition::IfNoMemory);
    let expected = if is_capped { Expected::new() } else { None };
    let mut claimed = 0;
    let mut term = rpc.repetition().has_effects().then(|| known_term(node, group));

    loop {
        let mut request = encode_request(group, term, rpc);
        if let Some(expected) = &expected {
            request.extend(encode_cbor(&(claimed + expected.bytes())));
        }

        let response = exchange(node, pool, address, request).await?;
        match minicbor::decode(&response).map_err(|_| Failed::OutcomeUnknown)? {
            RpcOutcome::LaterTerm(later) => term = Some(later),
            RpcOutcome::TooLarge(needed) if claims::claim(needed.saturating_sub(claimed)) => claimed = needed,
            refused @ RpcOutcome::TooLarge(_) => return Ok(refused),
            outcome => {
                expected.inspect(|expected| expected.note(response.len()));
                return Ok(outcome);
            }
        }
    }
}

/// Returns a group's term as this node knows it. An outdated term costs one round trip.
fn known_term(node: &Node, group: Group) -> u64 {
    match group {
        Group::Nodes => node.cluster.term(),
        Group::Partition(partition) => node.map.load().leader_report(partition).map_or(0, |(_, lead)| lead.term),
    }
}

async fn exchange(node: &Node, pool: &RpcPool, address: &str, request: Vec<u8>) -> Result<Vec<u8>, Failed> {
    let mut lost = pin!(node.wait_until_lost(address));
    let connection = tokio::select! {
        biased;
        () = &mut lost => return Err(Failed::NoLeader),
        connection = pool.connection(address) => connection.map_err(|_| Failed::NoLeader)?,
    };

    let pending = connection.call(request).ok_or(Failed::NoLeader)?;
    tokio::select! {
        biased;
        response = pending => response.map_err(|_| Failed::OutcomeUnknown),
        () = lost => {
            connection.close();
            Err(Failed::OutcomeUnknown)
        }
    }
}
