//! The Redis protocol on connections: `kvd-wire` knows what the bytes mean, `execute` what they do; here is what a connection
//! remembers, and what only a server can answer.
//!
//! | file | what it owns |
//! |---|---|
//! | `connection`, `sending` | one connection: its bytes in, and how long it waits for whom; when its answers leave |
//! | `batch`, `gets` | what has arrived together, run together; GETs among it |
//! | `transaction` | MULTI, EXEC, WATCH |
//! | `attempt`, `scripts` | scripts, and other requests that may have to run again; the known scripts |
//! | `walk`, `pages` | KEYS, SCAN, RANDOMKEY: where they run, and what they find |
//! | `cursors` | the encoding of SCAN's cursors |
//! | `bits` | reads of bits |
//! | `sizes` | estimates of response sizes |
//! | `rights` | what a command asks the door for |
//! | `login` | AUTH: who the client is |
//! | `actions`, `info`, `settings` | what is asked about the connection and the server |
//! | `subscriptions`, `channels` | SUBSCRIBE and PUBLISH: of one connection, and of all |
//! | `tracking`, `tracked` | CLIENT TRACKING, likewise |
//! | `feed`, `notify` | from commits to invalidations and keyspace notifications; which of those are sent |
//! | `configure`, `reply_mode`, `wait` | CONFIG SET, CLIENT REPLY and WAIT |
//! | `monitor` | MONITOR |
//! | `mailbox`, `pushes` | what waits to be pushed to a connection, and when it leaves |
//! | `hand_on` | connections that another member of the cluster serves |
//! | `routed` | connections to a node of a store with partitions |
//! | `clients`, `traffic` | who is connected, and how much goes over the connections |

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
mod hand_on;
mod info;
mod login;
mod mailbox;
mod monitor;
mod notify;
mod pages;
mod pushes;
mod reply_mode;
mod rights;
mod routed;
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
mod walk;

use std::cell::{OnceCell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use kvd_wire::resp::encode::Output;
use kvd_wire::resp::parse::Requests;
use tokio::sync::watch;
use tracing::debug;

use super::caller::Caller;
use super::current::Held;
use super::execute::Executor;
use super::gate::Gate;
use super::shared::Shared;
use super::stream::Stream;
use super::timeouts::ConnectionTimer;

pub(super) use attempt::{Lanes, Threads};
pub(super) use channels::Channels;
pub(super) use clients::Clients;
pub(super) use routed::{NextChanges, ScriptOrder, Unit};
pub(super) use scripts::Scripts;

/// What all RESP connections of one worker share.
pub(super) struct Session {
    shared: Arc<Shared>,
    executor: Rc<Executor>,
    /// Who may come in.
    gate: Held<Gate>,
    /// What this worker counts.
    traffic: Arc<traffic::Line>,
    /// Buffers that no connection needs now.
    buffers: RefCell<Vec<Buffers>>,
    /// Where scripts run.
    jobs: attempt::Jobs,
    /// What stands in for a client while work of a node runs here.
    stand_in: OnceCell<(Rc<ConnectionTimer>, Arc<clients::Client>)>,
}

/// What a connection needs while something of it is under way; an idle one has none.
#[derive(Default)]
struct Buffers {
    /// What was read and not parsed.
    input: BytesMut,
    requests: Requests,
    output: Output,
}

/// Buffers kept for connections that wake up: more than are awake at one time on one thread.
const BUFFERS_MAX: usize = 64;

/// What a kept buffer may have, in bytes.
const KEPT_BYTES_MAX: usize = 256 << 10;

impl Session {
    pub(super) fn new(shared: &Arc<Shared>, executor: &Rc<Executor>) -> Session {
        Session {
            shared: Arc::clone(shared),
            executor: Rc::clone(executor),
            gate: shared.gate.hold(),
            traffic: shared.clients.traffic.line(),
            buffers: RefCell::default(),
            jobs: attempt::Jobs::default(),
            stand_in: OnceCell::new(),
        }
    }

    /// Serves a connection until either side ends it, or the server stops.
    pub(super) async fn connection(
        &self,
        socket: Stream,
        caller: Caller,
        timer: Rc<ConnectionTimer>,
        stopping: watch::Receiver<bool>,
    ) {
        if let Err(error) = self.serve(socket, caller, &timer, stopping).await {
            debug!(%error, "a connection ended early");
        }
    }

    async fn serve(
        &self,
        mut socket: Stream,
        caller: Caller,
        timer: &Rc<ConnectionTimer>,
        stopping: watch::Receiver<bool>,
    ) -> io::Result<()> {
        // A node's own clients don't depend on the leader of the nodes, until they subscribe.
        let Some(member) = self.shared.member().filter(|_| caller.is_forwarded || self.shared.node().is_none()) else {
            return connection::serve(self, socket, caller, timer, stopping).await;
        };
        // Another member takes this one for the leader, which it may be only soon.
        if caller.is_forwarded && member.way(true).await.is_err() {
            return hand_on::refuse(&mut socket).await;
        }
        tokio::select! {
            served = connection::serve(self, socket, caller, timer, stopping) => served,
            // What a connection remembers is of the time in which this member led.
            () = member.is_deposed() => Ok(()),
        }
    }

    fn lend(&self) -> Buffers {
        self.buffers.borrow_mut().pop().unwrap_or_default()
    }

    /// Takes buffers back that have nothing in them.
    fn take_back(&self, buffers: Buffers) {
        let mut kept = self.buffers.borrow_mut();
        if kept.len() < BUFFERS_MAX
            && buffers.input.capacity() <= KEPT_BYTES_MAX
            && buffers.output.capacity() <= KEPT_BYTES_MAX
        {
            kept.push(buffers);
        }
    }
}
