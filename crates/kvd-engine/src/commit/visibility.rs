//! An answer that waits until readers see what it tells of, as a future.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use kvd_types::Error;

use crate::commit::position::Position;
use crate::store::Engine;

/// An answer that waits, for callers that have many and no thread for each.
///
/// # Errors
/// [`Error::OutcomeUnknown`] when readers will never see its position, or nobody knows when.
pub struct Reached {
    engine: Engine,
    position: Position,
    /// Under which it is registered.
    ticket: Option<u64>,
}

impl Reached {
    pub(crate) fn new(engine: Engine, position: Position) -> Reached {
        Reached { engine, position, ticket: None }
    }
}

impl Future for Reached {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Reached { engine, position, ticket } = &mut *self;
        let store = engine.parts();
        store.waiting.poll(&store.sequence, *position, ticket, context)
    }
}

impl Drop for Reached {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.engine.parts().waiting.leave(self.position, ticket);
        }
    }
}
