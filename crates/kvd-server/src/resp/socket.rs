//! The socket of a Redis client, which may send a whole pipeline before it reads any reply.
//!
//! Once the kernel's buffers are full, such a client and a server that only waits to write would deadlock. The socket then *reads
//! ahead* into a backlog, which is charged to the client. The backlog also takes as many bytes of replies as it has of requests,
//! so that those requests can run. It therefore needs about twice the pipeline's requests or twice its replies, whichever is
//! less.
//!
//! Every read and write passes through the backlog, which keeps the order when a connection is proxied or handed back.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Buf as _;
use kvd_store::Charge;
use kvd_types::output::{Output, PIECE_BYTES};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;
use tokio::time::timeout;

use crate::net::closings::Reason;
use crate::net::stream::Stream;
use crate::net::timeouts::ConnectionTimer;
use crate::net::write_output;
use crate::state::ServerState;
use crate::time_slice;

/// The backlog grows in steps of this size.
const STEP_BYTES: usize = 16 << 10;

/// How long the client must have read nothing before the socket reads ahead. The delay grows with the backlog, so that a client
/// that reads slowly is throttled instead.
const DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_PER_MIB: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// How long a backlog that cannot grow waits for memory, or for the client to read. redis-py resends a pipeline after 5 seconds.
const OVERFLOW_TIMEOUT: Duration = Duration::from_secs(3);

const OVER_BATCH_LIMIT: &str = "ERR the command was not executed, because the pipeline exceeds limits.batch_bytes_max; \
     send shorter pipelines, or raise that setting";
const OVER_MEMORY_LIMIT: &str = "OOM the command was not executed, because the pipeline does not fit in the free memory; send \
     shorter pipelines, or raise the lower of memory.max and limits.inbound_bytes_max";

/// A connection that ends with a larger backlog returns its pages at once, because the client is likely to send it again.
const RETAINED_BYTES_MAX: usize = 64 << 20;

pub(super) struct Socket<'s> {
    stream: Stream,
    timer: &'s ConnectionTimer,
    server: &'s ServerState,
    backlog: Option<Box<Backlog>>,
}

struct Backlog {
    /// The input that precedes that of the stream.
    requests: Output,
    /// The output that precedes the next write.
    replies: Output,
    charge: Charge,
    /// Whether the delay has passed since the client last read.
    is_reading_ahead: bool,
    /// How long the backlog has waited for memory since the client last read.
    waited: Duration,
    /// The error for the client's further requests, once the backlog has reached a limit.
    overflow: Option<&'static str>,
}

/// Appends to a queue of bytes, which grows and shrinks in pieces.
pub(super) fn enqueue(queue: &mut Output, bytes: &[u8]) {
    queue.make_room(bytes.len());
    queue.extend(bytes);
}

impl Backlog {
    fn new(timer: &ConnectionTimer) -> Box<Backlog> {
        Box::new(Backlog {
            requests: Output::default(),
            replies: Output::default(),
            charge: timer.account.charge_for_backlog(),
            is_reading_ahead: false,
            waited: Duration::ZERO,
            overflow: None,
        })
    }

    /// Includes the end of each piece, which is unused if it is shorter than a step.
    fn held_bytes(&self) -> usize {
        let bytes = self.requests.held_bytes() + self.replies.held_bytes();
        bytes + bytes / PIECE_BYTES * STEP_BYTES
    }

    fn settle(&mut self) {
        self.charge.set(self.held_bytes());
        self.charge.end_growth();
    }

    /// Waits for the memory of one more step, or returns the error for an overflow.
    async fn reserve_step(&mut self, server: &ServerState, timer: &ConnectionTimer) -> Result<(), &'static str> {
        let held_bytes = self.held_bytes();
        if self.requests.len() >= server.config.limits.batch_bytes_max {
            return Err(OVER_BATCH_LIMIT);
        }
        if held_bytes >= server.request_bytes_max() {
            return Err(OVER_MEMORY_LIMIT);
        }

        // A client that waits for memory has not stalled.
        timer.request_begins();

        // A quarter of the backlog counts as not yet allocated, so that the process keeps that much for running its requests.
        let bytes = held_bytes + held_bytes.clamp(STEP_BYTES, PIECE_BYTES);
        self.charge.reserve_beyond(held_bytes / 4 * 3, bytes).await.map_err(|_| OVER_MEMORY_LIMIT)
    }
}

