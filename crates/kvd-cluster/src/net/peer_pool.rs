//! Persistent connections to other members, one for each member and kind of request.
//!
//! A task owns each connection, so a caller that times out leaves the connection, or the attempt to open it, intact. The task
//! discards the late response. If timeouts closed connections, the TLS handshakes of the retries would starve a busy member.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_journal::GatherBuffer;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::net::frame::{receive, send_body};
use crate::net::link::{Links, Outgoing, Purpose};
use crate::net::peers::{Kind, ResponseFuture, Transport};
use crate::protocol::control::Peer;

/// How long a response may be overdue before the connection is closed, even if the remote host is reachable.
pub(crate) const LATE_MAX: Duration = Duration::from_secs(30);

/// The first and the longest pause between attempts to connect.
pub(crate) const BACKOFF: [Duration; 2] = [Duration::from_millis(25), Duration::from_millis(400)];

/// A pool of connections that sends requests to other members over the network.
pub struct PeerPool {
    links: Links,
    purpose: Purpose,
    /// The connections by the address of their member.
    handles: Mutex<BTreeMap<String, Vec<Arc<ConnectionHandle>>>>,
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
        PeerPool { links, purpose: partition.map_or(Purpose::Members, Purpose::Replicas), handles: Mutex::default() }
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
            stream: None,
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
}

struct Connection {
    links: Links,
    purpose: Purpose,
    address: String,
    stream: Option<Outgoing>,
    backoff: Duration,
    /// The last connection error. Until the given instant, requests fail immediately with this error.
    failure: Option<(Instant, ErrorKind, String)>,
}

impl Connection {
    async fn run(mut self, mut queue: mpsc::Receiver<Request>) {
        while let Some(request) = self.next_request(&mut queue).await {
            let result = match &self.failure {
                Some((until, kind, text)) if Instant::now() < *until => Err(io::Error::new(*kind, text.clone())),
                _ => self.exchange(&request).await.inspect_err(|error| self.back_off(error)),
            };
            // The caller may have timed out.
            let _ = request.response.send(result);
        }
    }

    async fn next_request(&mut self, queue: &mut mpsc::Receiver<Request>) -> Option<Request> {
        if let Some(stream) = &mut self.stream {
            tokio::select! {
                biased;
                // An idle connection only becomes readable when the other side closes it.
                _ = stream.read_u8() => self.stream = None,
                request = queue.recv() => return request,
            }
        }
        queue.recv().await
    }

    async fn exchange(&mut self, request: &Request) -> io::Result<Bytes> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let _permit = self.links.handshake_permit(&self.address).await;
                self.stream.insert(self.links.connect_with_keepalive(&self.address, &self.purpose).await?)
            }
        };

        if request.response.is_closed() {
            return Ok(Bytes::new());
        }
        let exchange = async {
            send_body(&mut *stream, &request.bytes).await?;
            receive(stream, u32::MAX).await
        };
        let response = timeout(request.within + LATE_MAX, exchange).await??;

        // Reset the backoff only after a response. A node of an older version completes the handshake and then closes
        // the connection if it does not have the requested replica.
        self.backoff = BACKOFF[0];
        Ok(response)
    }

    fn back_off(&mut self, error: &io::Error) {
        self.stream = None;
        self.failure = Some((Instant::now() + self.backoff, error.kind(), error.to_string()));
        self.backoff = BACKOFF[1].min(2 * self.backoff);
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::net::frame::send;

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
}
