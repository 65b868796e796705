//! The socket of a REST connection, shared by `direct` and hyper. It also reports client activity to the
//! connection's timer.
//!
//! hyper writes each response separately, so this wrapper buffers small writes and sends them together at the end of
//! the current poll. Once the OS stops accepting data, nothing more is buffered and hyper sees normal backpressure.
//!
//! When hyper tries to read the next request, the wrapper returns `Pending`, so that `direct` can take the
//! connection back.

use std::cell::{Cell, RefCell, RefMut};
use std::future::{pending, poll_fn};
use std::io::{self, ErrorKind, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::rt::TokioIo;
use kvd_store::{Charge, SMALL_BYTES};
use kvd_types::output::Output;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::time::interval;

use crate::net::stream::Stream;
use crate::net::timeouts::{ConnectionTimer, DISCONNECT_CHECK_PERIOD};
use crate::net::write_output;
use crate::time_slice;

/// The largest write, in bytes, that is copied to the buffer. A larger write goes directly to the socket, after any
/// buffered data.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// The maximum number of bytes buffered during one poll.
const WAITING_BYTES_MAX: usize = 64 << 10;

/// The size of hyper's read buffer at first, and the most that it holds in that buffer and in the chunks of a body.
const READ_BUFFER_BYTES_MIN: usize = 8 << 10;
const READ_BUFFER_BYTES_MAX: usize = 512 << 10;

/// An interim response that probes whether a half-closed client is still reading. Clients ignore it, while a closed
/// socket replies with a reset that the next check detects.
const PROBE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// A write buffer shared by a worker's connections, so that idle connections need none.
pub(crate) type Spare = Rc<Cell<Vec<u8>>>;

/// The state of a connection when hyper is done with it.
pub(crate) enum Handoff {
    /// All requests have been served, and `direct` reads the next one.
    Direct,
    /// The connection has ended.
    Closed,
}

/// hyper's progress on the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// hyper is waiting for its first request or serving a request.
    Request,
    /// All requests read so far have a response, although the last one may not be fully written.
    Answered,
    /// hyper has tried to read the next request.
    Through,
    /// A request body was not fully read. Only hyper can find its end, so hyper keeps the connection.
    Kept,
}

/// A shared handle to a connection's socket.
#[derive(Clone)]
pub(crate) struct Socket(Rc<RefCell<Shared>>);

struct Shared {
    stream: TokioIo<Stream>,
    timer: Rc<ConnectionTimer>,
    /// Input that was already received and must be passed to hyper first.
    read: Bytes,
    stage: Stage,
    /// Data that hyper has written but the OS has not accepted yet.
    waiting: Vec<u8>,
    /// Whether the OS did not accept all buffered data.
    is_full: bool,
    /// Whether a direct write that bypassed `waiting` is blocked.
    is_blocked: bool,
    /// Whether the client disconnected while its response was being computed.
    is_disconnected: bool,
    spare: Spare,
    /// The charge for `waiting` while the client is not reading.
    output_charge: Charge,
    /// The number of bytes that hyper has received since the end of the previous request.
    received_bytes: usize,
    /// Whether hyper has not parsed the head of the next request yet.
    is_in_head: bool,
    input_charge: InputCharge,
}

/// The charge for hyper's read buffer.
enum InputCharge {
    Held(Charge),
    /// The connection reads no more until this future returns a larger charge.
    Awaited(LocalBoxFuture<'static, Charge>),
}

impl Socket {
    pub(crate) fn new(stream: Stream, timer: &Rc<ConnectionTimer>, spare: &Spare) -> Socket {
        Socket(Rc::new(RefCell::new(Shared {
            stream: TokioIo::new(stream),
            timer: Rc::clone(timer),
            read: Bytes::new(),
            stage: Stage::Request,
            waiting: Vec::new(),
            is_full: false,
            is_blocked: false,
            is_disconnected: false,
            spare: Rc::clone(spare),
            output_charge: timer.account.charge(),
            received_bytes: 0,
            is_in_head: true,
            input_charge: InputCharge::Held(timer.account.charge()),
        })))
    }