impl<'s> Socket<'s> {
    pub(super) fn new(stream: Stream, timer: &'s ConnectionTimer, server: &'s ServerState) -> Socket<'s> {
        Socket { stream, timer, server, backlog: None }
    }

    /// Returns the error for all requests that have not started, if the backlog has overflowed.
    #[inline]
    pub(super) fn overflow(&self) -> Option<&'static str> {
        self.backlog.as_ref()?.overflow
    }

    /// Writes as much as the stream accepts without waiting, and returns whether everything has been sent.
    #[inline]
    pub(super) fn try_send(&mut self, output: &mut Output) -> io::Result<bool> {
        if self.backlog.is_some() {
            return self.try_send_after_backlog(output);
        }
        try_write(&mut self.stream, output, self.timer)
    }

    #[cold]
    fn try_send_after_backlog(&mut self, output: &mut Output) -> io::Result<bool> {
        let Socket { stream, timer, backlog: Some(backlog), .. } = self else {
            unreachable!("the caller has checked this")
        };

        let unsent_bytes = backlog.replies.len() + output.len();
        let is_sent = try_write(stream, &mut backlog.replies, timer)? && try_write(stream, output, timer)?;
        if backlog.replies.len() + output.len() < unsent_bytes {
            backlog.is_reading_ahead = false;
            backlog.waited = Duration::ZERO;
        }

        backlog.settle();
        self.backlog.take_if(|backlog| is_sent && backlog.requests.is_empty() && backlog.overflow.is_none());
        Ok(is_sent)
    }

    /// Returns whether further requests may run although not all replies have been sent. The next read then does not wait, so the
    /// caller comes back to send.
    pub(super) fn has_deferred(&self, output: &Output) -> bool {
        let has_requests = self.backlog.as_ref().is_some_and(|backlog| backlog.requests.len() > backlog.replies.len());
        output.is_empty() && (has_requests || self.overflow().is_some())
    }

    /// Waits until the client reads, or grows the backlog by one step. Call this when [`Socket::try_send`] has returned `false`.
    /// With `may_defer`, the backlog can take replies from `output`. Without it, an overflow is an error.
    pub(super) async fn wait_or_read_ahead(&mut self, output: &mut Output, may_defer: bool) -> io::Result<()> {
        if time_slice::is_over(Instant::now()) {
            time_slice::end().await;
            return Ok(());
        }

        let Socket { stream, timer, server, backlog } = self;
        timer.reading_is_due();
        if !timer.is_trusted() {
            return stream.writable().await;
        }

        let backlog = backlog.get_or_insert_with(|| Backlog::new(timer));
        if backlog.overflow.is_some() {
            if !may_defer {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
            // Only the few requests that have already started can still add replies.
            backlog.replies.take_from(output, output.len());
            return Ok(());
        }

        if !has_input_before_writable(stream).await? {
            return Ok(());
        }
        if !backlog.is_reading_ahead {
            let delay = DELAY_MIN + DELAY_PER_MIB * (backlog.charge.bytes() >> 20) as u32;
            if let Ok(writable) = timeout(delay.min(DELAY_MAX), stream.writable()).await {
                return writable;
            }
            backlog.is_reading_ahead = true;
        }

        let started_at = Instant::now();
        let reserved = tokio::select! {
            biased;
            reserved = timeout(OVERFLOW_TIMEOUT, backlog.reserve_step(server, timer)) => reserved,
            writable = stream.writable() => return writable,
        };
        backlog.waited += started_at.elapsed();

        // A backlog that cannot grow is not an error if the client reads in time. The waits of earlier steps count too, because a
        // few steps may not have unblocked the client's send.
        if let Err(error) = reserved.unwrap_or(Err(OVER_MEMORY_LIMIT)) {
            let time_left = OVERFLOW_TIMEOUT.saturating_sub(backlog.waited);
            return timeout(time_left, stream.writable()).await.unwrap_or_else(|_| {
                timer.note_closing(Reason::Pipeline, &format!("sends requests without reading the responses: {error}"));
                backlog.overflow = Some(error);
                Ok(())
            });
        }

        if may_defer && !output.is_empty() && backlog.replies.len() < backlog.requests.len() {
            let len = output.chunk().len().min(STEP_BYTES);
            enqueue(&mut backlog.replies, &output.chunk()[..len]);
            output.advance(len);
            coop::consume_budget().await;
        } else {
            timer.has_progressed(read_step(stream, &mut backlog.requests).await?);
        }
        Ok(())
    }

    /// Sends `bytes` after the earlier replies. With `may_defer`, they can stay in the backlog until the next send.
    pub(super) async fn send(&mut self, bytes: &[u8], may_defer: bool) -> io::Result<()> {
        let mut output = Output::default();
        output.extend(bytes);

        while !self.try_send(&mut output)? {
            let may_defer = may_defer && self.overflow().is_none();
            if may_defer && self.has_deferred(&output) {
                break;
            }
            self.wait_or_read_ahead(&mut output, may_defer).await?;
        }
        self.timer.request_begins();
        Ok(())
    }

    /// Delays the following responses briefly, so that they share their last TCP segment with a shutdown.
    pub(super) fn cork(&self) -> io::Result<()> {
        self.stream.transport().cork()
    }

    /// Puts requests back, before all input that has not been read.
    pub(super) fn unread(&mut self, mut requests: Output) {
        let backlog = self.backlog.get_or_insert_with(|| Backlog::new(self.timer));
        let later_bytes = backlog.requests.len();
        requests.take_from(&mut backlog.requests, later_bytes);
        backlog.requests = requests;
        backlog.settle();
    }

    #[inline]
    fn has_requests(&self) -> bool {
        self.backlog.as_ref().is_some_and(|backlog| !backlog.requests.is_empty())
    }

    /// Waits until data is available or the client has closed the connection.
    pub(super) fn readable(&mut self) -> impl Future<Output = io::Result<()>> {
        poll_fn(|context| if self.has_requests() { Poll::Ready(Ok(())) } else { self.stream.poll_read_ready(context) })
    }

    /// Waits until there is input, or until the client has read and the result is `false`.
    pub(super) async fn has_input_before_writable(&mut self) -> io::Result<bool> {
        Ok(self.has_requests() || has_input_before_writable(&mut self.stream).await?)
    }

    /// Sends the deferred replies, and waits until the connection has failed.
    pub(super) async fn failed(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_deferred(context)).await?;
        self.stream.transport().failed().await
    }

    /// Returns whether the client has closed its side of the connection, even if unread data precedes the end.
    pub(super) fn is_read_closed(&self) -> bool {
        self.stream.is_read_closed()
    }

    /// Sends the deferred replies, and waits until the client has closed its side or the connection has failed.
    pub(super) async fn read_closed(&mut self) {
        if poll_fn(|context| self.poll_deferred(context)).await.is_ok() {
            self.timer.rests();
            self.stream.read_closed().await;
        }
    }

    /// Polls until the deferred replies have been sent.
    fn poll_deferred(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.backlog.is_some() && !self.try_send(&mut Output::default())? {
            self.timer.reading_is_due();
            ready!(self.stream.poll_write_ready(context))?;
        }
        Poll::Ready(Ok(()))
    }

    #[cold]
    fn poll_read_backlog(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // The backlog is always ready, so only the task's budget lets other connections run.
        ready!(coop::poll_proceed(context)).made_progress();

        let backlog = self.backlog.as_mut().expect("the caller has checked this");
        let len = backlog.requests.chunk().len().min(buffer.remaining());
        buffer.put_slice(&backlog.requests.chunk()[..len]);
        backlog.requests.advance(len);
        backlog.settle();
        Poll::Ready(Ok(()))
    }
}

