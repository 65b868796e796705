//! Calls to other nodes. One connection to each carries many at once, and answers come in any order. Calls that are ready
//! together leave in one write. Knows nothing of what is asked.
//!
//! A frame is the length of its body in four bytes, the number of the call in eight, both little-endian, and the body.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvd_cluster::{Duplex, Links, Purpose};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Mutex as AsyncMutex, oneshot};
use tokio::task::AbortHandle;
use tracing::debug;

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection ends when the other machine acknowledges nothing for so long.
const SILENCE: Duration = Duration::from_secs(5);

/// As much as one record of TLS holds.
const BUFFER_BYTES: usize = 16 << 10;

/// The number of a call, and a question or an answer.
type Frame = (u64, Vec<u8>);

/// The connections of one thread, or of one task.
pub(super) struct Calls {
    links: Links,
    by_address: Mutex<HashMap<String, Slot>>,
}

/// Locked while it connects, so that callers share one connection.
type Slot = Arc<AsyncMutex<Option<Arc<Line>>>>;

/// An open connection. It ends when this is dropped.
pub(super) struct Line {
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

/// Tells the callers, however the connection's task ends.
struct Ended(Arc<Mutex<Waiting>>);

impl Drop for Ended {
    fn drop(&mut self) {
        *locked(&self.0) = Waiting { has_ended: true, ..Waiting::default() };
    }
}

impl Calls {
    pub(super) fn new(links: Links) -> Calls {
        Calls { links, by_address: Mutex::default() }
    }

    /// The connection to a node, or a new one.
    ///
    /// # Errors
    /// The node can't be reached.
    pub(super) async fn line(&self, address: &str) -> io::Result<Arc<Line>> {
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
        Ok(Arc::clone(slot.insert(Arc::new(Line::start(stream)))))
    }

    /// The next call to this node takes a new connection.
    pub(super) fn forget(&self, address: &str) {
        locked(&self.by_address).remove(address);
    }
}

impl Line {
    fn start(stream: impl Duplex + 'static) -> Line {
        let (frames, leaving) = unbounded_channel();
        let waiting = Arc::<Mutex<Waiting>>::default();
        let ended = Ended(Arc::clone(&waiting));
        let task = tokio::spawn(async move {
            let answered = |(number, answer): Frame| {
                // A caller that has gone needs none.
                let _ = locked(&ended.0).answers.remove(&number).map(|caller| caller.send(answer));
            };
            if let Err(error) = exchange(stream, leaving, answered).await {
                debug!(%error, "a connection to another node has ended");
            }
        });
        Line { frames, waiting, task: task.abort_handle() }
    }

    /// Sends a question, and returns where its answer comes. None if the connection has ended, and nothing was sent.
    pub(super) fn call(&self, question: Vec<u8>) -> Option<oneshot::Receiver<Vec<u8>>> {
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

    /// Ends it, with all calls that wait.
    pub(super) fn cut(&self) {
        locked(&self.waiting).has_ended = true;
        self.task.abort();
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Answers the calls of another node, each in a task of its own. After `stop` it takes no more, and ends with the last answer.
///
/// # Errors
/// The connection has ended.
pub(super) async fn serve<Answer: Future<Output: AsRef<[u8]> + 'static> + 'static>(
    stream: impl Duplex,
    answer: impl Fn(Vec<u8>) -> Answer,
    stop: impl Future,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let (frames, leaving) = unbounded_channel();
    let asked = move |(number, question): Frame| {
        let (answering, frames) = (answer(question), frames.clone());
        // The work goes on without its caller, as every write does.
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
        // The other side has proved that it is a node.
        let mut body = vec![0; len as usize];
        from.read_exact(&mut body).await?;
        arrived((number, body));
    }
}

async fn write(to: impl AsyncWrite + Unpin, mut leaving: UnboundedReceiver<(u64, impl AsRef<[u8]>)>) -> io::Result<()> {
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
    while let Some((number, body)) = leaving.recv().await {
        let body = body.as_ref();
        to.write_u32_le(body.len().try_into().map_err(|_| io::Error::other("a call is longer than 4 GiB"))?).await?;
        to.write_u64_le(number).await?;
        to.write_all(body).await?;
        if leaving.is_empty() {
            to.flush().await?;
        }
    }
    Ok(())
}

/// What is behind it is whole between any two statements.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tokio::sync::Notify;
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test]
    async fn frames_keep_their_bytes() {
        let (near, mut far) = tokio::io::duplex(64);
        let line = Line::start(near);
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
    async fn a_slow_call_keeps_no_other_waiting_and_is_answered_before_a_stop() {
        let ((near, far), (stop, stopped)) = (tokio::io::duplex(64), oneshot::channel());
        let (line, go) = (Line::start(near), Rc::new(Notify::new()));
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
