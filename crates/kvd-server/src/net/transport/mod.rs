//! A connection's bytes, below TLS and both protocols. Short reads and writes pass through the worker's [`batch`], and all others
//! go directly to the socket. See `docs/decisions/0038-socket-batching.md`.
//!
//! To its user, a [`Transport`] is a socket whose kernel buffers are slightly larger:
//!
//! - The batch may have read the next input already. That input precedes the socket's.
//! - A short write is *held*, and succeeds at once. If the socket then takes only a part of it, the rest is the connection's
//!   *remainder*. Further writes block until the remainder has been sent.
//! - If one of the batch's transfers fails, the connection's next read or write returns the error.
//!
//! [`Transport::drive`] sends a remainder whatever else the connection waits for, and before the socket closes.

pub(crate) mod batch;
mod socket;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use futures_util::task::waker_ref;
use kvd_store::{Charge, SMALL_BYTES};
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

use self::batch::{RECEIVED_BYTES_MAX, ReadSignal};
pub(crate) use self::socket::Socket;
use super::timeouts::ConnectionTimer;

/// The most output that the batch holds for one connection. Longer output is written directly, without a copy.
const HELD_BYTES_MAX: usize = 16 << 10;

/// A read of this size can bring enough requests for a whole time slice, so the held responses are sent first.
const LONG_READ_BYTES: usize = 8 << 10;

/// The batch reads a socket after this many consecutive short reads. A single one may only be the end of a long request.
const SHORT_READS_MIN: u8 = 2;

/// A handle to a connection's socket. It must be used only by the task that has created it.
#[derive(Clone)]
pub(crate) struct Transport(Rc<Endpoint>);

/// The state that a connection shares with the batch. An idle connection has neither input nor output.
struct Endpoint {
    socket: Socket,
    timer: Rc<ConnectionTimer>,
    signal: Arc<ReadSignal>,
    /// The input that the batch has read, and the connection has not.
    input: Cell<Option<Box<[u8]>>>,
    /// The output that has been accepted from the connection, but not by the socket.
    output: Cell<Vec<u8>>,
    output_state: Cell<OutputState>,
    /// The charge for `output`, if it is large enough to need one.
    charge: Cell<Option<Box<Charge>>>,
    /// The error of one of the batch's transfers.
    failure: Cell<Option<Errno>>,
    /// The number of consecutive reads that would have fitted in the batch.
    short_reads: Cell<u8>,
    /// Whether the connection's latest write was not accepted completely.
    is_blocked: Cell<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputState {
    Empty,
    /// The batch is going to send the output.
    Held,
    /// The socket is full, and the connection's task must send the output.
    Remainder,
}

impl Transport {
    /// Joins a socket to the batch of this thread.
    pub(crate) async fn new(socket: Socket, timer: &Rc<ConnectionTimer>) -> Transport {
        let task = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        Transport(Rc::new_cyclic(|endpoint| Endpoint {
            socket,
            timer: Rc::clone(timer),
            signal: batch::register(endpoint, task),
            input: Cell::default(),
            output: Cell::default(),
            output_state: Cell::new(OutputState::Empty),
            charge: Cell::default(),
            failure: Cell::default(),
            short_reads: Cell::new(SHORT_READS_MIN),
            is_blocked: Cell::new(false),
        }))
    }

    /// Runs the protocol that uses this transport, and then waits until the socket has accepted the protocol's output.
    pub(crate) async fn drive<E: From<io::Error>>(
        &self,
        mut protocol: Pin<&mut impl Future<Output = Result<(), E>>>,
    ) -> Result<(), E> {
        let result = poll_fn(|context| {
            let polled = protocol.as_mut().poll(context);
            if self.0.output_state.get() == OutputState::Remainder {
                // This call comes last, because TLS replaces the socket's waker. The protocol's next transfer gets any error.
                let _ = self.0.poll_send_remainder(context);
            }
            polled
        });
        let result = result.await;

        let finished = poll_fn(|context| match self.0.poll_finish(context) {
            // A protocol that has ended in a blocked write has given up on its client.
            Poll::Pending if self.0.is_blocked.get() => Poll::Ready(Ok(())),
            polled => polled,
        });
        let finished = finished.await;
        result.and(finished.map_err(E::from))
    }

    /// Returns the peer and local addresses, or `None` for a Unix socket.
    pub(crate) fn addresses(&self) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
        self.0.socket.addresses()
    }