/// Writes as much of `output` as the stream accepts, and returns whether that was all.
#[inline]
fn try_write(stream: &mut Stream, output: &mut Output, timer: &ConnectionTimer) -> io::Result<bool> {
    while write_output::has_unsent(stream, output) {
        let Some(bytes) = write_output::write(stream, output)? else { return Ok(false) };
        timer.has_moved(bytes);
        timer.request_begins();
        if !output.is_empty() && time_slice::is_over(Instant::now()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Waits until there is input, or until the stream is writable and the result is `false`.
///
/// The end of the input does not count, because a client that has closed its side can still read.
async fn has_input_before_writable(stream: &mut Stream) -> io::Result<bool> {
    poll_fn(|context| {
        if stream.poll_write_ready(context)?.is_ready() {
            return Poll::Ready(Ok(false));
        }
        if ready!(stream.poll_peek(context))? > 0 { Poll::Ready(Ok(true)) } else { Poll::Pending }
    })
    .await
}

/// Appends the next bytes of `source` to `queue`, and returns their number.
pub(super) async fn read_step(source: &mut (impl AsyncRead + Unpin), queue: &mut Output) -> io::Result<usize> {
    poll_fn(|context| {
        let mut space = [MaybeUninit::uninit(); STEP_BYTES];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut *source).poll_read(context, &mut read))?;

        enqueue(queue, read.filled());
        Poll::Ready(Ok(read.filled().len()))
    })
    .await
}

impl AsyncRead for Socket<'_> {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.has_requests() {
            return self.poll_read_backlog(context, buffer);
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

/// These writes do not read ahead, so the caller must read meanwhile.
impl AsyncWrite for Socket<'_> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_deferred(context))?;
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        match written {
            Poll::Ready(Ok(bytes)) => {
                self.timer.has_moved(bytes);
                self.timer.request_begins();
            }
            _ => self.timer.reading_is_due(),
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_deferred(context))?;
        self.timer.reading_is_due();
        Pin::new(&mut self.stream).poll_flush(context).map_ok(|()| self.timer.request_begins())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Drop for Socket<'_> {
    fn drop(&mut self) {
        if self.backlog.take().is_some_and(|backlog| backlog.charge.bytes() > RETAINED_BYTES_MAX) {
            tokio::task::spawn_blocking(kvd_alloc::release_all_unused);
        }
    }
}
