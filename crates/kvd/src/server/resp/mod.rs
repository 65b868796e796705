//! The Redis protocol (RESP) server: connection state and command dispatch. `kvd-wire` parses requests and formats
//! responses, and `execute` runs commands on the store.
//!
//! | Module | Purpose |
//! |---|---|
//! | `connection`, `sending` | The I/O loop, and holding back responses until commits are visible |
//! | `batch`, `gets` | Pipelined execution and the GET fast path |
//! | `transaction` | MULTI, EXEC and WATCH |
//! | `attempt`, `scripts` | Optimistic transactions and the script cache |
//! | `scan`, `pages`, `cursors` | KEYS, SCAN and RANDOMKEY |
//! | `bits` | Bit reads |
//! | `sizes` | Response size estimates |
//! | `login`, `permissions` | Authentication and authorization |
//! | `actions`, `info`, `settings` | Connection and server commands |
//! | `subscriptions`, `channels` | Pub/sub state, per connection and shared |
//! | `tracking`, `tracked` | Client-side caching state, per connection and shared |
//! | `feed`, `notify` | Invalidations and keyspace notifications |
//! | `configure`, `reply_mode`, `wait`, `monitor` | CONFIG SET, CLIENT REPLY, WAIT and MONITOR |
//! | `mailbox`, `pushes` | Queuing and delivery of push messages |
//! | `proxy` | Proxying from a follower to the leader |
//! | `routed` | Request routing in a partitioned store |
//! | `clients`, `traffic` | The connection registry and traffic counters |

mod actions;
mod attempt;
mod batch;
mod bits;
mod channels;
mod clients;
mod configure;
mod connection;
mod cursors;
mod feed;
mod gets;
mod info;
mod login;
mod mailbox;
mod monitor;
mod notify;
mod pages;
mod permissions;
mod proxy;
mod pushes;
mod reply_mode;
mod routed;
mod scan;
mod scripts;
mod sending;
mod settings;
mod sizes;
mod subscriptions;
mod tracked;
mod tracking;
mod traffic;
mod transaction;
mod wait;

use std::cell::{OnceCell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use kvd_resp::encode::Output;
use kvd_resp::parse::Requests;
use tokio::sync::watch;
use tracing::debug;

use super::authenticate::Authenticator;
use super::connection_info::ConnectionInfo;
use super::current::Cached;
use super::execute::Executor;
use super::state::ServerState;
use super::stream::Stream;
use super::timeouts::ConnectionTimer;

pub(super) use attempt::{ContentionQueue, Threads};
pub(super) use channels::Channels;
pub(super) use clients::Clients;
pub(super) use routed::{NextChanges, RespBatch, ScriptCommand};
pub(super) use scripts::Scripts;

/// The state shared by all RESP connections of one worker.
pub(super) struct Session {
    shared: Arc<ServerState>,
    executor: Rc<Executor>,
    /// This worker's handle to the authenticator.
    authenticator: Cached<Authenticator>,
    /// This worker's traffic counters.
    traffic: Arc<traffic::WorkerCounters>,
    /// A pool of unused connection buffers.
    buffers: RefCell<Vec<Buffers>>,
    jobs: attempt::Jobs,
    /// A placeholder timer and client for executing routed requests, which have no socket.
    placeholder_client: OnceCell<(Rc<ConnectionTimer>, Arc<clients::Client>)>,
}

/// The I/O buffers of an active connection. Idle connections have none.
#[derive(Default)]
struct Buffers {
    /// Received bytes that have not been parsed yet.
    input: BytesMut,
    requests: Requests,
    output: Output,
}

/// The size of the buffer pool, which exceeds the usual number of active connections on one thread.
const BUFFERS_MAX: usize = 64;

/// The largest capacity, in bytes, of a buffer that is kept for reuse.
const KEPT_BYTES_MAX: usize = 256 << 10;

impl Session {
    pub(super) fn new(shared: &Arc<ServerState>, executor: &Rc<Executor>) -> Session {
        Session {
            shared: Arc::clone(shared),
            executor: Rc::clone(executor),
            authenticator: shared.authenticator.cache(),
            traffic: shared.clients.traffic.line(),
            buffers: RefCell::default(),
            jobs: attempt::Jobs::default(),
            placeholder_client: OnceCell::new(),
        }
    }

    /// Serves a connection until either side closes it or the server stops.
    pub(super) async fn connection(
        &self,
        socket: Stream,
        caller: ConnectionInfo,
        timer: Rc<ConnectionTimer>,
        stopping: watch::Receiver<bool>,
    ) {
        if let Err(error) = self.serve(socket, caller, &timer, stopping).await {
            debug!(%error, "connection closed with an error");
        }
    }

    async fn serve(
        &self,
        mut socket: Stream,
        caller: ConnectionInfo,
        timer: &Rc<ConnectionTimer>,
        stopping: watch::Receiver<bool>,
    ) -> io::Result<()> {
        // Direct clients of a partitioned node do not depend on the leader of the node group until they subscribe.
        let Some(member) = self.shared.member().filter(|_| caller.is_forwarded || self.shared.node().is_none()) else {
            return connection::serve(self, socket, caller, timer, stopping).await;
        };
        // The forwarding member believes that this member is the leader. Wait, because it may be about to become the
        // leader.
        if caller.is_forwarded && member.route(true).await.is_err() {
            return proxy::refuse(&mut socket).await;
        }
        tokio::select! {
            served = connection::serve(self, socket, caller, timer, stopping) => served,
            // Close the connection when leadership is lost, because its state is valid only for that leadership period.
            () = member.wait_leadership_lost() => Ok(()),
        }
    }

    fn acquire_buffers(&self) -> Buffers {
        self.buffers.borrow_mut().pop().unwrap_or_default()
    }

    /// Returns empty buffers to the pool.
    fn release_buffers(&self, buffers: Buffers) {
        let mut kept = self.buffers.borrow_mut();
        if kept.len() < BUFFERS_MAX
            && buffers.input.capacity() <= KEPT_BYTES_MAX
            && buffers.output.capacity() <= KEPT_BYTES_MAX
        {
            kept.push(buffers);
        }
    }
}
