//! The queues of clients that wait for members of a list, sorted set or stream.
//!
//! A client whose command has found nothing joins a FIFO queue for each of its keys. Whenever it is woken, it runs its command
//! again, with the keys locked. The queues maintain this invariant: **if a key has members and waiting clients, its first client
//! is awake, or a commit is about to wake it.**
//!
//! - A commit that changes a collection wakes the first client afterwards, without waiting for the disk. Readers of a stream take
//!   nothing from each other, so all of them are woken, also when the stream is deleted or replaced.
//! - A client that is the first in any of its queues starts awake, because a commit may have come before it joined.
//! - A client that leaves while it is awake wakes the next client. A pop that leaves members behind wakes the client that made
//!   it, so that client passes the turn on.

mod queues;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use kvd_types::{Key, Kind};

use self::queues::Queues;

#[derive(Default)]
pub(crate) struct BlockedClients {
    /// The number of waiting clients for each kind of collection. While it is 0, commits do not take the lock.
    counts: [AtomicUsize; Kind::ALL.len() + 1],
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queues: Queues,
    wakers: BTreeMap<u64, Waker>,
}

/// A client's place in the queues of its keys. Dropping it leaves the queues. The `blocked` module describes the protocol.
pub struct BlockedClient {
    clients: Arc<BlockedClients>,
    id: u64,
}

impl BlockedClients {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `change`, and then wakes the tasks of the clients that it returns.
    fn change(&self, change: impl FnOnce(&mut Queues) -> Vec<u64>) {
        let mut state = self.lock();
        let wakers: Vec<_> = change(&mut state.queues).iter().filter_map(|id| state.wakers.remove(id)).collect();
        drop(state);

        for waker in wakers {
            waker.wake();
        }
    }

    #[inline]
    pub(crate) fn any(&self, kind: Kind) -> bool {
        // Relaxed: a client is counted before it locks its keys, so a commit that locks them later sees the count.
        self.counts[kind as usize].load(Ordering::Relaxed) > 0
    }

    /// Wakes the clients that wait for a collection which a commit has changed.
    #[inline]
    pub(crate) fn wake(&self, key: &Key<'_>, kind: Kind) {
        if self.any(kind) {
            self.change(|queues| queues.wake(key, kind));
        }
    }

    /// Wakes all readers of streams, after databases have been cleared.
    pub(crate) fn wake_stream_readers(&self) {
        self.change(|queues| queues.wake_each(|kind| kind == Kind::Stream));
    }

    /// Wakes all clients, after the store has become read-only.
    pub(crate) fn wake_all(&self) {
        self.change(|queues| queues.wake_each(|_| true));
    }

    /// Returns whether all keys have waiting clients, and at least one of those clients is about to take members.
    pub(crate) fn are_contested<'k>(&self, keys: impl Iterator<Item = &'k Key<'k>>, kind: Kind) -> bool {
        kind != Kind::Stream && self.any(kind) && self.lock().queues.are_contested(keys, kind)
    }

    pub(crate) fn join(self: &Arc<Self>, keys: Vec<Key<'static>>, kind: Kind) -> BlockedClient {
        self.counts[kind as usize].fetch_add(1, Ordering::Relaxed); // Relaxed: see `any`
        BlockedClient { clients: Arc::clone(self), id: self.lock().queues.join(keys, kind) }
    }
}

impl BlockedClient {
    /// Polls until the client should run its command. The turn lasts until [`found_nothing`](Self::found_nothing) is called.
    pub fn poll_turn(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.clients.lock();
        if state.queues.begin_turn(self.id) {
            return Poll::Ready(());
        }
        state.wakers.insert(self.id, context.waker().clone());
        Poll::Pending
    }

    pub fn found_nothing(&self) {
        self.clients.lock().queues.end_turn(self.id);
    }

    /// Leaves the queues. `is_served` says whether the client's command has succeeded in its turn.
    pub fn leave(&self, is_served: bool) {
        self.clients.change(|queues| {
            let Some((kind, mut woken)) = queues.leave(self.id, is_served) else { return Vec::new() };
            self.clients.counts[kind as usize].fetch_sub(1, Ordering::Relaxed); // Relaxed: a stale count only costs a lookup
            // This also removes the client's own waker.
            woken.push(self.id);
            woken
        });
    }
}

impl Drop for BlockedClient {
    fn drop(&mut self) {
        self.leave(false);
    }
}