    /// Waits until the client sends data or closes its write side.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        poll_fn(|context| self.borrow().stream.inner_mut().poll_read_ready(context)).await
    }

    /// Reads without waiting. Returns the number of bytes read, 0 at EOF, or `None` if no data is available.
    pub(crate) async fn read(&self, input: &mut Vec<u8>) -> io::Result<Option<usize>> {
        poll_fn(|context| match pin!(self.borrow().stream.inner_mut().read_buf(input)).poll(context) {
            Poll::Ready(read) => Poll::Ready(read.map(Some)),
            // Callers wait in `readable` instead, where they hold no buffer and can also watch for shutdown.
            Poll::Pending => Poll::Ready(Ok(None)),
        })
        .await
    }

    /// Writes all of `output` to the socket. `input_bytes` is the size of the caller's other buffer.
    pub(crate) async fn send(&self, output: &mut Output, input_bytes: usize) -> io::Result<()> {
        // A probe must not be written into a response.
        self.borrow().is_blocked = true;
        while write_output::has_unsent(self.borrow().stream.inner(), output) {
            let written = write_output::write(self.borrow().stream.inner_mut(), output)?;
            if let Some(bytes) = written {
                self.borrow().timer.has_moved(bytes);
                if !output.is_empty() && time_slice::is_over(Instant::now()) {
                    self.borrow().output_charge.set(input_bytes + output.held_bytes());
                    time_slice::end().await;
                }
            } else {
                self.borrow().timer.reading_is_due();
                self.borrow().output_charge.set(input_bytes + output.held_bytes());
                poll_fn(|context| self.borrow().stream.inner_mut().poll_write_ready(context)).await?;
                self.borrow().timer.request_begins();
            }
        }

        let mut shared = self.borrow();
        shared.is_blocked = false;
        shared.output_charge.set(0);
        Ok(())
    }

    /// Closes the write side, after everything has been sent.
    pub(crate) async fn shut_down(&self) -> io::Result<()> {
        self.borrow().timer.reading_is_due();
        poll_fn(|context| Pin::new(&mut self.borrow().stream).poll_shutdown(context)).await
    }

    /// Runs a request outside hyper, and fails once [`Socket::while_connected`] has found that the client is gone.
    pub(crate) async fn unless_disconnected<T>(&self, mut request: impl Future<Output = T> + Unpin) -> io::Result<T> {
        poll_fn(|context| match Pin::new(&mut request).poll(context) {
            Poll::Pending if self.borrow().is_disconnected => Poll::Ready(Err(ErrorKind::ConnectionReset.into())),
            polled => polled.map(Ok),
        })
        .await
    }

    /// Passes the connection to hyper, together with the input that was already received.
    pub(crate) fn pass_to_hyper(&self, read: Bytes) {
        let mut shared = self.borrow();
        shared.read = read;
        shared.is_in_head = true;
        shared.stage = Stage::Request;
    }

