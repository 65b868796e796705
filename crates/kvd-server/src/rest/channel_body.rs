//! A streaming response body with backpressure, which a task produces.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use kvd_store::{Account, StoreError};
use tokio::sync::mpsc::{Receiver, Sender};
use tracing::warn;

use crate::net::timeouts::{ConnectionTimer, Streaming};

/// A streaming response body that ends when its writer is dropped.
pub(crate) struct ChannelBody {
    frames: Receiver<Result<Bytes, StreamAborted>>,
    /// Prevents the connection from being treated as idle.
    streaming: Streaming,
}

/// The producer side of a `ChannelBody` body.
pub(crate) struct Writer {
    frames: Sender<Result<Bytes, StreamAborted>>,
    pub(crate) account: Arc<Account>,
}

/// The error that aborts a streaming response. The connection is closed so that the client cannot treat the response as
/// complete.
#[derive(Debug, thiserror::Error)]
#[error("an export was aborted: {0}")]
pub(crate) struct StreamAborted(StoreError);

/// Creates a streaming body, and the writer that produces it.
pub(crate) fn channel(timer: &ConnectionTimer, streaming: Streaming) -> (ChannelBody, Writer) {
    let (sender, frames) = tokio::sync::mpsc::channel(1);
    let account = Arc::clone(&timer.account);
    let body = ChannelBody { frames, streaming };
    let writer = Writer { frames: sender, account };
    (body, writer)
}

impl Writer {
    /// Sends a frame after the client has consumed the previous one. The frame is dropped if the client has
    /// disconnected.
    pub(crate) async fn write(&self, text: Vec<u8>) {
        self.send(self.account.track(text.into())).await;
    }

    /// Like `write`, for a frame whose memory already has a charge.
    pub(super) async fn send(&self, frame: Bytes) {
        if let Ok(permit) = self.frames.reserve().await {
            permit.send(Ok(frame));
        }
    }

    /// Aborts the response with an error.
    pub(crate) async fn abort(&self, error: StoreError) {
        let aborted = StreamAborted(error);
        warn!("{aborted}");
        if let Ok(permit) = self.frames.reserve().await {
            permit.send(Err(aborted));
        }
    }

    pub(crate) fn is_disconnected(&self) -> bool {
        self.frames.is_closed()
    }

    /// Waits until the client disconnects.
    pub(crate) async fn disconnected(&self) {
        self.frames.closed().await;
    }
}

impl Body for ChannelBody {
    type Data = Bytes;
    type Error = StreamAborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StreamAborted>>> {
        // hyper would buffer about 400 KiB for a client that has stopped reading.
        if self.streaming.is_blocked(context) {
            return Poll::Pending;
        }
        self.frames.poll_recv(context).map(|frame| frame.map(|frame| frame.map(Frame::data)))
    }
}
