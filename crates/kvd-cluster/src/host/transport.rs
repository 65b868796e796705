//! Carries the Raft messages of all partitions over three connections to each other node. Messages that are ready at the same
//! time share a packet.
//!
//! The rules of [`PeerPool`](crate::PeerPool) still apply. Each group has a bounded number of requests of each kind in
//! flight, which arrive in order. A timeout closes neither the connection nor the attempt to open it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_journal::GatherBuffer;
use tokio::runtime::Handle;
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{timeout, timeout_at};

use super::locked;
use crate::net::link::{Links, Purpose};
use crate::net::peer_pool::{BACKOFF, LATE_MAX};
use crate::net::peers::{Kind, ResponseFuture, Transport};
use crate::net::rpc::{Flush, RpcConnection};
use crate::protocol::control::Peer;

/// Requests of this size use the connection for snapshots, so that they do not delay the entries of other partitions.
/// Such a request goes alone, so that it cannot overtake the requests on the other connection, nor they it.
const LARGE_BYTES: usize = 256 << 10;

/// The number that addresses a request to the node instead of a partition.
const NODE: u16 = u16::MAX;

/// The receiver of a request. It is encoded in the request's last two bytes, so that adding it moves no data.
pub(super) enum Recipient {
    Replica(u16),
    Node,
}

impl Recipient {
    pub(super) fn split(mut request: Vec<u8>) -> Option<(Recipient, Bytes)> {
        let number = u16::from_le_bytes(*request.last_chunk()?);
        request.truncate(request.len() - size_of::<u16>());
        Some((if number == NODE { Recipient::Node } else { Recipient::Replica(number) }, request.into()))
    }
}

/// The connections to one node.
#[derive(Default)]
struct Connections {
    /// Heartbeats, votes and other small requests.
    control: Connection,
    entries: Connection,
    /// Snapshots and large entries.
    bulk: Connection,
}

/// A connection, which stays locked while it is being opened.
type Connection = Arc<AsyncMutex<ConnectionState>>;

#[derive(Default)]
struct ConnectionState {
    open: Option<Arc<RpcConnection>>,
    /// The last connection error. Until the given instant, requests fail immediately with this error.
    failure: Option<(Instant, ErrorKind, String)>,
    failures: u32,
}

/// A node's connections to the other nodes.
pub(super) struct NodePool {
    links: Links,
    runtime: Handle,
    nodes: Mutex<BTreeMap<String, Connections>>,
}

impl NodePool {
    pub(super) fn new(links: Links, runtime: Handle) -> NodePool {
        NodePool { links, runtime, nodes: Mutex::default() }
    }

    /// Sends a request to the node itself.
    pub(super) async fn call_node(&self, address: &str, mut request: Vec<u8>, within: Duration) -> io::Result<Vec<u8>> {
        request.extend(NODE.to_le_bytes());
        let exchange = async {
            let connection = self.connect(address, |connections| &connections.control).await?;
            connection.call(request).ok_or(ErrorKind::BrokenPipe)?.await.map_err(|_| ErrorKind::BrokenPipe.into())
        };
        timeout(within, exchange).await?
    }

    async fn connect(&self, address: &str, select: fn(&Connections) -> &Connection) -> io::Result<Arc<RpcConnection>> {
        let connection = {
            let mut nodes = locked(&self.nodes);
            match nodes.get(address) {
                Some(connections) => Arc::clone(select(connections)),
                None => Arc::clone(select(nodes.entry(address.to_owned()).or_default())),
            }
        };

        let mut state = connection.lock_owned().await;
        if let Some(open) = state.open.as_ref().filter(|open| open.is_open()) {
            return Ok(Arc::clone(open));
        }
        if let Some((_, kind, text)) = state.failure.as_ref().filter(|(until, ..)| Instant::now() < *until) {
            return Err(io::Error::new(*kind, text.clone()));
        }

        let links = self.links.clone();
        let address = address.to_owned();
        let connecting = self.runtime.spawn(async move {
            match links.connect_with_keepalive(&address, &Purpose::Groups).await {
                Ok(stream) => {
                    state.failures = 0;
                    Ok(Arc::clone(state.open.insert(Arc::new(RpcConnection::start(stream, Flush::AfterOtherTasks)))))
                }
                Err(error) => {
                    let backoff = BACKOFF[1].min(BACKOFF[0] * (1 << state.failures.min(8)));
                    state.failure = Some((Instant::now() + backoff, error.kind(), error.to_string()));
                    state.failures += 1;
                    Err(error)
                }
            }
        });
        connecting.await?
    }
}