    /// Runs slow work while checking that the client is still connected. If it disconnects, the connection ends and the
    /// work is dropped. `may_probe` says whether the client supports interim (1xx) responses.
    pub(crate) async fn while_connected<T>(&self, may_probe: bool, work: impl Future<Output = T>) -> T {
        let gone = async {
            let mut checks = interval(DISCONNECT_CHECK_PERIOD);
            checks.tick().await; // the first tick completes immediately
            loop {
                checks.tick().await;
                if poll_fn(|context| Poll::Ready(self.borrow().probe_disconnect(context, may_probe))).await {
                    self.borrow().is_disconnected = true;
                    // `poll_turn` or `unless_disconnected` sees the flag, and ends the connection after this poll.
                    pending::<()>().await;
                }
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = gone => never,
        }
    }

    /// Waits until the client has closed its side of the connection, or the connection has failed.
    pub(crate) async fn read_closed(&self) {
        if matches!(poll_fn(|context| self.borrow().peek(context)).await, Ok(1..)) {
            // A pipelined request keeps the socket readable, so the end of the stream causes no further wake-up.
            let mut checks = interval(DISCONNECT_CHECK_PERIOD);
            while !self.borrow().stream.inner().is_read_closed() {
                checks.tick().await;
            }
        }
    }

    /// Records that hyper has started a request.
    pub(crate) fn request_begins(&self) {
        let mut shared = self.borrow();
        shared.is_in_head = false;
        if shared.stage != Stage::Kept {
            shared.stage = Stage::Request;
        }
    }

    /// Records that a response is ready. `is_read` says whether the request body was read to the end.
    pub(crate) fn request_ends(&self, is_read: bool) {
        let mut shared = self.borrow();
        shared.received_bytes = 0;
        shared.is_in_head = is_read;
        if !is_read {
            // A cache must not evict keys for a body that is only discarded.
            shared.input_charge = InputCharge::Held(shared.timer.account.charge_for_data());
        }
        shared.charge_input();
        if shared.stage != Stage::Kept {
            shared.stage = if is_read { Stage::Answered } else { Stage::Kept };
        }
    }

    /// Flushes buffered writes after a poll of hyper's connection that returned `ended`, and decides whether hyper is
    /// done with the connection.
    pub(crate) fn poll_turn(
        &self,
        context: &mut Context<'_>,
        ended: Poll<hyper::Result<()>>,
    ) -> Poll<anyhow::Result<Handoff>> {
        let mut shared = self.borrow();
        match shared.poll_send(context) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error.into())),
            _ if shared.is_abandoned(context) => Poll::Ready(Ok(Handoff::Closed)),
            Poll::Ready(Ok(())) if ended.is_pending() && shared.stage == Stage::Through && !shared.is_blocked => {
                Poll::Ready(Ok(Handoff::Direct))
            }
            _ => ended.map_ok(|()| Handoff::Closed).map_err(anyhow::Error::from),
        }
    }

    /// Waits until the OS has accepted all buffered data. This is needed because hyper does not flush earlier responses
    /// after an error.
    pub(crate) async fn send_rest(&self) -> io::Result<()> {
        if self.borrow().is_full {
            self.borrow().timer.reading_is_due();
            poll_fn(|context| self.borrow().poll_send(context)).await?;
        }
        Ok(())
    }

    fn borrow(&self) -> RefMut<'_, Shared> {
        self.0.borrow_mut()
    }
}

impl Shared {
    /// Estimates hyper's memory for the input so far. Its buffer doubles whenever a read fills it.
    fn input_bytes(&self) -> usize {
        if self.received_bytes <= SMALL_BYTES {
            0
        } else {
            (READ_BUFFER_BYTES_MIN + 2 * self.received_bytes).min(READ_BUFFER_BYTES_MAX)
        }
    }

    fn has_read(&mut self, bytes: usize) {
        self.timer.has_read();
        self.timer.has_moved(bytes);
        self.received_bytes += bytes;
        self.charge_input();
    }

    fn charge_input(&mut self) {
        let bytes = self.input_bytes();
        if let InputCharge::Held(charge) = &mut self.input_charge {
            charge.set(bytes);
        }
    }

    /// Waits until the budget has memory for more of a long head. A body has a reservation of its own.
    fn poll_reserve_head(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let bytes = 2 * self.input_bytes();
        if let InputCharge::Held(charge) = &mut self.input_charge {
            if !self.is_in_head || charge.try_reserve(bytes) {
                return Poll::Ready(());
            }

            let mut charge = std::mem::replace(charge, self.timer.account.charge());
            self.timer.request_begins();
            self.input_charge = InputCharge::Awaited(Box::pin(async move {
                charge.insist(bytes).await;
                charge
            }));
        }

        if let InputCharge::Awaited(reserving) = &mut self.input_charge {
            self.input_charge = InputCharge::Held(ready!(reserving.as_mut().poll(context)));
            self.timer.head_is_due();
        }
        Poll::Ready(())
    }

