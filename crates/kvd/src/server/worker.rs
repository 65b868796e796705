//! The threads that serve: one per core, each with a single-threaded runtime of its own, so that a connection never leaves
//! its thread. Owns their start, the handing over of sockets and their end; what is said on a connection is a session's.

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

use super::caller::Caller;
use super::partitions::Sessions;
use super::peers;
use super::rest;
use super::shared::Shared;
use super::stream::Accepted;
use super::timeouts::Timeouts;

/// What a client and the server speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Rest,
    /// REST, with the server's owner.
    Private,
    Resp,
    /// Members of one cluster, with each other.
    Peer,
}

/// A connection on its way to a worker.
pub(super) struct Incoming {
    /// Belongs to no runtime yet.
    pub(super) socket: Accepted,
    /// What is spoken on it.
    pub(super) protocol: Protocol,
    /// One of the connections that may be open; given back when this one ends.
    pub(super) permit: OwnedSemaphorePermit,
}

/// All workers of a server.
pub(super) struct Workers {
    shared: Arc<Shared>,
    workers: Vec<Handle>,
}

/// A worker, as the main thread sees it.
struct Handle {
    /// Not bounded itself: what is in it is bounded by the permits.
    sockets: UnboundedSender<Incoming>,
    /// Tells the worker to end within a time.
    drain: oneshot::Sender<Duration>,
    /// Number of connections that had to be cut; dropped without an answer if the worker panicked.
    drained: oneshot::Receiver<usize>,
    thread: JoinHandle<()>,
}

impl Workers {
    /// Starts `count` threads.
    ///
    /// # Errors
    /// The system gives no thread or no event queue.
    pub(super) fn start(count: usize, shared: &Arc<Shared>) -> anyhow::Result<Workers> {
        let workers = (0..count).map(|index| Handle::start(index, shared)).collect::<anyhow::Result<_>>()?;
        Ok(Workers { shared: Arc::clone(shared), workers })
    }

    /// Gives a connection to the worker that has the fewest.
    ///
    /// # Errors
    /// The worker is gone.
    pub(super) fn hand_over(&self, incoming: Incoming) -> anyhow::Result<()> {
        let index = self.shared.least_loaded();
        self.shared.connections[index].opened();
        self.workers[index].sockets.send(incoming).map_err(|_| anyhow!("worker {index} is gone"))
    }

    /// Lets requests under way finish for at most `timeout`, then cuts what is left, and ends the threads.
    ///
    /// # Errors
    /// Connections had to be cut, or a worker panicked.
    pub(super) async fn drain(self, timeout: Duration) -> anyhow::Result<()> {
        let mut waiting = Vec::new();
        for worker in self.workers {
            // A worker that is gone can't be told; it is noticed below.
            let _ = worker.drain.send(timeout);
            waiting.push((worker.drained, worker.thread));
        }
        let mut cut = 0;
        for (drained, thread) in waiting {
            cut += drained.await.map_err(|_| anyhow!("a worker panicked"))?;
            thread.join().map_err(|_| anyhow!("a worker panicked"))?;
        }
        if cut > 0 {
            anyhow::bail!("{cut} connections were still busy after {timeout:?} and were cut");
        }
        Ok(())
    }
}

impl Handle {
    fn start(index: usize, shared: &Arc<Shared>) -> anyhow::Result<Handle> {
        let (sockets, incoming) = unbounded_channel();
        let (drain, told_to_drain) = oneshot::channel();
        let (has_drained, drained) = oneshot::channel();
        let (begins, begun) = mpsc::channel();
        let shared = Arc::clone(shared);
        let work = move || {
            // Made here, since it can't leave its thread. The main thread waits for either word.
            let runtime = match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => runtime,
                Err(error) => return drop(begins.send(Err(error))),
            };
            drop(begins.send(Ok(())));
            let cut = runtime.block_on(serve(index, shared, incoming, told_to_drain));
            // The main thread has given up waiting if it no longer listens.
            let _ = has_drained.send(cut);
        };
        let name = format!("kvd-worker-{index}");
        let thread = std::thread::Builder::new().name(name).spawn(work).context("starting a thread")?;
        begun.recv().context("a worker panicked")?.context("starting a runtime")?;
        Ok(Handle { sockets, drain, drained, thread })
    }
}

/// What one thread serves its connections with.
struct Services {
    index: usize,
    shared: Arc<Shared>,
    sessions: Rc<Sessions>,
    /// Tells connections to end; each has a receiver as long as it is there.
    stopping: watch::Sender<bool>,
}

/// Serves connections until told to drain. Returns how many had to be cut.
async fn serve(
    index: usize,
    shared: Arc<Shared>,
    mut incoming: UnboundedReceiver<Incoming>,
    mut told_to_drain: oneshot::Receiver<Duration>,
) -> usize {
    let reuse = Reuse::begin();
    let mut timeouts = Timeouts::new(&shared.limits, shared.connections.len());
    let services =
        Services { index, sessions: Sessions::of_worker(index, &shared), shared, stopping: watch::Sender::new(false) };
    if index == 0 {
        tokio::task::spawn_local(Rc::clone(services.sessions.executor.router()).tend());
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
        // The main thread is gone without a word, and the process with it.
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
    /// Begins to serve one connection on this thread.
    fn begin(&self, incoming: Incoming, timeouts: &mut Timeouts) {
        let Incoming { socket, protocol, permit } = incoming;
        let ended = Ended { shared: Arc::clone(&self.shared), index: self.index, _permit: permit };
        let timer = timeouts.begin();
        if protocol != Protocol::Private && self.sessions.rest.asks() {
            timeouts.is_stranger(&timer);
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
                        let caller = Caller::new(&stream)?;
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
                    match opened.and_then(|stream| Ok((Caller::new(&stream)?, stream))) {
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
                        debug!(%error, "a connection of another member ended early");
                    }
                })
            }
        };
        timeouts.can_end(&timer, task.abort_handle());
    }

    /// Lets what is under way finish.
    async fn end(self) {
        self.stopping.send_replace(true);
        self.stopping.closed().await;
    }
}

/// Counts a connection as closed however it ends: also when it is cut, or its task panics.
struct Ended {
    shared: Arc<Shared>,
    index: usize,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.shared.connections[self.index].closed();
    }
}
