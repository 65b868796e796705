//! Multiplexed RPC between the nodes of a partitioned store. One connection per node carries many concurrent calls, and
//! responses may arrive in any order. Calls that are ready at the same time are sent in one write.
//!
//! Client requests and the Raft messages of partitions use separate connections of this kind.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_journal::GatherBuffer;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Mutex as AsyncMutex, oneshot, watch};
use tokio::time::timeout;
use tracing::debug;

use crate::net::frame::{self, BUFFER_BYTES, Body, Contiguous};
use crate::net::link::{Duplex, Links, Purpose};
use crate::net::reachability::Reachability;

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// When a connection sends its buffered frames.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Flush {
    /// As soon as no more frames are queued.
    AtOnce,
    /// After the other ready tasks have had a turn to add their frames. A system call costs far more than a frame, and every
    /// partition sends from a task of its own.
    AfterOtherTasks,
}

/// A connection pool, owned by one thread or task. While the direct link to a node is broken, it connects through a third node.
pub struct RpcPool {
    links: Links,
    reachability: watch::Receiver<Reachability>,
    by_address: Mutex<HashMap<String, Slot>>,
}

/// A pool entry. Its connection stays locked while connecting, so that concurrent callers share one.
#[derive(Clone, Default)]
struct Slot {
    /// The address of the node through which the connection goes.
    relay: Option<Arc<str>>,
    connection: Arc<AsyncMutex<Option<Arc<RpcConnection>>>>,
}

impl RpcPool {
    /// Creates an empty pool.
    pub fn new(links: Links, reachability: watch::Receiver<Reachability>) -> RpcPool {
        RpcPool { links, reachability, by_address: Mutex::default() }
    }

    /// Returns the connection to a node, connecting first if necessary.
    pub async fn connection(&self, address: &str) -> io::Result<Arc<RpcConnection>> {
        let Slot { relay, connection } = self.slot(address);
        let mut pooled = connection.lock().await;
        if let Some(connection) = pooled.as_ref().filter(|connection| connection.is_open()) {
            return Ok(Arc::clone(connection));
        }

        let connection = self.connect(relay.as_deref(), address).await?;
        Ok(Arc::clone(pooled.insert(Arc::new(connection))))
    }

    /// Returns the entry for the current route to a node. The calls on an earlier route keep their connection until they end.
    fn slot(&self, address: &str) -> Slot {
        let reachability = self.reachability.borrow();
        let relay = reachability.relay_to(address);

        let mut slots = locked(&self.by_address);
        if let Some(slot) = slots.get(address).filter(|slot| slot.relay.as_deref() == relay) {
            return slot.clone();
        }
        let slot = Slot { relay: relay.map(Arc::from), ..Slot::default() };
        slots.insert(address.to_owned(), slot.clone());
        slot
    }

    fn connect<'a>(&'a self, relay: Option<&'a str>, address: &'a str) -> BoxFuture<'a, io::Result<RpcConnection>> {
        Box::pin(async move {
            let connecting = async {
                match relay {
                    Some(relay) => self.links.connect_through(relay, address, &Purpose::Calls).await,
                    None => self.links.connect_with_keepalive(address, &Purpose::Calls).await,
                }
            };
            let stream = timeout(CONNECT_TIMEOUT, connecting).await??;

            // The kernel must not keep sending the calls of a closed connection, because their callers have given up.
            stream.get_ref().0.set_zero_linger()?;
            Ok(RpcConnection::start(stream, Flush::AtOnce))
        })
    }

    /// Drops the pooled connection, so that the next call to this node reconnects.
    pub fn forget(&self, address: &str) {
        locked(&self.by_address).remove(address);
    }
}

/// A handle of a connection. The pool and the connection's tasks own handles, and dropping any of them closes the connection.
pub struct RpcConnection(Arc<Mutex<Option<Open>>>);

