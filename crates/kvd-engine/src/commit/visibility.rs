//! Asynchronous waiting for a commit to become visible and to reach the journal.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use kvd_types::Error;

use crate::commit::position::Position;
use crate::store::Engine;

/// A future that resolves when a [`Position`] is reached. It fails with [`Error::OutcomeUnknown`] if the commit was
/// discarded, or if the journal is stalled or has failed.
pub struct VisibilityFuture {
    engine: Engine,
    position: Position,
    /// The key under which the future's waker is registered.
    ticket: Option<u64>,
}

impl VisibilityFuture {
    pub(crate) fn new(engine: Engine, position: Position) -> VisibilityFuture {
        VisibilityFuture { engine, position, ticket: None }
    }
}

impl Future for VisibilityFuture {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let VisibilityFuture { engine, position, ticket } = &mut *self;
        let store = engine.parts();
        store.waiting.poll(&store.sequencer, *position, ticket, context)
    }
}

impl Drop for VisibilityFuture {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.engine.parts().waiting.leave(self.position, ticket);
        }
    }
}
