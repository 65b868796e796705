//! Admits a command to a blocking thread.

use std::cell::Cell;

use futures_util::future::LocalBoxFuture;
use kvd_store::{BeforeLongRun, Store};
use kvd_types::Command;
use tokio::sync::SemaphorePermit;

use super::shared::Shared;
use crate::contention::ContentionGuard;
use crate::pubsub::order::Turn;

/// The permit and lanes of one command. A command that turns out to be brief takes none.
pub(crate) struct LongRun<'s> {
    shared: &'s Shared,
    store: Option<&'s Store>,
    permit: Cell<Option<SemaphorePermit<'s>>>,
    lanes: Cell<Option<ContentionGuard<'s>>>,
    /// Whether messages will be published in the order of the command's commit.
    pub(crate) publishes: bool,
    /// The place of those messages. It delays the messages of other clients, so the command never waits while it has a turn.
    turn: Cell<Option<Turn>>,
}

impl<'s> LongRun<'s> {
    pub(crate) fn new(shared: &'s Shared, store: Option<&'s Store>, publishes: bool) -> LongRun<'s> {
        LongRun { shared, store, permit: Cell::default(), lanes: Cell::default(), publishes, turn: Cell::default() }
    }

    /// Takes a turn for the command's messages, if it has any. The command must be about to run.
    pub(crate) fn take_turn(&self) {
        if let Some(store) = self.store.filter(|store| self.publishes && store.has_keys()) {
            self.turn.set(Some(self.shared.take_turn(store.partition(), store.revision())));
        }
    }

    /// Releases everything that other commands could wait for, because this one has to wait.
    pub(crate) fn release(&self) {
        self.turn.set(None);
        self.lanes.set(None);
        self.permit.set(None);
    }

    /// Releases the permit and lanes of a command that has run, and returns the turn of its messages.
    pub(crate) fn finish(self) -> Option<Turn> {
        self.turn.into_inner()
    }
}

impl BeforeLongRun for LongRun<'_> {
    fn prepare<'f>(&'f self, command: &'f Command<'_>) -> LocalBoxFuture<'f, ()> {
        Box::pin(async {
            self.release();
            let permit = self.shared.long_commands.acquire().await.expect("the semaphore is never closed");
            self.permit.set(Some(permit));
            self.lanes.set(self.shared.server.contention.take_all(command).await);
            self.take_turn();
        })
    }
}
