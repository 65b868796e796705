//! Streams an export to its client, only as fast as the client reads.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use kvd_engine::{Buffers, Waiter};
use kvd_store::{Chunk, Exporter, counted_bytes};
use kvd_types::Error;
use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tokio::time::{Interval, interval};
use tracing::warn;

use crate::net::timeouts::{DISCONNECT_CHECK_PERIOD, Streaming};

/// The number of bytes held back while the next chunk is built. They are sent one at a time to detect a disconnected
/// client, which only a write reveals.
const PROBE_BYTES: usize = 64;

/// The maximum frame size, about the size of a socket buffer.
const FRAME_BYTES_MAX: usize = 256 << 10;

/// The response body of an export.
pub(crate) struct ExportBody {
    /// The unsent part of the current chunk.
    text: Bytes,
    next: Work,
    buffers: Buffers,
    /// The timer for checking whether the client is still connected.
    probes: Interval,
    /// Prevents the connection from being closed as idle.
    _streaming: Streaming,
}

enum Work {
    /// The next chunk is started once the current one has been sent.
    Waiting(Box<Exporter>),
    /// A chunk is being built. Dropping the waiter cancels it.
    Running(JoinHandle<Result<Chunk, Error>>, Waiter),
    Over,
}

/// The reason why an export ends before its final record. The connection is aborted so that the export does not look
/// complete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExportAborted {
    #[error("an export was aborted: {0}")]
    Refused(#[from] Error),
    #[error("an export failed: {0}")]
    Failed(#[from] JoinError),
}

impl ExportBody {
    pub(crate) fn new(first: Chunk, buffers: &Buffers, streaming: Streaming) -> ExportBody {
        let (text, next, buffers) = (Bytes::new(), Work::Over, buffers.clone());
        let mut exported =
            ExportBody { text, next, buffers, probes: interval(DISCONNECT_CHECK_PERIOD), _streaming: streaming };
        exported.take(first);
        exported
    }

    fn take(&mut self, Chunk { text, rest }: Chunk) {
        self.text = counted_bytes(text, &self.buffers);
        self.next = rest.map_or(Work::Over, |rest| Work::Waiting(Box::new(rest)));
    }
}

impl Body for ExportBody {
    type Data = Bytes;
    type Error = ExportAborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ExportAborted>>> {
        let this = &mut *self;
        loop {
            let held_back = if matches!(this.next, Work::Over) { 0 } else { PROBE_BYTES };
            let length = this.text.len().saturating_sub(held_back).min(FRAME_BYTES_MAX);
            if length > 0 {
                return Poll::Ready(Some(Ok(Frame::data(this.text.split_to(length)))));
            }
            match std::mem::replace(&mut this.next, Work::Over) {
                Work::Over => return Poll::Ready(None),
                Work::Waiting(exporter) => {
                    let waiter = Waiter::default();
                    let awaited = waiter.awaited();
                    this.next = Work::Running(spawn_blocking(move || exporter.next_chunk(&awaited)), waiter);
                    this.probes.reset();
                }
                Work::Running(mut work, waiter) => match Pin::new(&mut work).poll(context) {
                    Poll::Pending => {
                        this.next = Work::Running(work, waiter);
                        if this.text.is_empty() || this.probes.poll_tick(context).is_pending() {
                            return Poll::Pending;
                        }
                        return Poll::Ready(Some(Ok(Frame::data(this.text.split_to(1)))));
                    }
                    Poll::Ready(outcome) => match outcome.map_err(ExportAborted::from).and_then(|piece| Ok(piece?)) {
                        Ok(piece) => {
                            let rest = std::mem::take(&mut this.text);
                            this.take(piece);
                            if !rest.is_empty() {
                                return Poll::Ready(Some(Ok(Frame::data(rest))));
                            }
                        }
                        Err(broken) => {
                            warn!("{broken}");
                            return Poll::Ready(Some(Err(broken)));
                        }
                    },
                },
            }
        }
    }
}
