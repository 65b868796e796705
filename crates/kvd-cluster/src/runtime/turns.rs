//! Lets concurrent futures pass a section in the order in which they were created. A lock would order them by their first poll.

use std::sync::{Mutex, PoisonError};

use tokio::sync::oneshot;

/// Hands out turns. It holds the receiver that reports the end of the latest turn.
#[derive(Default)]
pub(crate) struct Turns(Mutex<Option<oneshot::Receiver<()>>>);

/// A place in the order, which ends when it is dropped. The default turn waits for nothing.
#[derive(Default)]
pub(crate) struct Turn {
    previous_end: Option<oneshot::Receiver<()>>,
    _end: Option<oneshot::Sender<()>>,
}

impl Turns {
    pub(crate) fn next_turn(&self) -> Turn {
        let (end, ended) = oneshot::channel();
        let previous_end = self.0.lock().unwrap_or_else(PoisonError::into_inner).replace(ended);
        Turn { previous_end, _end: Some(end) }
    }
}

impl Turn {
    /// Waits until the previous turn has ended.
    pub(crate) async fn wait(&mut self) {
        if let Some(previous_end) = self.previous_end.take() {
            // Nothing is ever sent, so the error is the signal.
            let _ = previous_end.await;
        }
    }
}