/// The state of an open connection. Dropping it fails all pending calls and stops the connection's tasks.
struct Open {
    requests: UnboundedSender<(u64, GatherBuffer)>,
    last_id: u64,
    pending: BTreeMap<u64, oneshot::Sender<Vec<u8>>>,
    _stops: [oneshot::Sender<()>; 2],
}

impl RpcConnection {
    pub(crate) fn start(stream: impl Duplex + 'static, flush: Flush) -> RpcConnection {
        let (requests, queue) = unbounded_channel();
        let (stop_reading, reading_stopped) = oneshot::channel();
        let (stop_writing, writing_stopped) = oneshot::channel();
        let open = Open { requests, last_id: 0, pending: BTreeMap::new(), _stops: [stop_reading, stop_writing] };
        let state = Arc::new(Mutex::new(Some(open)));
        let handle = || RpcConnection(Arc::clone(&state));

        // Each direction has its own task. In a shared task, every request would also poll the TLS stream for responses.
        let (reader, writer) = tokio::io::split(stream);
        let connection = handle();
        let reading = read_frames(reader, move |id, response| connection.complete(id, response));
        tokio::spawn(handle().close_after(reading, reading_stopped));
        tokio::spawn(handle().close_after(write_frames(writer, queue, flush), writing_stopped));
        RpcConnection(state)
    }

    /// Runs one direction of the connection until it fails or is stopped, and then closes the connection by dropping this handle.
    async fn close_after(self, transfer: impl Future<Output = io::Result<()>>, stopped: oneshot::Receiver<()>) {
        tokio::select! {
            biased;
            _ = stopped => {}
            Err(error) = transfer => debug!(%error, "a connection to another node was closed"),
        }
    }

    /// Sends a request and returns a receiver for its response. Returns `None`, without sending, if the connection is
    /// closed. If the receiver fails, the request may have been executed.
    pub fn call(&self, request: Vec<u8>) -> Option<oneshot::Receiver<Vec<u8>>> {
        self.call_gathered(request.into())
    }

    /// Like [`call`](RpcConnection::call), for a request in any number of parts.
    pub(crate) fn call_gathered(&self, request: GatherBuffer) -> Option<oneshot::Receiver<Vec<u8>>> {
        let (sender, response) = oneshot::channel();
        let mut state = locked(&self.0);
        let open = state.as_mut()?;
        open.last_id += 1;
        open.pending.insert(open.last_id, sender);
        open.requests.send((open.last_id, request)).ok().map(|()| response)
    }

    fn complete(&self, id: u64, response: Vec<u8>) {
        // Discard the response if the caller has stopped waiting.
        let _ = locked(&self.0).as_mut().and_then(|open| open.pending.remove(&id)).map(|caller| caller.send(response));
    }

    pub(crate) fn is_open(&self) -> bool {
        locked(&self.0).is_some()
    }

    /// Closes the connection and fails all pending calls.
    pub fn close(&self) {
        *locked(&self.0) = None;
    }
}

impl Drop for RpcConnection {
    fn drop(&mut self) {
        self.close();
    }
}

/// Serves another node's calls, concurrently on the current `LocalSet`. After `stop`, it accepts no more calls
/// and returns once the last response is sent.
pub async fn serve<Response: Future<Output: AsRef<[u8]> + 'static> + 'static>(
    stream: impl Duplex,
    handler: impl Fn(Vec<u8>) -> Response,
    stop: impl Future,
) -> io::Result<()> {
    let on_request = |request, responder: Responder<Response::Output>| {
        let mut response = Box::pin(handler(request));
        // Many calls finish without waiting, and need no task.
        match response.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(response) => responder.respond(response),
            // Like every write, the work continues if the caller disconnects.
            Poll::Pending => drop(tokio::task::spawn_local(async move { responder.respond(response.await) })),
        }
    };
    serve_with(stream, on_request, stop, Flush::AtOnce).await
}

/// Sends the response to one call.
pub(crate) struct Responder<B> {
    id: u64,
    responses: UnboundedSender<(u64, Contiguous<B>)>,
}