    /// Polls until data is available or the client has closed the connection.
    #[inline]
    pub(crate) fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Endpoint { socket, signal, failure, short_reads, .. } = &*self.0;
        if self.0.has_input() || failure.get().is_some() {
            return Poll::Ready(Ok(()));
        }

        if short_reads.get() >= SHORT_READS_MIN && signal.wakes(context.waker()) {
            socket.poll_read_ready(&mut Context::from_waker(&waker_ref(signal)))
        } else {
            socket.poll_read_ready(context)
        }
    }

    /// Returns 1 if data is available and 0 at end of stream, without consuming anything.
    pub(crate) fn poll_peek(&self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.0.has_input() {
            return Poll::Ready(Ok(1));
        }

        self.0.check_failure()?;
        loop {
            ready!(self.0.socket.poll_read_ready(context))?;
            match self.0.socket.try_peek() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                peeked => return Poll::Ready(peeked),
            }
        }
    }

    /// Returns whether the client has closed its side of the connection, even if unread data precedes the end.
    pub(crate) fn is_read_closed(&self) -> bool {
        let ready = self.0.socket.ready(Interest::READABLE).now_or_never();
        self.0.failure.get().is_some() || ready.is_some_and(|ready| ready.map_or(true, |ready| ready.is_read_closed()))
    }

    /// Makes the kernel delay an incomplete TCP segment until the connection is shut down.
    pub(crate) fn cork(&self) -> io::Result<()> {
        kvd_platform::cork(&self.0.socket)
    }

    /// Waits until the connection has failed.
    pub(crate) async fn failed(&self) -> io::Result<()> {
        let mut socket_fails = pin!(self.0.socket.ready(Interest::ERROR));
        poll_fn(|context| match self.0.failure.get() {
            Some(_) => Poll::Ready(Ok(())),
            None => socket_fails.as_mut().poll(context).map_ok(drop),
        })
        .await
    }

    /// Polls until more data can be written.
    #[inline]
    pub(crate) fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.0.poll_send_remainder(context))?;
        self.0.socket.poll_write_ready(context)
    }

    /// Holds `pieces` for the batch, or writes as much of them as the socket accepts.
    #[inline]
    pub(crate) fn try_write(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        let endpoint = &self.0;
        let len = pieces.iter().map(|piece| piece.len()).sum();
        if batch::should_hold() && endpoint.try_hold(pieces, len) {
            batch::add_output(endpoint, len);
            return Ok(len);
        }

        // This keeps the connection's order, and no held response waits for a long transfer.
        batch::send_held();
        let written = endpoint.send_remainder().and_then(|()| endpoint.socket.try_write(pieces));
        if written.as_ref().is_ok_and(|written| *written == len) {
            endpoint.is_blocked.set(false);
        } else {
            endpoint.block();
        }
        written
    }
}

impl Endpoint {
    #[inline]
    fn has_input(&self) -> bool {
        let input = self.input.take();
        let has_input = input.is_some();
        self.input.set(input);
        has_input
    }

    /// Moves the input that the batch has read to `buffer`, or else reads from the socket.
    #[inline]
    fn try_read(&self, buffer: &mut ReadBuf<'_>) -> io::Result<()> {
        let space = buffer.remaining();
        if let Some(input) = self.input.take() {
            let (taken, rest) = input.split_at(space.min(input.len()));
            buffer.put_slice(taken);
            if !rest.is_empty() {
                self.input.set(Some(rest.into()));
            }
            return Ok(());
        }

        self.check_failure()?;
        let len = self.socket.try_read(buffer)?;
        self.note_read(len, space);
        if len >= LONG_READ_BYTES {
            batch::send_held();
        }
        Ok(())
    }

    /// Stores the result of the batch's read.
    fn finish_receive(&self, result: Result<&[u8], Errno>) {
        match result {
            // The connection's own read finds the end of the stream again.
            Ok([]) => {}
            Ok(bytes) => {
                self.input.set(Some(bytes.into()));
                self.note_read(bytes.len(), RECEIVED_BYTES_MAX);
            }
            Err(Errno::AGAIN) => self.socket.set_drained(),
            Err(errno) => self.fail(errno),
        }
    }

    /// Records that a read with this much `space` has returned `len` bytes.
    #[inline]
    fn note_read(&self, len: usize, space: usize) {
        let is_drained = 0 < len && len < space;
        if is_drained {
            self.socket.set_drained();
        }

        let is_short = is_drained && len < RECEIVED_BYTES_MAX;
        self.short_reads.set(if is_short { self.short_reads.get().saturating_add(1) } else { 0 });
    }