    /// Writes the buffered data to the socket. Returns `Ready` once the OS has accepted all of it.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.waiting.is_empty() {
            let result = Pin::new(&mut self.stream).poll_write(context, &self.waiting);
            if result.is_pending() {
                self.output_charge.set(self.waiting.capacity());
                self.is_full = true;
            } else if self.is_full {
                self.is_full = false;
                self.output_charge.set(0);
            }

            let sent = ready!(self.after_write(result))?;
            if sent < self.waiting.len() {
                self.waiting.drain(..sent);
            } else {
                self.waiting.clear();
                self.spare.set(std::mem::take(&mut self.waiting));
            }
        }

        if self.stream.inner().has_buffered_output() {
            let flushed = Pin::new(&mut self.stream).poll_flush(context);
            self.is_full = flushed.is_pending();
            ready!(self.after_write(flushed.map_ok(|()| 0)))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns whether the client has abandoned its response. For an endless response, EOF is enough. Otherwise, the
    /// client must also have stopped reading.
    fn is_abandoned(&mut self, context: &mut Context<'_>) -> bool {
        self.is_disconnected
            || self.timer.is_endless() && !matches!(self.peek(context), Poll::Pending | Poll::Ready(Ok(1..)))
    }

    /// Peeks at one byte of input. Returns 1 if data is available, and 0 at EOF.
    fn peek(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.stream.inner_mut().poll_peek(context)
    }

    /// Returns whether the client has disconnected. A half-closed client may still be reading, so it is probed if no
    /// other output is pending.
    fn probe_disconnect(&mut self, context: &mut Context<'_>, may_probe: bool) -> bool {
        match self.peek(context) {
            Poll::Pending | Poll::Ready(Ok(1..)) => false,
            Poll::Ready(Err(_)) => true,
            Poll::Ready(Ok(0)) if !may_probe || self.is_blocked || !self.waiting.is_empty() => false,
            Poll::Ready(Ok(0)) => match self.stream.inner_mut().try_write(PROBE) {
                Ok(written) => written < PROBE.len(),
                Err(error) => error.kind() != ErrorKind::WouldBlock,
            },
        }
    }

    /// Buffers `pieces` if they are small enough, and returns their total length.
    fn keep(&mut self, pieces: &[IoSlice<'_>]) -> Option<usize> {
        let bytes = pieces.iter().map(|piece| piece.len()).sum();
        if self.is_full || bytes > COPIED_BYTES_MAX || self.waiting.len() + bytes > WAITING_BYTES_MAX {
            return None;
        }

        if self.waiting.capacity() == 0 {
            self.waiting = self.spare.take();
        }
        for piece in pieces {
            self.waiting.extend_from_slice(piece);
        }
        Some(bytes)
    }

    fn after_write(&self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &result {
            Poll::Pending => self.timer.cannot_write(),
            Poll::Ready(written) => self.timer.has_written(written.as_ref().copied().unwrap_or(0)),
        }
        result
    }
}

impl Read for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let mut this = self.borrow();
        if !this.read.is_empty() {
            let bytes = this.read.len().min(buffer.remaining());
            buffer.put_slice(&this.read.split_to(bytes));
            this.has_read(bytes);
            return Poll::Ready(Ok(()));
        }

        if matches!(this.stage, Stage::Answered | Stage::Through) {
            // No waker is needed, because `poll_turn` runs right after this poll and takes the connection back.
            this.stage = Stage::Through;
            return Poll::Pending;
        }

        ready!(this.poll_reserve_head(context));
        let mut counting = TokioIo::new(Counting { stream: this.stream.inner_mut(), bytes: 0 });
        ready!(Pin::new(&mut counting).poll_read(context, buffer))?;
        let bytes = counting.inner().bytes;
        this.has_read(bytes);
        Poll::Ready(Ok(()))
    }
}

