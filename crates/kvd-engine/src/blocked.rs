//! The queues of clients that wait for members of a list, sorted set or stream.
//!
//! A client whose command has found nothing joins a FIFO queue for each of its keys. Whenever it is woken, it runs its command
//! again, with the keys locked. The queues maintain this invariant: **if a key has members and waiting clients, its first client
//! is awake, or a commit is about to wake it.**
//!
//! - A commit that changes a collection wakes the first client afterwards, without waiting for the disk.
//! - A client that is the first in any of its queues starts awake, because a commit may have come before it joined.
//! - A client that leaves while it is awake wakes the next client. A pop that leaves members behind wakes the client that made
//!   it, so that client passes the turn on.
//!
//! Each consumer group of a stream has its own queue, and its members are the entries that it has not received. Readers without a
//! group take nothing from each other, so all of them start awake and are woken together. Deleting a stream or a group also wakes
//! its queues, because the consumers must get an error.

mod queues;
mod wakeup;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};

use kvd_types::{Collection, Key, Kind};
use rapidhash::v3::rapidhash_v3;

use self::queues::Queues;
pub(crate) use self::wakeup::Wakeup;

/// The number of hashes for which waiting clients are counted.
const KEY_HASHES: usize = 1_024;

#[derive(Default)]
pub(crate) struct BlockedClients {
    /// The number of waiting clients for each kind of collection. While it is 0, commits do not take the lock.
    counts: [AtomicUsize; Kind::ALL.len() + 1],
    /// The number of waiting clients for each hash of a key, allocated on first use. A commit skips the lock if its count is 0.
    key_counts: OnceLock<Box<[AtomicU32]>>,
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
    fn any(&self, kind: Kind) -> bool {
        // Relaxed: a client is counted before it locks its keys, so a commit that locks them later sees the count.
        self.counts[kind as usize].load(Ordering::Relaxed) > 0
    }

    /// Returns whether no client waits. The keys of the commit that asks must be locked.
    pub(crate) fn is_empty(&self) -> bool {
        !Kind::ALL.into_iter().any(|kind| self.any(kind))
    }

    /// Returns the wake-ups for a write whose key is locked. `written` is the key's new collection, and `was_stream` says whether
    /// the key held a stream. Without the `edits` of an existing stream, all its queues are woken.
    #[inline]
    pub(crate) fn wakeups(&self, written: Option<&Collection>, edits: Option<&[u8]>, was_stream: bool) -> Vec<Wakeup> {
        let mut wakeups = Vec::new();
        if let Some(collection) = written
            && self.any(collection.kind())
        {
            match (collection.kind(), edits) {
                (Kind::Stream, Some(edits)) => return wakeup::of_stream(collection, edits),
                (kind, _) => wakeups.push(Wakeup::Kind(kind)),
            }
        }

        if was_stream && self.any(Kind::Stream) {
            wakeups.push(Wakeup::Kind(Kind::Stream));
        }
        wakeups
    }

    /// Wakes the clients that a commit to `key` can serve.
    pub(crate) fn wake(&self, key: &Key<'_>, wakeup: &Wakeup) {
        // Relaxed: see `any`.
        if self.key_count(key).load(Ordering::Relaxed) > 0 {
            self.change(|queues| queues.wake(key, wakeup));
        }
    }

    fn key_count(&self, key: &Key<'_>) -> &AtomicU32 {
        let counts = self.key_counts.get_or_init(|| (0..KEY_HASHES).map(|_| AtomicU32::new(0)).collect());
        &counts[rapidhash_v3(key.as_bytes()) as usize % KEY_HASHES]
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

    pub(crate) fn join(self: &Arc<Self>, keys: Vec<Key<'static>>, kind: Kind, group: Option<Vec<u8>>) -> BlockedClient {
        self.counts[kind as usize].fetch_add(1, Ordering::Relaxed); // Relaxed: see `any`
        for key in &keys {
            self.key_count(key).fetch_add(1, Ordering::Relaxed); // Relaxed: see `any`
        }
        BlockedClient { clients: Arc::clone(self), id: self.lock().queues.join(keys, kind, group) }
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
            for key in queues.keys_of(self.id) {
                self.clients.key_count(key).fetch_sub(1, Ordering::Relaxed); // Relaxed: a stale count only costs a lookup
            }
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