    /// Appends `pieces`, which have `len` bytes, to the output. Returns `false` if they must be written directly instead.
    #[inline]
    fn try_hold(&self, pieces: &[IoSlice<'_>], len: usize) -> bool {
        let is_full = self.is_blocked.get() || self.output_state.get() == OutputState::Remainder;
        if is_full || len == 0 || self.failure.get().is_some() {
            return false;
        }

        let mut output = self.output.take();
        let fits = output.len() + len <= HELD_BYTES_MAX.min(self.timer.account.turn_bytes());
        if fits {
            output.reserve_exact(len);
            for piece in pieces {
                output.extend_from_slice(piece);
            }
            if output.len() > SMALL_BYTES {
                self.charge_output(output.len());
            }
        }
        self.output.set(output);
        fits
    }

    /// Records that the protocol has found the socket full. From then on, the protocol itself reports the client's pause.
    fn block(&self) {
        self.is_blocked.set(true);
        self.timer.set_unsent_output(false);
    }

    fn charge_output(&self, bytes: usize) {
        let mut charge = self.charge.take().unwrap_or_else(|| Box::new(self.timer.account.charge()));
        charge.set(bytes);
        self.charge.set(Some(charge));
    }

    /// Handles the result of sending `output`, which has been taken from this endpoint.
    #[inline]
    fn finish_send(&self, output: Vec<u8>, result: Result<usize, Errno>) {
        match result {
            Ok(sent) if sent == output.len() => {}
            Ok(sent) => return self.keep_remainder(output, sent),
            Err(Errno::AGAIN) => return self.keep_remainder(output, 0),
            Err(errno) => self.fail(errno),
        }

        self.charge.set(None);
        if self.output_state.replace(OutputState::Empty) == OutputState::Remainder {
            self.timer.set_unsent_output(false);
            self.timer.has_progressed(output.len());
        }
    }

    /// Keeps the part of `output` that follows the `sent` bytes.
    #[cold]
    fn keep_remainder(&self, mut output: Vec<u8>, sent: usize) {
        output.drain(..sent);
        self.output.set(output);
        self.timer.has_progressed(sent);

        if self.output_state.replace(OutputState::Remainder) == OutputState::Held {
            self.timer.set_unsent_output(!self.is_blocked.get());
            self.signal.wake_task();
        }
    }

    /// Sends the remainder, if there is one. Fails with `WouldBlock` if the socket does not take all of it.
    #[inline]
    fn send_remainder(&self) -> io::Result<()> {
        while self.output_state.get() == OutputState::Remainder {
            let output = self.output.take();
            match self.socket.try_write(&[IoSlice::new(&output)]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.output.set(output);
                    return Err(error);
                }
                written => {
                    let result = written.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO));
                    self.finish_send(output, result);
                }
            }
        }
        self.check_failure()
    }

    #[inline]
    fn poll_send_remainder(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            match self.send_remainder() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => ready!(self.socket.poll_write_ready(context))?,
                sent => return Poll::Ready(sent),
            }
        }
    }

    /// Polls until the socket has accepted the last output of the connection. Further input is discarded meanwhile, because the
    /// client may read only after it has sent all its requests.
    fn poll_finish(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output_state.get() == OutputState::Held {
            batch::send_held();
        }
        if let Poll::Ready(sent) = self.poll_send_remainder(context) {
            return Poll::Ready(sent);
        }
        self.timer.reading_is_due();

        let mut space = [MaybeUninit::uninit(); SMALL_BYTES];
        loop {
            ready!(self.socket.poll_read_ready(context))?;
            match self.socket.try_read(&mut ReadBuf::uninit(&mut space)) {
                Ok(0) => return Poll::Pending,
                Ok(_) => self.timer.note_discarded_input(),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    fn fail(&self, errno: Errno) {
        self.failure.set(Some(errno));
        self.signal.wake_task();
    }

    #[inline]
    fn check_failure(&self) -> io::Result<()> {
        self.failure.get().map_or(Ok(()), |errno| Err(errno.into()))
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        batch::deregister(&self.signal);
    }
}

impl AsyncRead for Transport {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            if !self.0.has_input() {
                ready!(self.poll_read_ready(context))?;
                batch::receive_ready();
            }
            match self.0.try_read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
        }
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            if self.poll_write_ready(context)?.is_pending() {
                self.0.block();
                return Poll::Pending;
            }
            match self.try_write(pieces) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because accepted output is sent without further calls, like the output in the kernel's buffer.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.0.poll_finish(context))?;
        Poll::Ready(self.0.socket.shut_down())
    }
}
