//! The worker threads, one per core. Each has its own single-threaded runtime, so a connection stays on one thread.
//! This module starts and stops the workers and assigns connections to them.

use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use kvd_alloc::Reuse;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tracing::debug;

use super::connection_info::ConnectionInfo;
use super::partitions::Sessions;
use super::peers;
use super::rest;
use super::state::ServerState;
use super::stream::Accepted;
use super::timeouts::Timeouts;

/// The protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Rest,
    /// REST on the owner's private socket.
    Private,
    Resp,
    /// The internal protocol between cluster members.
    Peer,
}

/// An accepted connection that is being passed to a worker.
pub(super) struct Incoming {
    pub(super) socket: Accepted,
    pub(super) protocol: Protocol,
    /// A slot in the connection limit, released when the connection closes.
    pub(super) permit: OwnedSemaphorePermit,
}

pub(super) struct Workers {
    shared: Arc<ServerState>,
    workers: Vec<Handle>,
}

/// The main thread's handle to a worker.
struct Handle {
    /// The channel is unbounded, because the connection permits limit its length.
    sockets: UnboundedSender<Incoming>,
    /// Asks the worker to stop within the given time.
    drain: oneshot::Sender<Duration>,
    /// Receives the number of aborted connections. The sender is dropped if the worker panics.
    drained: oneshot::Receiver<usize>,
    thread: JoinHandle<()>,
}

impl Workers {
    pub(super) fn start(count: usize, shared: &Arc<ServerState>) -> anyhow::Result<Workers> {
        let workers = (0..count).map(|index| Handle::start(index, shared)).collect::<anyhow::Result<_>>()?;
        Ok(Workers { shared: Arc::clone(shared), workers })
    }

    /// Assigns a connection to the worker that has the fewest.
    pub(super) fn assign(&self, incoming: Incoming) -> anyhow::Result<()> {
        let index = self.shared.least_loaded();
        self.shared.connections[index].opened();
        self.workers[index].sockets.send(incoming).map_err(|_| anyhow!("worker {index} has stopped"))
    }

    /// Waits up to `timeout` for requests in flight, then aborts the remaining connections and stops the threads. Fails
    /// if connections were aborted or a worker panicked.
    pub(super) async fn drain(self, timeout: Duration) -> anyhow::Result<()> {
        let mut waiting = Vec::new();
        for worker in self.workers {
            // Sending fails if the worker has died, which is detected below.
            let _ = worker.drain.send(timeout);
            waiting.push((worker.drained, worker.thread));
        }
        let mut cut = 0;
        for (drained, thread) in waiting {
            cut += drained.await.map_err(|_| anyhow!("a worker panicked"))?;
            thread.join().map_err(|_| anyhow!("a worker panicked"))?;
        }
        if cut > 0 {
            anyhow::bail!("{cut} connections were still busy after {timeout:?} and were closed");
        }
        Ok(())
    }
}

impl Handle {
    fn start(index: usize, shared: &Arc<ServerState>) -> anyhow::Result<Handle> {
        let (sockets, incoming) = unbounded_channel();
        let (drain, told_to_drain) = oneshot::channel();
        let (has_drained, drained) = oneshot::channel();
        let (begins, begun) = mpsc::channel();
        let shared = Arc::clone(shared);
        let work = move || {
            // The runtime is not `Send`, so build it on this thread and report the result to the main thread.
            let runtime = match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => runtime,
                Err(error) => return drop(begins.send(Err(error))),
            };
            drop(begins.send(Ok(())));
            let cut = runtime.block_on(serve(index, shared, incoming, told_to_drain));
            // Sending fails only if the main thread has stopped waiting.
            let _ = has_drained.send(cut);
        };
        let name = format!("kvd-worker-{index}");
        let thread = std::thread::Builder::new().name(name).spawn(work).context("cannot start a thread")?;
        begun.recv().context("a worker panicked")?.context("cannot start the async runtime")?;
        Ok(Handle { sockets, drain, drained, thread })
    }
}

/// The state with which one worker serves its connections.
struct Services {
    index: usize,
    shared: Arc<ServerState>,
    sessions: Rc<Sessions>,
    /// Signals connections to stop. Each open connection holds a receiver.
    stopping: watch::Sender<bool>,
}

