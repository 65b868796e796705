//! Multiplexed RPC between nodes. One connection per node carries many concurrent calls, and responses may arrive in
//! any order. Calls that are ready at the same time are sent in one write.
//!
//! A frame consists of the body length (4 bytes), the call ID (8 bytes) and the body. Integers are little-endian.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Mutex as AsyncMutex, oneshot};
use tokio::task::AbortHandle;
use tracing::debug;

use crate::link::{Duplex, Links, Purpose};

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection is closed if the peer acknowledges no packet for this long.
const SILENCE: Duration = Duration::from_secs(5);

/// The size of the read and write buffers, which matches the maximum payload of one TLS record.
const BUFFER_BYTES: usize = 16 << 10;

/// A call ID and the body of a request or response.
type Frame = (u64, Vec<u8>);

/// A connection pool, owned by one thread or task.
pub struct RpcPool {
    links: Links,
    by_address: Mutex<HashMap<String, Slot>>,
}

/// A pool entry. It stays locked while connecting, so that concurrent callers share one connection.
type Slot = Arc<AsyncMutex<Option<Arc<RpcConnection>>>>;

/// An open connection, closed on drop.
pub struct RpcConnection {
    frames: UnboundedSender<Frame>,
    waiting: Arc<Mutex<Waiting>>,
    task: AbortHandle,
}

#[derive(Default)]
struct Waiting {
    calls: u64,
    answers: HashMap<u64, oneshot::Sender<Vec<u8>>>,
    has_ended: bool,
}

/// A guard that fails all pending calls when the connection's task ends for any reason.
struct Ended(Arc<Mutex<Waiting>>);

impl Drop for Ended {
    fn drop(&mut self) {
        *locked(&self.0) = Waiting { has_ended: true, ..Waiting::default() };
    }
}

impl RpcPool {
    pub fn new(links: Links) -> RpcPool {
        RpcPool { links, by_address: Mutex::default() }
    }

    /// Returns the connection to a node, connecting first if necessary.
    pub async fn connection(&self, address: &str) -> io::Result<Arc<RpcConnection>> {
        let slot = {
            let mut slots = locked(&self.by_address);
            slots.get(address).cloned().unwrap_or_else(|| Arc::clone(slots.entry(address.to_owned()).or_default()))
        };
        let mut slot = slot.lock().await;
        if let Some(line) = slot.as_ref().filter(|line| !locked(&line.waiting).has_ended) {
            return Ok(Arc::clone(line));
        }
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, self.links.connect(address, &Purpose::Calls)).await??;
        let socket = SockRef::from(stream.get_ref().0);
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE).with_interval(SILENCE / 5))?;
        socket.set_tcp_user_timeout(Some(SILENCE))?;
        Ok(Arc::clone(slot.insert(Arc::new(RpcConnection::start(stream)))))
    }

    /// Drops the pooled connection, so that the next call to this node reconnects.
    pub fn forget(&self, address: &str) {
        locked(&self.by_address).remove(address);
    }
}

impl RpcConnection {
    fn start(stream: impl Duplex + 'static) -> RpcConnection {
        let (frames, leaving) = unbounded_channel();
        let waiting = Arc::<Mutex<Waiting>>::default();
        let ended = Ended(Arc::clone(&waiting));
        let task = tokio::spawn(async move {
            let answered = |(number, answer): Frame| {
                // Discard the response if the caller has stopped waiting.
                let _ = locked(&ended.0).answers.remove(&number).map(|caller| caller.send(answer));
            };
            if let Err(error) = exchange(stream, leaving, answered).await {
                debug!(%error, "a connection to another node was closed");
            }
        });
        RpcConnection { frames, waiting, task: task.abort_handle() }
    }

    /// Sends a request and returns a receiver for its response. Returns `None`, without sending, if the connection is
    /// closed.
    pub fn call(&self, question: Vec<u8>) -> Option<oneshot::Receiver<Vec<u8>>> {
        let (answer, answered) = oneshot::channel();
        let mut waiting = locked(&self.waiting);
        if waiting.has_ended {
            return None;
        }
        waiting.calls += 1;
        let number = waiting.calls;
        waiting.answers.insert(number, answer);
        self.frames.send((number, question)).ok().map(|()| answered)
    }

