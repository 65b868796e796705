//! The worker threads, one per core. Each has its own single-threaded runtime, so a connection stays on one thread.
//! This module starts and stops the workers and assigns connections to them.

use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::FutureExt as _;
use kvd_alloc::Reuse;
use kvd_store::{Connections, Pressure, check_token_file};
use kvd_types::Limits;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tokio::task::AbortHandle;
use tracing::debug;

use super::state::ServerState;
use crate::net::connection_info::ConnectionInfo;
use crate::net::listener::{NewConnection, are_connections_short};
use crate::net::stream::Protocol;
use crate::net::timeouts::{Conditions, Timeouts};
use crate::net::transport::batch;
use crate::peer::{self, Services};
use crate::state::WorkerState;
use crate::{backup, resp, rest, sentinel, time_slice};

pub(crate) struct Workers {
    server: Arc<ServerState>,
    workers: Vec<Handle>,
}

/// The main thread's handle to a worker.
struct Handle {
    /// The channel is unbounded, because the connection permits limit its length.
    sockets: UnboundedSender<NewConnection>,
    /// Asks the worker to stop within the given time.
    drain: oneshot::Sender<Duration>,
    /// Receives the number of aborted connections. The sender is dropped if the worker panics.
    drained: oneshot::Receiver<usize>,
    thread: JoinHandle<()>,
}

impl Workers {
    pub(crate) fn start(count: usize, server: &Arc<ServerState>) -> anyhow::Result<Workers> {
        let resp = Arc::new(resp::Shared::new(server));
        let workers = (0..count).map(|index| Handle::start(index, &resp)).collect::<anyhow::Result<_>>()?;
        Ok(Workers { server: Arc::clone(server), workers })
    }

    /// Assigns a connection to one of the workers that have the fewest.
    pub(crate) fn assign(&self, incoming: NewConnection) -> anyhow::Result<()> {
        let index = Connections::assign(&self.server.connections);
        self.workers[index].sockets.send(incoming).map_err(|_| anyhow!("worker {index} has stopped"))
    }

    /// Waits up to `timeout` for requests in flight, then aborts the remaining connections and stops the threads. Fails
    /// if connections were aborted or a worker panicked.
    pub(crate) async fn drain(self, timeout: Duration) -> anyhow::Result<()> {
        let mut waiting = Vec::new();
        for worker in self.workers {
            // Sending fails if the worker has died, which is detected below.
            let _ = worker.drain.send(timeout);
            waiting.push((worker.drained, worker.thread));
        }

        let mut aborted = 0;
        for (drained, thread) in waiting {
            aborted += drained.await.map_err(|_| anyhow!("a worker panicked"))?;
            thread.join().map_err(|_| anyhow!("a worker panicked"))?;
        }
        if aborted > 0 {
            anyhow::bail!("{aborted} connections were still busy after {timeout:?} and were closed");
        }
        Ok(())
    }
}

impl Handle {
    fn start(index: usize, resp: &Arc<resp::Shared>) -> anyhow::Result<Handle> {
        let (sockets, incoming) = unbounded_channel();
        let (drain, drain_signal) = oneshot::channel();
        let (has_drained, drained) = oneshot::channel();
        let (has_started, started) = mpsc::channel();

        let resp = Arc::clone(resp);
        let work = move || {
            // The runtime is not `Send`, so build it on this thread and report the result to the main thread.
            let runtime = match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => runtime,
                Err(error) => return drop(has_started.send(Err(error))),
            };
            drop(has_started.send(Ok(())));
            kvd_engine::request_thread::mark();
            let aborted = runtime.block_on(serve(index, resp, incoming, drain_signal));
            // Sending fails only if the main thread has stopped waiting.
            let _ = has_drained.send(aborted);
        };

        let name = format!("kvd-worker-{index}");
        let thread = std::thread::Builder::new().name(name).spawn(work).context("cannot start a thread")?;
        started.recv().context("a worker panicked")?.context("cannot start the async runtime")?;
        Ok(Handle { sockets, drain, drained, thread })
    }
}

/// The state with which one worker serves its connections.
struct Dispatcher {
    worker: Rc<WorkerState>,
    protocols: Rc<Services>,
    /// Signals connections to stop. Each open connection holds a receiver.
    stopping: watch::Sender<bool>,
}

