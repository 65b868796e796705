//! Tracks the progress of HTTP bodies, so that a timeout can distinguish a slow transfer from a silent server.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Instant;

/// The number of periods into which a timeout is divided. A suspended process misses at most one period, so it reads what has
/// arrived in the meantime before it times out.
const PERIODS: u32 = 20;

/// The size of the largest frame. hyper takes more frames only as it sends the earlier ones, which shows an upload's progress.
const FRAME_BYTES_MAX: usize = 256 << 10;

/// Records whether any of its bodies has transferred data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<AtomicBool>);

impl Progress {
    pub(crate) fn track<B>(&self, body: B) -> TrackedBody<B> {
        TrackedBody { body, remainder: Bytes::new(), progress: self.clone() }
    }

    /// Awaits `future`. Returns `None` once no tracked body has transferred data for `timeout`.
    pub(crate) async fn unless_idle<F: Future>(&self, timeout: Duration, future: F) -> Option<F::Output> {
        self.idle_timer(timeout).unless_idle(future).await
    }

    pub(crate) fn idle_timer(&self, timeout: Duration) -> IdleTimer {
        let period = timeout / PERIODS;
        IdleTimer { progress: self.clone(), period, period_began: Instant::now(), idle_periods: 0 }
    }
}

/// Measures for how long the bodies of a [`Progress`] have been idle, across any number of waits.
pub(crate) struct IdleTimer {
    progress: Progress,
    period: Duration,
    period_began: Instant,
    idle_periods: u32,
}

impl IdleTimer {
    /// Awaits `future`. Returns `None` once the timer has expired. Cancelling the call does not reset the timer.
    pub(crate) async fn unless_idle<F: Future>(&mut self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        while self.idle_periods < PERIODS {
            let remaining = self.period.saturating_sub(self.period_began.elapsed());
            if let Ok(output) = tokio::time::timeout(remaining, &mut future).await {
                return Some(output);
            }

            let has_advanced = self.progress.0.swap(false, Ordering::Relaxed); // Relaxed: the flag guards no data
            self.idle_periods = if has_advanced { 0 } else { self.idle_periods + 1 };
            self.period_began = Instant::now();
        }
        None
    }
}

/// A body that reports each of its frames to a [`Progress`].
#[derive(Debug)]
pub(crate) struct TrackedBody<B> {
    body: B,
    /// The part of the last frame of `body` that has not been returned.
    remainder: Bytes,
    progress: Progress,
}

impl<B: Body<Data = Bytes> + Unpin> Body for TrackedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.remainder.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)?).map(Frame::into_data) {
                Some(Ok(data)) => self.remainder = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }

        self.progress.0.store(true, Ordering::Relaxed); // Relaxed: the flag guards no data
        let length = self.remainder.len().min(FRAME_BYTES_MAX);
        Poll::Ready(Some(Ok(Frame::data(self.remainder.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remainder.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let length = self.body.size_hint().exact().map(|length| length + self.remainder.len() as u64);
        length.map(SizeHint::with_exact).unwrap_or_default()
    }
}
