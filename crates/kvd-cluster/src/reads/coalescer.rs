//! Coalesces concurrent callers into one request. Each caller gets the result of a request that started after it
//! arrived, so callers that arrive while a request is in flight share the next one.

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::error::ClusterError;

pub(crate) type Outcome = Result<(), ClusterError>;

pub(crate) struct RequestCoalescer(UnboundedSender<oneshot::Sender<Outcome>>);

impl RequestCoalescer {
    /// Spawns the coalescing task on the current runtime. The task exits when the returned handle is dropped.
    pub(crate) fn start<Response>(send_request: impl Fn() -> Response + Send + Sync + 'static) -> RequestCoalescer
    where
        Response: Future<Output = Outcome> + Send + 'static,
    {
        let (sender, receiver) = unbounded_channel();
        tokio::spawn(serve(send_request, receiver));
        RequestCoalescer(sender)
    }

    /// Waits for the result of a request that starts after this call.
    pub(crate) async fn wait(&self) -> Outcome {
        let (done, outcome) = oneshot::channel();
        let stopped = || ClusterError::Stopped("it no longer sends requests to other members".to_owned());
        self.0.send(done).map_err(|_| stopped())?;
        outcome.await.unwrap_or_else(|_| Err(stopped()))
    }
}

async fn serve<Response: Future<Output = Outcome>>(
    send_request: impl Fn() -> Response,
    mut receiver: UnboundedReceiver<oneshot::Sender<Outcome>>,
) {
    while let Some(first) = receiver.recv().await {
        let mut waiting = vec![first];
        while let Ok(next) = receiver.try_recv() {
            waiting.push(next);
        }

        let outcome = send_request().await;
        for waiter in waiting {
            // The caller may have stopped waiting.
            let _ = waiter.send(outcome.clone());
        }
    }
}