impl<B> Responder<B> {
    pub(crate) fn respond(self, response: B) {
        // The connection may have been closed.
        let _ = self.responses.send((self.id, Contiguous(response)));
    }
}

/// Like [`serve`], but `on_request` decides where a call runs.
pub(crate) async fn serve_with<B: AsRef<[u8]>>(
    stream: impl Duplex,
    on_request: impl Fn(Vec<u8>, Responder<B>),
    stop: impl Future,
    flush: Flush,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let (responses, queue) = unbounded_channel();
    let on_request = move |id, request| on_request(request, Responder { id, responses: responses.clone() });
    let reading = async {
        tokio::select! {
            failed = read_frames(reader, on_request) => failed,
            _ = stop => Ok(()),
        }
    };
    tokio::try_join!(reading, write_frames(writer, queue, flush)).map(drop)
}

async fn read_frames(from: impl AsyncRead + Unpin, on_frame: impl Fn(u64, Vec<u8>)) -> io::Result<()> {
    let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
    loop {
        let (id, body) = frame::receive_with_id(&mut from).await?;
        on_frame(id, body);
    }
}

async fn write_frames<B: Body>(
    to: impl AsyncWrite + Unpin,
    mut queue: UnboundedReceiver<(u64, B)>,
    flush: Flush,
) -> io::Result<()> {
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
    while let Some((id, body)) = queue.recv().await {
        frame::write(&mut to, Some(id), &body).await?;
        if queue.is_empty() && flush == Flush::AfterOtherTasks {
            tokio::task::yield_now().await;
        }
        if queue.is_empty() {
            to.flush().await?;
        }
    }
    Ok(())
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tokio::io::AsyncReadExt as _;
    use tokio::sync::Notify;
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test]
    async fn frame_format_is_stable() {
        let (near, mut far) = tokio::io::duplex(64);
        let connection = RpcConnection::start(near, Flush::AtOnce);
        let response = connection.call(b"ab".into()).unwrap();

        let mut request = [0; 14];
        let reading = tokio::time::timeout(Duration::from_secs(30), far.read_exact(&mut request));
        reading.await.expect("the frame is shorter than 14 bytes").unwrap();
        assert_eq!(request, [2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'a', b'b']);

        far.write_all(&[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'c']).await.unwrap();
        drop(far);
        assert_eq!(response.await.unwrap(), b"c");
    }

    #[tokio::test]
    async fn closing_fails_pending_calls_and_interrupts_a_blocked_write() {
        let (near, mut far) = tokio::io::duplex(64);
        let connection = RpcConnection::start(near, Flush::AtOnce);
        let pending = connection.call(vec![7; 100_000]).unwrap();
        far.read_u8().await.unwrap();

        connection.close();
        assert!(connection.call(b"not sent".into()).is_none());
        pending.await.unwrap_err();
        assert!(far.read_to_end(&mut Vec::new()).await.unwrap() <= 64);
    }

    #[tokio::test]
    async fn slow_call_blocks_no_other_call_and_finishes_before_stop() {
        let (near, far) = tokio::io::duplex(64);
        let (stop, stopped) = oneshot::channel();
        let connection = RpcConnection::start(near, Flush::AtOnce);
        let go = Rc::new(Notify::new());
        let handler = |request: Vec<u8>| {
            let go = Rc::clone(&go);
            async move {
                if request == b"slow" {
                    go.notified().await;
                }
                request
            }
        };

        let calling = async {
            let slow = connection.call(b"slow".into()).unwrap();
            let long = connection.call(vec![7; 100_000]).unwrap();
            assert_eq!(long.await.unwrap(), vec![7; 100_000]);
            stop.send(()).unwrap();
            go.notify_one();
            assert_eq!(slow.await.unwrap(), b"slow");
        };

        LocalSet::new().run_until(async { tokio::join!(serve(far, handler, stopped), calling).0.unwrap() }).await;
        if let Some(late) = connection.call(b"late".into()) {
            late.await.unwrap_err();
        }
    }
}