/// A request whose response has not arrived yet.
struct InFlight {
    connection: Arc<RpcConnection>,
    response: oneshot::Receiver<Vec<u8>>,
    /// When to give up on the connection, even if the remote host is reachable.
    overdue: Instant,
    _slots: OwnedSemaphorePermit,
}

impl InFlight {
    async fn discard_response(self) {
        if timeout_at(self.overdue.into(), self.response).await.is_err() {
            self.connection.close();
        }
    }
}

/// A caller that waits for a response. If it gives up, its request keeps its slots until the response arrives.
struct Caller<'p> {
    pool: &'p NodePool,
    request: Option<InFlight>,
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.request.take() {
            self.pool.runtime.spawn(request.discard_response());
        }
    }
}

/// Bounds the requests of one kind that a group has in flight to one address.
type Slots = Arc<Semaphore>;

/// The transport of one replica.
pub(super) struct ReplicaTransport {
    pool: Arc<NodePool>,
    partition: u16,
    slots: Mutex<Vec<(Arc<str>, Kind, Slots)>>,
}

impl ReplicaTransport {
    pub(super) fn new(pool: &Arc<NodePool>, partition: u16) -> ReplicaTransport {
        ReplicaTransport { pool: Arc::clone(pool), partition, slots: Mutex::default() }
    }

    fn slots(&self, address: &str, kind: Kind) -> (Arc<str>, Slots) {
        let mut slots = locked(&self.slots);
        let found = slots.iter().position(|(to, of, _)| *of == kind && **to == *address).unwrap_or_else(|| {
            slots.push((address.into(), kind, Semaphore::new(kind.in_flight_max()).into()));
            slots.len() - 1
        });
        (Arc::clone(&slots[found].0), Arc::clone(&slots[found].2))
    }
}

impl Transport for ReplicaTransport {
    fn request(&self, _: u64, peer: &Peer, kind: Kind, mut request: GatherBuffer, within: Duration) -> ResponseFuture {
        let (address, slots) = self.slots(&peer.address, kind);
        let pool = Arc::clone(&self.pool);
        request.tail().extend(self.partition.to_le_bytes());
        let is_large = request.len() >= LARGE_BYTES;
        let needed_slots = if is_large { kind.in_flight_max() } else { 1 };
        let select: fn(&Connections) -> &Connection = match kind {
            Kind::Log if !is_large => |connections| &connections.entries,
            Kind::Log | Kind::Snapshot => |connections| &connections.bulk,
            _ => |connections| &connections.control,
        };

        let exchange = async move {
            let slots = slots.acquire_many_owned(needed_slots as u32).await.expect("the semaphore is never closed");
            let connection = pool.connect(&address, select).await?;
            let response = connection.call_gathered(request).ok_or(ErrorKind::BrokenPipe)?;

            let overdue = Instant::now() + within + LATE_MAX;
            let mut caller = Caller { pool: &pool, request: None };
            let in_flight = caller.request.insert(InFlight { connection, response, overdue, _slots: slots });
            let response = (&mut in_flight.response).await;
            caller.request = None;
            Ok(response.map_err(|_| ErrorKind::BrokenPipe)?.into())
        };
        Box::pin(async move { timeout(within, exchange).await? })
    }

    fn reconnect(&self, peer: &Peer) {
        locked(&self.pool.nodes).remove(&peer.address);
    }
}
