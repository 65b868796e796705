//! Admits a command to a blocking thread.
//!
//! The size of its response is not known in advance. A command on large collections therefore takes several of the server's
//! permits, so that the responses under construction stay within the response budget. It starts only while the finished responses
//! leave room in that budget.

use std::cell::Cell;
use std::slice;

use futures_util::future::LocalBoxFuture;
use kvd_store::outbound::{self, FREE_BYTES, LazyAccount};
use kvd_store::{Access, BeforeLongRun, Store};
use kvd_types::{Command, Reply};
use tokio::sync::SemaphorePermit;

use super::shared::{RUNS_MAX, Shared};
use crate::contention::ContentionGuard;
use crate::pubsub::order::Turn;

/// The permits and lanes of one command. A command that turns out to be brief takes none.
pub(crate) struct LongRun<'s> {
    shared: &'s Shared,
    store: Option<&'s Store>,
    /// `None` in a forwarded batch, which holds latches and so must not wait for other clients to read their responses.
    account: Option<&'s LazyAccount>,
    permits: Cell<Option<SemaphorePermit<'s>>>,
    lanes: Cell<Option<ContentionGuard<'s>>>,
    /// Whether messages will be published in the order of the command's commit.
    publishes: bool,
    /// The place of those messages. It delays the messages of other clients, so the command never waits while it has a turn.
    turn: Cell<Option<Turn>>,
}

impl<'s> LongRun<'s> {
    pub(crate) fn new(
        shared: &'s Shared,
        store: Option<&'s Store>,
        account: Option<&'s LazyAccount>,
        publishes: bool,
    ) -> LongRun<'s> {
        LongRun {
            shared,
            store,
            account,
            permits: Cell::default(),
            lanes: Cell::default(),
            publishes,
            turn: Cell::default(),
        }
    }

    /// Takes a turn for the command's messages, if it has any. The command must be about to run.
    pub(crate) fn take_turn(&self) {
        if let Some(store) = self.store.filter(|store| self.publishes && store.has_keys()) {
            self.turn.set(Some(self.shared.take_turn(store.partition(), store.revision())));
        }
    }

    /// Releases the permits and lanes of a command that has run, and returns the turn of its messages.
    pub(crate) fn finish(self) -> Option<Turn> {
        self.turn.into_inner()
    }

    /// Returns `false` if the command is a forwarded read whose sender has no memory for the reply.
    pub(crate) fn admits(&self, command: &Command<'_>, reply: &Reply) -> bool {
        let bytes = if self.account.is_none() { answer_bytes(reply) } else { 0 };
        bytes < FREE_BYTES || Access::Commands(slice::from_ref(command)).writes() || outbound::admit(bytes)
    }

    async fn acquire_permits(&self, collection_bytes: usize) -> SemaphorePermit<'s> {
        let budget = &self.shared.server.outbound;
        let account = self.account.map(|account| account.get(budget));
        // A response exists twice while it is encoded.
        let count = (2 * collection_bytes).div_ceil(budget.limit() / RUNS_MAX).clamp(1, RUNS_MAX);
        loop {
            let permits =
                self.shared.long_commands.acquire_many(count as u32).await.expect("the semaphore is never closed");
            let Some(account) = account.filter(|account| !account.has_capacity()) else { return permits };

            // Wait in the budget's queue, where a new client can pass those that have stalled.
            drop(permits);
            drop(account.reserve(0).await);
        }
    }
}

impl BeforeLongRun for LongRun<'_> {
    fn prepare<'f>(&'f self, command: &'f Command<'_>) -> LocalBoxFuture<'f, ()> {
        Box::pin(async {
            self.turn.set(None);
            if let Some(bytes) = self.store.and_then(|store| collection_bytes(store, command)) {
                self.permits.set(Some(self.acquire_permits(bytes).await));
            }
            self.lanes.set(self.shared.server.contention.take_all(command).await);
            self.take_turn();
        })
    }
}

/// Returns the size of the collections that a command can visit, or `None` if it does not operate on collections.
fn collection_bytes(store: &Store, command: &Command<'_>) -> Option<usize> {
    match command {
        Command::Operation(_) | Command::Transfer(_) => {
            let mut bytes = 0;
            command.each_key(&mut |key| bytes += store.collection_bytes(key));
            Some(bytes)
        }
        Command::Transaction(transaction) => transaction
            .commands
            .iter()
            .filter_map(|command| collection_bytes(store, command))
            .reduce(usize::saturating_add),
        _ => None,
    }
}

fn answer_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::Answered { answer, .. } => answer.size(),
        Reply::Transaction { replies, .. } => replies.iter().flatten().map(answer_bytes).sum(),
        _ => 0,
    }
}
