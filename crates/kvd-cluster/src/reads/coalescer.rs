//! Coalesces concurrent callers into one request. Each caller gets the result of a request that started after it
//! arrived. Between distant members, several requests are in flight (see `rounds`).

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::error::ClusterError;
use crate::runtime::rounds::Rounds;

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
    let mut rounds = Rounds::default();
    let mut waiting = Vec::new();
    loop {
        if rounds.may_start() {
            waiting.extend(std::iter::from_fn(|| receiver.try_recv().ok()));
            if !waiting.is_empty() {
                rounds.start(share(send_request(), std::mem::take(&mut waiting)));
            }
        }

        // A caller that cannot start a request need not wake this task.
        let is_listening = rounds.count() == 0 || rounds.can_overlap();
        tokio::select! {
            biased;
            _ = rounds.next(!waiting.is_empty()) => {}
            received = receiver.recv_many(&mut waiting, usize::MAX), if is_listening => {
                if received == 0 {
                    return;
                }
            }
        }
    }
}

/// Passes the result of a request to its callers, and returns whether it has succeeded.
async fn share(request: impl Future<Output = Outcome>, callers: Vec<oneshot::Sender<Outcome>>) -> bool {
    let outcome = request.await;
    for caller in callers {
        // The caller may have stopped waiting.
        let _ = caller.send(outcome.clone());
    }
    outcome.is_ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep_until};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_caller_waits_for_a_request_of_its_own_but_hardly_for_earlier_ones() {
        let round_trip = Duration::from_millis(60);
        let coalescer = RequestCoalescer::start(move || async move {
            sleep_until(Instant::now() + round_trip).await;
            Ok(())
        });
        coalescer.wait().await.unwrap();

        let begun = Instant::now();
        let call = async |number: u32| {
            sleep_until(begun + number * Duration::from_millis(3)).await;
            let arrived = Instant::now();
            coalescer.wait().await.unwrap();
            arrived.elapsed()
        };
        for took in join_all((0..100).map(call)).await {
            assert!(round_trip <= took && took <= round_trip * 6 / 5, "{took:?}");
        }
    }
}