/// Counts the bytes of a read, which hyper's buffer does not reveal.
struct Counting<'s> {
    stream: &'s mut Stream,
    bytes: usize,
}

impl AsyncRead for Counting<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut *self.stream).poll_read(context, buffer))?;
        self.bytes = buffer.filled().len() - before;
        time_slice::note_transfer(self.bytes);
        Poll::Ready(Ok(()))
    }
}

impl Write for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut this = self.borrow();
        if let Some(bytes) = this.keep(pieces) {
            return Poll::Ready(Ok(bytes));
        }
        ready!(this.poll_send(context))?;
        let result = Pin::new(&mut this.stream).poll_write_vectored(context, pieces);
        if let Poll::Ready(Ok(bytes)) = result {
            time_slice::note_transfer(bytes);
        }
        this.is_blocked = result.is_pending();
        this.after_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = self.borrow();
        if this.is_full { this.poll_send(context) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = self.borrow();
        ready!(this.poll_send(context))?;
        Pin::new(&mut this.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::Shutdown;
    use std::task::Waker;

    use kvd_types::Limits;
    use tokio::net::TcpListener;
    use tokio::task::spawn_blocking;

    use super::*;
    use crate::net::timeouts::Timeouts;
    use crate::net::transport::{self, Transport};

    /// Returns both ends of a new connection.
    async fn connection() -> (Socket, std::net::TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let timer = Timeouts::new(
            &Limits::DEFAULT,
            1,
            Rc::new(std::cell::Cell::new(tokio::time::Instant::now())),
            &Default::default(),
        )
        .begin();
        let transport = Transport::new(transport::Socket::Tcp(stream), &timer).await;
        (Socket::new(Stream::Plain(transport), &timer, &Spare::default()), client)
    }

    /// Runs endless work until the client is detected as disconnected.
    async fn wait_for_disconnect(socket: &Socket) {
        let mut work = pin!(socket.while_connected(true, pending::<()>()));
        poll_fn(|context| {
            assert!(work.as_mut().poll(context).is_pending());
            if socket.borrow().is_abandoned(context) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    #[tokio::test]
    async fn closed_connection_is_detected() {
        let (socket, client) = connection().await;
        drop(client);
        wait_for_disconnect(&socket).await;
    }

    #[tokio::test]
    async fn half_closed_client_is_probed_and_kept() {
        let (socket, mut client) = connection().await;
        client.shutdown(Shutdown::Write).unwrap();

        let client = spawn_blocking(move || {
            // The connection survives repeated probes.
            let mut probes = [0; 2 * PROBE.len()];
            client.read_exact(&mut probes).unwrap();
            assert_eq!(probes, [PROBE, PROBE].concat()[..]);
            client
        });
        let client = socket.while_connected(true, client).await.unwrap();
        assert!(!socket.borrow().is_abandoned(&mut Context::from_waker(Waker::noop())));

        drop(client);
        wait_for_disconnect(&socket).await;
    }

    #[tokio::test]
    async fn client_with_pending_input_is_not_probed() {
        let (socket, mut client) = connection().await;
        client.write_all(b"GET").unwrap();
        client.shutdown(Shutdown::Write).unwrap();

        let mut checks = interval(DISCONNECT_CHECK_PERIOD);
        let four_checks = async {
            for _ in 0..4 {
                checks.tick().await;
            }
        };
        socket.while_connected(true, four_checks).await;
        drop(socket);

        let mut answer = Vec::new();
        // The server closes with unread input, so the client may see a reset instead of EOF.
        let _ = client.read_to_end(&mut answer);
        assert_eq!(answer, b"");
    }
}