    /// Closes the connection and fails all pending calls.
    pub fn close(&self) {
        locked(&self.waiting).has_ended = true;
        self.task.abort();
    }
}

impl Drop for RpcConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves another node's calls, each in its own task. After `stop`, it accepts no more calls and returns once the last
/// response is sent.
pub async fn serve<Answer: Future<Output: AsRef<[u8]> + 'static> + 'static>(
    stream: impl Duplex,
    answer: impl Fn(Vec<u8>) -> Answer,
    stop: impl Future,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let (frames, leaving) = unbounded_channel();
    let asked = move |(number, question): Frame| {
        let (answering, frames) = (answer(question), frames.clone());
        // Like every write, the work continues if the caller disconnects.
        tokio::task::spawn_local(async move { drop(frames.send((number, answering.await))) });
    };
    let reading = async {
        tokio::select! {
            failed = read(reader, asked) => failed,
            _ = stop => Ok(()),
        }
    };
    tokio::try_join!(reading, write(writer, leaving)).map(drop)
}

async fn exchange(stream: impl Duplex, leaving: UnboundedReceiver<Frame>, arrived: impl Fn(Frame)) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        ended = read(reader, arrived) => ended,
        ended = write(writer, leaving) => ended,
    }
}

async fn read(from: impl AsyncRead + Unpin, arrived: impl Fn(Frame)) -> io::Result<()> {
    let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
    loop {
        let (len, number) = (from.read_u32_le().await?, from.read_u64_le().await?);
        // The length can be trusted, because the peer has authenticated as a node.
        let mut body = vec![0; len as usize];
        from.read_exact(&mut body).await?;
        arrived((number, body));
    }
}

async fn write(to: impl AsyncWrite + Unpin, mut leaving: UnboundedReceiver<(u64, impl AsRef<[u8]>)>) -> io::Result<()> {
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
    while let Some((number, body)) = leaving.recv().await {
        let body = body.as_ref();
        to.write_u32_le(body.len().try_into().map_err(|_| {
            io::Error::other(
                "a message between nodes is larger than \
             4 GiB",
            )
        })?)
        .await?;
        to.write_u64_le(number).await?;
        to.write_all(body).await?;
        if leaving.is_empty() {
            to.flush().await?;
        }
    }
    Ok(())
}

/// Locks a mutex and ignores poisoning. Use this only for data that is valid between any two statements.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tokio::sync::Notify;
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test]
    async fn frame_format_is_stable() {
        let (near, mut far) = tokio::io::duplex(64);
        let line = RpcConnection::start(near);
        let response = line.call(b"ab".into()).unwrap();
        let mut request = [0; 14];
        let reading = tokio::time::timeout(Duration::from_secs(30), far.read_exact(&mut request));
        reading.await.expect("the frame is shorter than 14 bytes").unwrap();
        assert_eq!(request, [2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'a', b'b']);
        far.write_all(&[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'c']).await.unwrap();
        drop(far);
        assert_eq!(response.await.unwrap(), b"c");
    }

    #[tokio::test]
    async fn slow_call_blocks_no_other_call_and_finishes_before_stop() {
        let ((near, far), (stop, stopped)) = (tokio::io::duplex(64), oneshot::channel());
        let (line, go) = (RpcConnection::start(near), Rc::new(Notify::new()));
        let answer = |question: Vec<u8>| {
            let go = Rc::clone(&go);
            async move {
                if question == b"slow" {
                    go.notified().await;
                }
                question
            }
        };
        let calling = async {
            let (slow, long) = (line.call(b"slow".into()).unwrap(), line.call(vec![7; 100_000]).unwrap());
            assert_eq!(long.await.unwrap(), vec![7; 100_000]);
            stop.send(()).unwrap();
            go.notify_one();
            assert_eq!(slow.await.unwrap(), b"slow");
        };
        LocalSet::new().run_until(async { tokio::join!(serve(far, answer, stopped), calling).0.unwrap() }).await;
        if let Some(late) = line.call(b"late".into()) {
            late.await.unwrap_err();
        }
    }
}
