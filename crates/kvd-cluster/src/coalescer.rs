//! Coalesces concurrent callers into one request. Each caller gets the result of a request that started after it
//! arrived, so callers that arrive while a request is in flight share the next one.

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::error::ClusterError;

pub(crate) type Outcome = Result<(), ClusterError>;

pub(crate) struct RequestCoalescer(UnboundedSender<oneshot::Sender<Outcome>>);

impl RequestCoalescer {
    /// Spawns the coalescing task on the current runtime. The task exits when the returned handle is dropped.
    pub(crate) fn start<Asking>(ask: impl Fn() -> Asking + Send + Sync + 'static) -> RequestCoalescer
    where
        Asking: Future<Output = Outcome> + Send + 'static,
    {
        let (asked, asking) = unbounded_channel();
        tokio::spawn(give(ask, asking));
        RequestCoalescer(asked)
    }

    /// Waits for the result of a request that starts after this call.
    pub(crate) async fn wait(&self) -> Outcome {
        let (done, given) = oneshot::channel();
        let stopped = || ClusterError::Stopped("it no longer sends requests to other members".to_owned());
        self.0.send(done).map_err(|_| stopped())?;
        given.await.unwrap_or_else(|_| Err(stopped()))
    }
}

async fn give<Asking: Future<Output = Outcome>>(
    ask: impl Fn() -> Asking,
    mut asking: UnboundedReceiver<oneshot::Sender<Outcome>>,
) {
    while let Some(first) = asking.recv().await {
        let mut waiting = vec![first];
        while let Ok(next) = asking.try_recv() {
            waiting.push(next);
        }
        let outcome = ask().await;
        for one in waiting {
            // The caller may have stopped waiting.
            let _ = one.send(outcome.clone());
        }
    }
}
