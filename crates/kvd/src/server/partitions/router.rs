//! Routes an RPC to the replica that can execute it, on this node or another, and follows leader changes. An RPC is
//! retried only if it had no effect or is idempotent. Each worker has its own router.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kvd_atomic::LockSet;
use kvd_cluster::rpc::{self, RpcPool};
use kvd_cluster::{Duplex, Leader};
use minicbor::{Decode, Decoder, Encode};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::warn;

use super::capped;
use super::map::Map;
use super::node::Node;
use super::replica::Replica;
use super::rpc_types::{Kind, Rpc, RpcHandler, RpcTarget};
use crate::server::authenticate::Authenticator;
use crate::server::body::{COUNTED_BYTES_MIN, counted};
use crate::server::current::Cached;
use crate::server::execute::Executor;
use crate::server::member::LEADER_TIMEOUT;
use crate::server::state::ServerState;
use crate::server::{blocking, outbound, resp, rest};

/// The pause between retries. A routing change ends it early.
const PAUSE: Duration = Duration::from_millis(50);

/// How long an RPC waits on a member that knows no leader, since that member may win the election.
const ELECTION: Duration = Duration::from_millis(250);

/// One worker's executor and protocol sessions, for either a replica or the server itself.
pub(in crate::server) struct Sessions {
    pub(in crate::server) shared: Arc<ServerState>,
    pub(in crate::server) executor: Rc<Executor>,
    pub(in crate::server) rest: Rc<rest::Session>,
    pub(in crate::server) resp: Rc<resp::Session>,
    pub(super) authenticator: Cached<Authenticator>,
}

/// Identifies a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(in crate::server) enum Group {
    /// The node group, which replicates tokens and the layout.
    #[n(0)]
    Nodes,
    #[n(1)]
    Partition(#[n(0)] u16),
}

/// The reason why an RPC has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Failed {
    /// No leader was reached in time, and nothing was changed.
    NoLeader,
    /// The request was sent, but its response was lost.
    OutcomeUnknown,
}