/// Serves connections until asked to drain. Returns the number of connections that had to be aborted.
async fn serve(
    index: usize,
    shared: Arc<ServerState>,
    mut incoming: UnboundedReceiver<Incoming>,
    mut told_to_drain: oneshot::Receiver<Duration>,
) -> usize {
    let reuse = Reuse::begin();
    let mut timeouts = Timeouts::new(&shared.limits, shared.connections.len());
    let services =
        Services { index, sessions: Sessions::of_worker(index, &shared), shared, stopping: watch::Sender::new(false) };
    if index == 0 {
        tokio::task::spawn_local(Rc::clone(services.sessions.executor.router()).run_recovery());
        tokio::task::spawn_local(super::tokens::check_file(Rc::clone(&services.sessions)));
    }
    let timeout = loop {
        tokio::select! {
            Some(connection) = incoming.recv() => services.begin(connection, &mut timeouts),
            now = timeouts.sweep() => {
                services.sessions.rest.sweep(now);
                reuse.release();
            }
            timeout = &mut told_to_drain => break timeout,
        }
    };
    let (shared, rest) = (Arc::clone(&services.shared), Rc::clone(&services.sessions.rest));
    let open = || shared.connections[index].open();
    let Ok(timeout) = timeout else {
        // The main thread has exited without draining, so the process is ending.
        return open();
    };
    let sweeping = async {
        loop {
            rest.sweep(timeouts.sweep().await);
        }
    };
    tokio::select! {
        () = services.end() => 0,
        never = sweeping => never,
        () = tokio::time::sleep(timeout) => open(),
    }
}

impl Services {
    /// Spawns the task that serves a connection on this thread.
    fn begin(&self, incoming: Incoming, timeouts: &mut Timeouts) {
        let Incoming { socket, protocol, permit } = incoming;
        let ended = Ended { shared: Arc::clone(&self.shared), index: self.index, _permit: permit };
        let timer = timeouts.begin();
        if protocol != Protocol::Private && self.sessions.rest.requires_auth() {
            timeouts.require_auth(&timer);
        }
        let shared = Arc::clone(&self.shared);
        let task = match protocol {
            Protocol::Rest | Protocol::Private => {
                let (session, timer, mut stopping) =
                    (Rc::clone(&self.sessions.rest), Rc::clone(&timer), self.stopping.subscribe());
                tokio::task::spawn_local(async move {
                    let _ended = ended;
                    let served = async {
                        let stream = socket.open(&shared, &timer, protocol, &mut stopping).await?;
                        let caller = ConnectionInfo::new(&stream)?;
                        rest::serve(session, stream, caller, protocol == Protocol::Private, timer, stopping).await
                    };
                    if let Err(error) = served.await {
                        debug!(%error, "a connection ended early");
                    }
                })
            }
            Protocol::Resp => {
                let (session, timer, mut stopping) =
                    (Rc::clone(&self.sessions.resp), Rc::clone(&timer), self.stopping.subscribe());
                tokio::task::spawn_local(async move {
                    let _ended = ended;
                    let opened = socket.open(&shared, &timer, protocol, &mut stopping).await;
                    match opened.and_then(|stream| Ok((ConnectionInfo::new(&stream)?, stream))) {
                        Ok((caller, stream)) => session.connection(stream, caller, timer, stopping).await,
                        Err(error) => debug!(%error, "a connection ended early"),
                    }
                })
            }
            Protocol::Peer => {
                let sessions = Rc::clone(&self.sessions);
                let (timer_here, stopping) = (Rc::clone(&timer), self.stopping.subscribe());
                tokio::task::spawn_local(async move {
                    let _ended = ended;
                    if let Err(error) = peers::serve(shared, sessions, socket, timer_here, stopping).await {
                        debug!(%error, "a connection from another member ended early");
                    }
                })
            }
        };
        timeouts.register(&timer, task.abort_handle());
    }

    /// Signals all connections to stop, and waits for their requests to finish.
    async fn end(self) {
        self.stopping.send_replace(true);
        self.stopping.closed().await;
    }
}

/// A guard that counts a connection as closed, even if its task is aborted or panics.
struct Ended {
    shared: Arc<ServerState>,
    index: usize,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.shared.connections[self.index].closed();
    }
}