/// Serves connections until asked to drain. Returns the number of connections that had to be aborted.
async fn serve(
    index: usize,
    resp: Arc<resp::Shared>,
    mut incoming: UnboundedReceiver<NewConnection>,
    mut drain_signal: oneshot::Receiver<Duration>,
) -> usize {
    let reuse = Reuse::begin();
    let worker = Rc::new(WorkerState::new(index, &resp.server));
    let server = Arc::clone(&worker.server);
    let mut timeouts =
        Timeouts::new(&server.config.limits, server.connections.len(), Rc::clone(&worker.clock), &worker.allowance);

    if !server.config.socket_batching {
        batch::use_plain_calls();
    }
    tokio::task::spawn_local(batch::send_after_each_turn());
    if index == 0 {
        tokio::task::spawn_local(maintain(Rc::clone(&worker)));
    }
    let resp = Rc::new(resp::service(&worker, resp));
    let protocols = Rc::new(Services { rest: rest::Service::new(&worker, &resp), resp, idle: Rc::default() });
    let services = Dispatcher { worker, protocols: Rc::clone(&protocols), stopping: watch::Sender::new(false) };

    let mut inquiries = server.inquiries.join();

    let timeout = loop {
        tokio::select! {
            Some(connection) = incoming.recv() => services.begin(connection, &mut timeouts),
            Some(inquiry) = inquiries.recv() => timeouts.answer(inquiry),
            now = timeouts.sweep(|| conditions(&server)) => {
                if index == 0 {
                    server.channels.mailboxes.sweep();
                }
                protocols.rest.sweep(now);
                server.holders.publish(index, timeouts.holders());
                services.worker.recorder.rearm();
                reuse.release();
            }
            timeout = &mut drain_signal => break timeout,
        }
    };

    drop(inquiries);
    batch::close();

    let open = || server.connections[index].open();
    let Ok(timeout) = timeout else {
        // The main thread has exited without draining, so the process is ending.
        return open();
    };
    let sweeping = async {
        loop {
            protocols.rest.sweep(timeouts.sweep(|| conditions(&server)).await);
        }
    };
    tokio::select! {
        () = services.end() => 0,
        never = sweeping => never,
        () = tokio::time::sleep(timeout) => open(),
    }
}

fn conditions(server: &ServerState) -> Conditions {
    Conditions {
        // `kvd config init` and `kvd config show` write the default value, so that value shows no intent.
        is_timeout_set: server.config.limits.body_idle_timeout != Limits::DEFAULT.body_idle_timeout,
        are_connections_short: are_connections_short(),
        pressure: Pressure::latest(),
    }
}

/// Runs the store's periodic tasks that need a worker thread, once the store is loaded.
async fn maintain(worker: Rc<WorkerState>) {
    worker.server.backend.wait().await;
    if let Some(store) = worker.store() {
        tokio::join!(
            store.maintain(),
            check_token_file(store, &worker.server.auth),
            backup::serve(&worker.server, store)
        );
    }
}

impl Dispatcher {
    /// Spawns the task that serves a connection on this thread.
    fn begin(&self, incoming: NewConnection, timeouts: &mut Timeouts) {
        let NewConnection { socket, protocol, permit } = incoming;
        let ended = Ended { server: Arc::clone(&self.worker.server), index: self.worker.index, _permit: permit };
        let timer = timeouts.begin();
        timer.address.set(socket.address());
        timer.set_tcp_descriptor(socket.tcp_descriptor());
        if protocol != Protocol::Private && self.worker.auth.requires_auth() {
            timeouts.require_auth(&timer);
        }

        let services = Rc::clone(&self.protocols);
        let task_timer = Rc::clone(&timer);
        // The worker stops only after every task has dropped this receiver, and so has sent its last responses.
        let stopping = self.stopping.subscribe();
        // Each protocol has its own task type, so that a task is only as large as its protocol needs.
        let task = match protocol {
            Protocol::Rest | Protocol::Private => spawn(ended, async move {
                let stream = socket.open(&services.rest.server.tls, &task_timer, protocol, &stopping).await?;
                let transport = stream.transport().clone();
                let client = services.rest.client_state(
                    ConnectionInfo::new(&stream)?,
                    &task_timer,
                    protocol == Protocol::Private,
                );
                transport.drive(pin!(rest::serve(&services.rest, stream, &client, &stopping))).await
            }),
            Protocol::Resp => spawn(ended, async move {
                let stream = socket.open(&services.rest.server.tls, &task_timer, protocol, &stopping).await?;
                let transport = stream.transport().clone();
                let info = ConnectionInfo::new(&stream)?;
                Ok(transport.drive(pin!(resp::serve(&services.resp, stream, &info, &task_timer, &stopping))).await?)
            }),
            Protocol::Sentinel => spawn(ended, async move {
                let stream = socket.open(&services.rest.server.tls, &task_timer, protocol, &stopping).await?;
                let transport = stream.transport().clone();
                Ok(transport
                    .drive(pin!(sentinel::serve(&services.resp.worker, stream, &task_timer, &stopping)))
                    .await?)
            }),
            Protocol::Peer => spawn(ended, peer::serve(services, socket, task_timer, stopping)),
        };
        timeouts.register(&timer, task);
    }

    /// Signals all connections to stop, and waits for their requests to finish.
    async fn end(self) {
        self.stopping.send_replace(true);
        self.stopping.closed().await;
    }
}

/// Spawns a connection's task on this thread.
fn spawn(ended: Ended, connection: impl Future<Output = anyhow::Result<()>> + 'static) -> AbortHandle {
    // An async block would store the connection's future twice.
    let task = time_slice::sliced(connection).map(move |served| {
        drop(ended);
        if let Err(error) = served {
            debug!(%error, "a connection ended early");
        }
    });
    tokio::task::spawn_local(task).abort_handle()
}

/// A guard that counts a connection as closed, even if its task is aborted or panics.
struct Ended {
    server: Arc<ServerState>,
    index: usize,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.server.connections[self.index].closed();
    }
}
