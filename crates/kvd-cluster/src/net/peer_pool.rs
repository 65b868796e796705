//! Persistent connections to other members, one for each member and kind of request. Requests are pipelined, and their responses
//! arrive in the same order.
//!
//! A task owns each connection, so a caller that times out leaves the connection, or the attempt to open it, intact. The task
//! discards the late response. If timeouts closed connections, the TLS handshakes of the retries would starve a busy member.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_journal::GatherBuffer;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{timeout, timeout_at};

use crate::net::frame::{receive, send_body};
use crate::net::link::{Links, Outgoing, Purpose};
use crate::net::peers::{Kind, ResponseFuture, Transport};
use crate::protocol::control::Peer;

/// How long a response may be overdue before the connection is closed, even if the remote host is reachable.
pub(crate) const LATE_MAX: Duration = Duration::from_secs(30);

/// The first and the longest pause between attempts to connect.
pub(crate) const BACKOFF: [Duration; 2] = [Duration::from_millis(25), Duration::from_millis(400)];

/// The size of a connection's read buffer. Most responses are smaller, and larger ones bypass it.
const RESPONSE_BUFFER_BYTES: usize = 256;

/// A pool of connections that sends requests to other members over the network.
pub struct PeerPool {
    links: Links,
    purpose: Purpose,
    /// The connections by the address of their member.
    handles: Mutex<BTreeMap<String, Vec<Arc<ConnectionHandle>>>>,
    /// Where `try_connect` has last reached each member, so that it resolves a name only after a failure.
    resolved: Arc<Mutex<BTreeMap<String, SocketAddr>>>,
}

/// The handle of a connection's task.
struct ConnectionHandle {
    kind: Kind,
    requests: mpsc::Sender<Request>,
    /// Aborts the task on drop.
    _task: JoinSet<()>,
}

struct Request {
    bytes: GatherBuffer,
    within: Duration,
    response: oneshot::Sender<io::Result<Bytes>>,
}

impl PeerPool {
    /// Creates the connections of a member, or of a replica of `partition`. Each opens at its first request.
    pub fn new(links: Links, partition: Option<u16>) -> PeerPool {
        let purpose = partition.map_or(Purpose::Members, Purpose::Replicas);
        PeerPool { links, purpose, handles: Mutex::default(), resolved: Arc::default() }
    }

    fn connection(&self, address: &str, kind: Kind) -> Arc<ConnectionHandle> {
        let mut handles = self.handles.lock().unwrap_or_else(PoisonError::into_inner);
        // A connection's task stops when the runtime that spawned it shuts down, so reuse the connection only if its
        // task is running.
        let found = handles.get(address).and_then(|handles| handles.iter().find(|handle| handle.kind == kind));
        if let Some(handle) = found.filter(|handle| !handle.requests.is_closed()) {
            return Arc::clone(handle);
        }

        let (requests, queue) = mpsc::channel(1);
        let links = self.links.clone();
        let purpose = self.purpose.clone();
        let connection = Connection {
            links,
            purpose,
            address: address.to_owned(),
            in_flight_max: kind.in_flight_max(),
            backoff: BACKOFF[0],
            failure: None,
        };
        let mut task = JoinSet::new();
        task.spawn(connection.run(queue));
        let handle = Arc::new(ConnectionHandle { kind, requests, _task: task });

        let handles = handles.entry(address.to_owned()).or_default();
        handles.retain(|stopped| stopped.kind != kind);
        handles.push(Arc::clone(&handle));
        handle
    }
}

impl Transport for PeerPool {
    fn request(&self, _: u64, peer: &Peer, kind: Kind, bytes: GatherBuffer, within: Duration) -> ResponseFuture {
        let handle = self.connection(&peer.address, kind);
        let exchange = async move {
            let (response, responded) = oneshot::channel();
            handle.requests.send(Request { bytes, within, response }).await.map_err(|_| ErrorKind::BrokenPipe)?;
            responded.await.map_err(|_| ErrorKind::BrokenPipe)?
        };
        Box::pin(async move { timeout(within, exchange).await.map_err(|_| ErrorKind::TimedOut)? })
    }

    fn reconnect(&self, peer: &Peer) {
        self.handles.lock().unwrap_or_else(PoisonError::into_inner).remove(&peer.address);
    }

