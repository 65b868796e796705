//! A streaming response body with backpressure, produced by a task that reads from several partitions.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use http_body_util::Either;
use hyper::body::{Body, Frame};
use kvd_engine::Buffers;
use kvd_types::Revision;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tracing::warn;

use super::RequestContext;
use crate::server::body::counted;
use crate::server::outbound::Account;
use crate::server::rest::session::{Outgoing, Session};
use crate::server::timeouts::Streaming;

/// The frame size, in bytes, from which a frame counts against the response budget. Smaller frames are exempt, so the
/// client of an export of small values may pause even while that budget is exhausted.
const USUAL_FRAME_BYTES_MAX: usize = 1 << 20;

/// A streaming response body that ends when its writer is dropped.
pub(in crate::server::rest) struct Merged {
    frames: Receiver<Result<Bytes, StreamAborted>>,
    /// Prevents the connection from being treated as idle.
    _streaming: Streaming,
}

/// The producer side of a `Merged` body.
pub(super) struct Writer {
    frames: Sender<Result<Bytes, StreamAborted>>,
    buffers: Buffers,
    pub(super) account: Arc<Account>,
}

/// The error that aborts a streaming response. The connection is closed so that the client cannot treat the response as
/// complete.
#[derive(Debug, thiserror::Error)]
#[error("aborted a response from several partitions: {}", .0.detail())]
pub(in crate::server::rest) struct StreamAborted(Problem);

impl Session {
    /// Creates a streaming response with this head, and the writer for its body.
    pub(super) fn merged(
        &self,
        head: Response<()>,
        asker: &RequestContext<'_>,
        is_endless: bool,
    ) -> (Response<Outgoing>, Writer) {
        let _streaming = match is_endless {
            true => asker.connection.stream_begins(true),
            // Register the export as a local read, so that it continues when the nodes elect a new leader.
            false => self.export_begins(&asker.principal, asker.connection, Reads::Local(Revision(0))),
        };
        let (sender, frames) = channel(1);
        let body = Either::Right(Box::pin(Either::Right(Either::Right(Merged { frames, _streaming }))));
        let account = Arc::clone(asker.connection.account(&self.shared.outbound));
        (head.map(|()| body), Writer { frames: sender, buffers: self.shared.buffers.clone(), account })
    }
}

impl Writer {
    /// Sends a frame after the client has consumed the previous one. The frame is dropped if the client has
    /// disconnected.
    pub(super) async fn write(&self, text: Vec<u8>) {
        let text = if text.len() < USUAL_FRAME_BYTES_MAX {
            counted(text, &self.buffers)
        } else {
            self.account.track(text.into())
        };
        if let Ok(room) = self.frames.reserve().await {
            room.send(Ok(text));
        }
    }

    /// Aborts the response with an error.
    pub(super) async fn abort(&self, problem: Problem) {
        let broken = StreamAborted(problem);
        warn!("{broken}");
        if let Ok(room) = self.frames.reserve().await {
            room.send(Err(broken));
        }
    }

    pub(super) fn has_left(&self) -> bool {
        self.frames.is_closed()
    }

    /// Waits until the client disconnects.
    pub(super) async fn is_left(&self) {
        self.frames.closed().await;
    }
}

impl Body for Merged {
    type Data = Bytes;
    type Error = StreamAborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StreamAborted>>> {
        self.frames.poll_recv(context).map(|frame| frame.map(|frame| frame.map(Frame::data)))
    }
}