/// A member's response to an RPC.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(super) enum Outcome<Done> {
    #[n(0)]
    Done(#[n(0)] Done),
    /// This member did not execute the RPC. The field holds the leader's address, if it is known.
    #[n(1)]
    Elsewhere(#[n(0)] Option<String>),
    /// Nothing was changed. The response needs this many bytes, which is more than the caller allowed.
    #[n(2)]
    TooLarge(#[n(0)] usize),
}

/// One worker's RPC client for all Raft groups.
pub(in crate::server) struct Router {
    index: usize,
    shared: Arc<ServerState>,
    /// The node's own sessions, which the worker owns.
    own: OnceCell<Weak<Sessions>>,
    /// The sessions of each replica. A task keeps each entry alive until its replica is closed.
    replicas: RefCell<HashMap<u16, Weak<Served>>>,
    /// The connection pool and the cached routing map, created on first use.
    ways: OnceCell<(RpcPool, Cached<Map>)>,
}

/// A replica together with one worker's sessions for it.
pub(super) struct Served {
    pub(super) replica: Arc<Replica>,
    pub(super) sessions: Sessions,
}

impl Sessions {
    fn new(index: usize, shared: &Arc<ServerState>, router: &Rc<Router>) -> Sessions {
        let executor = Rc::new(Executor::new(index, shared, Rc::clone(router)));
        let rest = Rc::new(rest::Session::new(index, shared, &executor));
        let resp = Rc::new(resp::Session::new(shared, &executor));
        Sessions { shared: Arc::clone(shared), executor, rest, resp, authenticator: shared.authenticator.cache() }
    }

    /// Creates a worker's router and its sessions for the server itself.
    pub(in crate::server) fn of_worker(index: usize, shared: &Arc<ServerState>) -> Rc<Sessions> {
        let (own, replicas, ways) = Default::default();
        let router = Rc::new(Router { index, shared: Arc::clone(shared), own, replicas, ways });
        let sessions = Rc::new(Sessions::new(index, shared, &router));
        router.own.get_or_init(|| Rc::downgrade(&sessions));
        sessions
    }
}

impl Router {
    /// Returns the node. Panics if the store is not partitioned.
    pub(in crate::server) fn node(&self) -> &Arc<Node> {
        self.shared.node().expect("only a partitioned store routes requests")
    }

    /// Returns the node's own sessions, or `None` once the worker has stopped.
    pub(super) fn own(&self) -> Option<Rc<Sessions>> {
        self.own.get()?.upgrade()
    }

    fn ways(&self) -> &(RpcPool, Cached<Map>) {
        self.ways.get_or_init(|| (RpcPool::new(self.node().links.clone()), self.node().map.cache()))
    }

    /// Calls `see` with the current routing map.
    pub(in crate::server) fn map<R>(&self, see: impl FnOnce(&Map) -> R) -> R {
        self.node().map.read(&self.ways().1, |map, _| see(map))
    }

    /// Executes an RPC in a Raft group, retrying for up to `LEADER_TIMEOUT` while the leader is unknown.
    pub(in crate::server) async fn execute<W: Rpc>(
        self: &Rc<Self>,
        group: Group,
        work: &W,
    ) -> Result<W::Response, Failed> {
        let until = Instant::now() + LEADER_TIMEOUT;
        loop {
            let mut leader = match self.execute_locally(group, work).await {
                Outcome::Done(done) => return Ok(done),
                Outcome::Elsewhere(leader) if !outbound::is_refused() => {
                    leader.or_else(|| self.next_node(group, work.needs()))
                }
                // The response budget refused the memory. This error is discarded, and the request is retried once
                // memory is available.
                Outcome::Elsewhere(_) | Outcome::TooLarge(_) => return Err(Failed::NoLeader),
            };
            // Follow one redirect, because a former leader knows its successor before any report shows it.
            for _ in 0..2 {
                let Some(address) = leader.take().filter(|address| *address != self.node().address) else { break };
                match call(self.node(), &self.ways().0, &address, group, work).await {
                    Ok(Outcome::Done(done)) => return Ok(done),
                    Ok(Outcome::Elsewhere(next)) => leader = next,
                    Ok(Outcome::TooLarge(_)) => return Err(Failed::NoLeader),
                    Err(Failed::OutcomeUnknown) if !work.is_repeatable() => return Err(Failed::OutcomeUnknown),
                    Err(_) => {}
                }
            }
            if Instant::now() >= until {
                return Err(Failed::NoLeader);
            }
            let _ = timeout_at(until.min(Instant::now() + PAUSE), self.node().map_changes()).await;
        }
    }

    /// Executes an RPC that needs no leader on every reachable node. Returns the address and response of each node that
    /// responded.
    pub(in crate::server) async fn execute_on_all_nodes<W: Rpc>(
        self: &Rc<Self>,
        work: &W,
    ) -> Vec<(String, W::Response)> {
        let addresses: Vec<String> = self.map(|map| map.reachable().map(|(address, _)| address.to_owned()).collect());
        let ask = async |address: String| self.execute_on_node(&address, work).await.ok().map(|done| (address, done));
        join_all(addresses.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Executes an RPC that needs no leader on one node.
    pub(in crate::server) async fn execute_on_node<W: Rpc>(
        self: &Rc<Self>,
        address: &str,
        work: &W,
    ) -> Result<W::Response, Failed> {
        let outcome = match address == self.node().address {
            true => self.execute_locally(Group::Nodes, work).await,
            false => call(self.node(), &self.ways().0, address, Group::Nodes, work).await?,
        };
        match outcome {
            Outcome::Done(done) => Ok(done),
            Outcome::Elsewhere(_) | Outcome::TooLarge(_) => Err(Failed::NoLeader),
        }
    }

    /// Returns the reported leader of a partition. If there is none and any replica will do, returns another node that
    /// has a replica.
    fn next_node(&self, group: Group, needs: RpcTarget) -> Option<String> {
        let Group::Partition(partition) = group else { return None };
        self.map(|map| {
            let mut others =
                map.reachable().filter(|(address, _)| needs == RpcTarget::Any && *address != self.node().address);
            let holder = || Some(others.find(|(_, report)| report.replicas.contains_key(&partition))?.0);
            map.leader(partition).or_else(holder).map(str::to_owned)
        })
    }

    /// Executes an RPC on this node, or returns a redirect.
    async fn execute_locally<W: Rpc>(self: &Rc<Self>, group: Group, work: &W) -> Outcome<W::Response> {
        match group {
            Group::Nodes => match self.own() {
                Some(sessions) => run(&sessions, None, work).await,
                None => Outcome::Elsewhere(None),
            },
            Group::Partition(partition) => match self.served(partition) {
                Some(served) => run(&served.sessions, Some(&served.replica), work).await,
                None => Outcome::Elsewhere(None),
            },
        }
    }

    pub(super) fn served(self: &Rc<Self>, partition: u16) -> Option<Rc<Served>> {
        let kept = self.replicas.borrow().get(&partition).and_then(Weak::upgrade);
        if let Some(served) = kept.filter(|served| !served.replica.is_closed()) {
            return Some(served);
        }
        let replica = self.node().replica(partition)?;
        let served = Rc::new(Served { sessions: Sessions::new(self.index, &replica.shared, self), replica });
        self.replicas.borrow_mut().insert(partition, Rc::downgrade(&served));
        let kept = Rc::clone(&served);
        tokio::task::spawn_local(async move { kept.replica.closed().await });
        Some(served)
    }

    /// Serves another node's calls until `stop` completes.
    pub(in crate::server) async fn serve(self: &Rc<Self>, stream: impl Duplex, stop: impl Future) -> io::Result<()> {
        let answer = |question: Vec<u8>| {
            let router = Rc::clone(self);
            async move {
                let response = router.answer(&question).await.unwrap_or_else(|error| {
                    warn!("another node sent a request that this version of kvd does not understand: {error}");
                    encode(&Outcome::<()>::Elsewhere(None))
                });
                // The calling node has already reserved memory for this response, so this node only counts it as buffer
                // usage.
                if response.len() < COUNTED_BYTES_MIN {
                    Bytes::from(response)
                } else {
                    counted(response, &router.shared.buffers)
                }
            }
        };
        rpc::serve(stream, answer, stop).await
    }

    async fn answer(self: &Rc<Self>, question: &[u8]) -> io::Result<Vec<u8>> {
        let mut rest = Decoder::new(question);
        let (kind, group): (Kind, Group) = rest.decode().map_err(io::Error::other)?;
        kind.dispatch(Arrived { router: self, group, rest }).await
    }
}

struct Arrived<'a> {
    router: &'a Rc<Router>,
    group: Group,
    rest: Decoder<'a>,
}

impl RpcHandler for Arrived<'_> {
    async fn with<W: Rpc>(mut self) -> io::Result<Vec<u8>> {
        let work: W = self.rest.decode().map_err(io::Error::other)?;
        // Box the future, or every call would use as much memory as the largest RPC type.
        let running = Box::pin(self.router.execute_locally(self.group, &work));
        if self.rest.position() == self.rest.input().len() {
            return Ok(encode(&running.await));
        }
        let bytes_max = self.rest.decode().map_err(io::Error::other)?;
        // Only limit the encoded response of a read. Rejecting the response of a completed write would make the caller
        // execute the write again.
        let encoded_max = if work.is_read() { bytes_max } else { usize::MAX };
        let encoded =
            outbound::within(bytes_max, running).await.and_then(|outcome| capped::encode(&outcome, encoded_max));
        Ok(encoded.unwrap_or_else(|needed| encode(&Outcome::<()>::TooLarge(needed))))
    }
}

async fn run<W: Rpc>(sessions: &Sessions, replica: Option<&Replica>, work: &W) -> Outcome<W::Response> {
    let Some(member) = sessions.shared.member() else { return Outcome::Elsewhere(None) };
    // Until a new replica is a voter, its data may be as old as its snapshot.
    if replica.is_some() && work.needs() == RpcTarget::Any && !member.cluster().is_voter() {
        return Outcome::Elsewhere(None);
    }
    let (needs, mut _admitted, mut turn) = (work.needs(), None, None);
    if needs != RpcTarget::Any {
        if member.leader() == Leader::Unknown {
            let _ = timeout(ELECTION, member.route(false)).await;
        }
        let mut is_admitted = true;
        if let Some(replica) = replica.filter(|_| needs != RpcTarget::TransferableLeader) {
            // Take the latch before the admission lock. Releasing a prepared lock also needs the admission lock, so
            // this request must not hold that lock while it waits for the latch.
            let footprint = if needs == RpcTarget::LeaderAfterLocks { LockSet::Whole } else { work.footprint() };
            if footprint != LockSet::NONE {
                turn = replica.latch(footprint).await;
                is_admitted = turn.is_some();
                turn.take_if(|_| needs == RpcTarget::LeaderAfterLocks);
            }
            _admitted = Some(replica.admit(needs).await);
        }
        match member.leader() {
            Leader::Local if is_admitted => {}
            Leader::Remote(peer) => return Outcome::Elsewhere(Some(peer.address)),
            Leader::Local | Leader::Unknown => return Outcome::Elsewhere(None),
        }
    }
    blocking::with_guard(turn.map(|turn| Arc::new(turn) as _), work.run(sessions))
        .await
        .map_or(Outcome::Elsewhere(None), Outcome::Done)
}

/// Sends an RPC to a node, and waits for the response for as long as that node keeps sending status reports. Returns
/// [`Outcome::TooLarge`] only if the response budget refused the memory and nothing was changed.
pub(super) async fn call<W: Rpc>(
    node: &Node,
    calls: &RpcPool,
    address: &str,
    group: Group,
    work: &W,
) -> Result<Outcome<W::Response>, Failed> {
    let is_capped = (work.is_read() || work.asks_for_admission()) && outbound::Claims::current().is_some();
    let mut claimed = 0;
    loop {
        let mut request = encode_request(group, work);
        if is_capped {
            request.extend(encode(&(claimed + capped::FIRST_BYTES_MAX)));
        }
        let response = exchange(node, calls, address, request).await?;
        let outcome = minicbor::decode(&response).map_err(|_| Failed::OutcomeUnknown)?;
        let needed = match outcome {
            Outcome::TooLarge(needed) => needed,
            _ if work.is_read() => response.len(),
            _ => return Ok(outcome),
        };
        if is_capped && !outbound::claim(needed.saturating_sub(claimed)) {
            return Ok(Outcome::TooLarge(needed));
        }
        if !matches!(outcome, Outcome::TooLarge(_)) {
            return Ok(outcome);
        }
        claimed = needed;
    }
}

async fn exchange(node: &Node, calls: &RpcPool, address: &str, request: Vec<u8>) -> Result<Vec<u8>, Failed> {
    let mut lost = std::pin::pin!(node.wait_until_lost(address));
    let line = tokio::select! {
        biased;
        () = &mut lost => return Err(Failed::NoLeader),
        line = calls.connection(address) => line.map_err(|_| Failed::NoLeader)?,
    };
    let answered = line.call(request).ok_or(Failed::NoLeader)?;
    tokio::select! {
        biased;
        answer = answered => answer.map_err(|_| Failed::OutcomeUnknown),
        () = lost => {
            line.close();
            Err(Failed::OutcomeUnknown)
        }
    }
}

/// Encodes an RPC request for another node.
pub(super) fn encode_request<W: Rpc>(group: Group, work: &W) -> Vec<u8> {
    let mut question = encode(&(W::KIND, group));
    minicbor::encode(work, &mut question).expect("writing to memory cannot fail");
    question
}

fn encode(value: &impl Encode<()>) -> Vec<u8> {
    minicbor::to_vec(value).expect("writing to memory cannot fail")
}