    /// Usually only the TCP handshake is tested. The kernel completes it, so a busy member does not look unreachable.
    fn try_connect(&self, peer: &Peer, within: Duration) -> BoxFuture<'static, io::Result<()>> {
        let resolved = Arc::clone(&self.resolved);
        let address = peer.address.clone();
        let failing = self.links.has_failing_handshakes(&address).then(|| (self.links.clone(), self.purpose.clone()));
        let connecting = async move {
            if let Some((links, purpose)) = failing {
                return links.connect(&address, &purpose).await.map(drop);
            }

            let known = resolved.lock().unwrap_or_else(PoisonError::into_inner).remove(&address);
            let socket = match known {
                Some(known) => TcpStream::connect(known).await?,
                None => TcpStream::connect(&address).await?,
            };
            resolved.lock().unwrap_or_else(PoisonError::into_inner).insert(address, socket.peer_addr()?);

            // A reset leaves no port in TIME_WAIT.
            socket.set_zero_linger()
        };
        Box::pin(async move { timeout(within, connecting).await.map_err(|_| ErrorKind::TimedOut)? })
    }
}

struct Connection {
    links: Links,
    purpose: Purpose,
    address: String,
    in_flight_max: usize,
    backoff: Duration,
    /// The last connection error. Until the given instant, requests fail immediately with this error.
    failure: Option<(Instant, ErrorKind, String)>,
}

/// A request whose response has not arrived yet.
struct Sent<'w> {
    response: oneshot::Sender<io::Result<Bytes>>,
    /// When to give up on the connection.
    overdue: Instant,
    _slot: SemaphorePermit<'w>,
}

impl Connection {
    async fn run(mut self, mut queue: mpsc::Receiver<Request>) {
        while let Some(request) = queue.recv().await {
            let connected = match &self.failure {
                Some((until, kind, text)) if Instant::now() < *until => Err(io::Error::new(*kind, text.clone())),
                _ => self.connect().await.inspect_err(|error| self.back_off(error)),
            };
            match connected {
                Ok(stream) => self.exchange(stream, request, &mut queue).await,
                // The caller may have timed out.
                Err(error) => drop(request.response.send(Err(error))),
            }
        }
    }

    async fn connect(&self) -> io::Result<Outgoing> {
        let _permit = self.links.handshake_permit(&self.address).await;
        self.links.connect_with_keepalive(&self.address, &self.purpose).await
    }

    /// Sends `first` and the requests in `queue` until the connection ends. The requests that are then in flight fail.
    async fn exchange(&mut self, stream: Outgoing, first: Request, queue: &mut mpsc::Receiver<Request>) {
        let slots = Semaphore::new(self.in_flight_max);
        let (reader, writer) = tokio::io::split(stream);
        let (sent, mut in_flight) = mpsc::unbounded_channel();
        let mut oldest = None;

        // The connection counts as failed until its first response.
        self.failure = Some((Instant::now(), ErrorKind::UnexpectedEof, String::new()));

        let ended = tokio::select! {
            biased;
            ended = self.receive_responses(reader, &mut oldest, &mut in_flight) => ended,
            ended = send_requests(writer, first, queue, &slots, &sent) => ended,
        };

        let error = match ended {
            Ok(()) if self.failure.is_none() => return,
            Ok(()) => ErrorKind::UnexpectedEof.into(),
            Err(error) => error,
        };
        for request in oldest.into_iter().chain(std::iter::from_fn(|| in_flight.try_recv().ok())) {
            // The caller may have timed out.
            drop(request.response.send(Err(io::Error::new(error.kind(), error.to_string()))));
        }
        self.back_off(&error);
    }

    /// Passes each response to its caller. `oldest` holds the request whose response is next. Returns `Ok` if the other side
    /// closes the connection while no request is in flight.
    async fn receive_responses<'w>(
        &mut self,
        reader: impl AsyncRead + Unpin,
        oldest: &mut Option<Sent<'w>>,
        in_flight: &mut mpsc::UnboundedReceiver<Sent<'w>>,
    ) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(RESPONSE_BUFFER_BYTES, reader);
        loop {
            *oldest = tokio::select! {
                biased;
                request = in_flight.recv() => request,
                // Whatever has happened, reading the response of a request in flight reports it.
                _ = reader.fill_buf() => in_flight.try_recv().ok(),
            };
            let Some(overdue) = oldest.as_ref().map(|request| request.overdue) else { return Ok(()) };

            let response = timeout_at(overdue.into(), receive(&mut reader, u32::MAX)).await??;
            // The caller may have timed out.
            drop(oldest.take().map(|request| request.response.send(Ok(response))));

            // Reset the backoff only after a response. A member that is stopping can complete the handshake and then close
            // the connection.
            self.backoff = BACKOFF[0];
            self.failure = None;
        }
    }

    fn back_off(&mut self, error: &io::Error) {
        self.failure = Some((Instant::now() + self.backoff, error.kind(), error.to_string()));
        self.backoff = BACKOFF[1].min(2 * self.backoff);
    }
}

/// Sends each request once it has one of the `slots`, unless its caller has given up by then.
async fn send_requests<'w>(
    mut writer: impl AsyncWrite + Unpin,
    first: Request,
    queue: &mut mpsc::Receiver<Request>,
    slots: &'w Semaphore,
    sent: &mpsc::UnboundedSender<Sent<'w>>,
) -> io::Result<()> {
    let mut first = Some(first);
    loop {
        // A request stays in the queue until it can be sent, so that it does not fail with this connection.
        let slot = slots.acquire().await.expect("the semaphore is never closed");
        let next = if first.is_some() { first.take() } else { queue.recv().await };
        let Some(Request { bytes, within, response }) = next else { return Ok(()) };

        if !response.is_closed() {
            let overdue = Instant::now() + within + LATE_MAX;
            sent.send(Sent { response, overdue, _slot: slot }).map_err(|_| ErrorKind::BrokenPipe)?;
            send_body(&mut writer, &bytes).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::{FuturesOrdered, StreamExt as _};
    use tokio::net::TcpListener;
    use tokio::sync::Barrier;
    use tokio::task::unconstrained;

    use super::*;
    use crate::net::frame::send;
    use crate::net::peer_server::serve_peer;
    use crate::net::peers::APPENDS_MAX;

    #[tokio::test]
    async fn a_timeout_keeps_the_connection_and_its_late_response_is_discarded() {
        let links = Links::new(b"secret").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = Peer { address: listener.local_addr().unwrap().to_string() };
        let pool = PeerPool::new(links.clone(), None);
        let ask = |text: &'static str, within| pool.request(1, &peer, Kind::Log, Vec::from(text).into(), within);
        let long = Duration::from_secs(60);

        // The first caller gives up before the handshake has begun. Only this one connection is ever accepted.
        assert_eq!(ask("never sent", Duration::from_millis(10)).await.unwrap_err().kind(), ErrorKind::TimedOut);
        let (_, mut stream) = links.accept(listener.accept().await.unwrap().0).await.unwrap();

        let late = tokio::select! {
            response = ask("late", long) => panic!("{response:?}"),
            request = receive(&mut stream, 100) => request.unwrap(),
        };
        assert_eq!(late, "late");

        let respond = async {
            send(&mut stream, &late).await.unwrap();
            let request = receive(&mut stream, 100).await.unwrap();
            send(&mut stream, &request).await.unwrap();
        };
        assert_eq!(tokio::join!(ask("next", long), respond).0.unwrap(), "next");
    }

    #[tokio::test]
    async fn requests_are_pipelined_and_each_gets_its_own_response() {
        let links = Links::new(b"secret").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = Peer { address: listener.local_addr().unwrap().to_string() };
        let pool = PeerPool::new(links.clone(), None);

        // No request gets its response before a whole window of them has arrived.
        let window = Arc::new(Barrier::new(APPENDS_MAX));
        let arrived = Mutex::new(Vec::new());
        let echo = |request: Bytes| -> BoxFuture<'static, Bytes> {
            arrived.lock().unwrap().push(request[0]);
            let window = Arc::clone(&window);
            Box::pin(async move {
                window.wait().await;
                request
            })
        };
        let serving = async {
            let (_, stream) = links.accept(listener.accept().await.unwrap().0).await.unwrap();
            serve_peer(stream, &echo).await
        };

        let numbers = Vec::from_iter(0..3 * APPENDS_MAX as u8);
        let ask = |number: &u8| pool.request(1, &peer, Kind::Log, vec![*number].into(), Duration::from_secs(60));
        let asking: FuturesOrdered<_> = numbers.iter().map(ask).map(unconstrained).collect();
        let responses: Vec<u8> = tokio::select! {
            ended = serving => panic!("{ended:?}"),
            responses = asking.map(|response| response.unwrap()[0]).collect() => responses,
        };
        assert_eq!(responses, numbers);
        assert_eq!(*arrived.lock().unwrap(), numbers);
    }
}
