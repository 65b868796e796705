//! Per-connection queues of push messages. Any thread can enqueue, and only the connection dequeues. A connection that
//! falls too far behind is closed, so a client never misses a message silently.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use kvd_resp::encode::Push;
use kvd_types::Revision;
use tokio::task::AbortHandle;
use tracing::warn;

use super::clients::locked;
use crate::server::body::Counted;
use crate::server::state::ServerState;

/// The backlog in bytes above which the next message closes the connection. It matches the Redis default.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// The memory counted for one queue slot, doubled because a queue may be half empty.
const PLACE_BYTES: usize = 2 * size_of::<usize>();

/// The capacity that an empty queue retains.
const KEPT_PLACES: usize = 32;

/// The payload of a push message. An invalidation without a key applies to all keys.
pub(super) enum Content {
    /// A pub/sub message.
    Message(Push),
    /// A line of MONITOR output.
    Line(String),
    /// An invalidation for a tracking connection, with the revision that caused it, if any.
    Invalidation(Option<Box<[u8]>>, Option<Revision>),
    /// An invalidation that another connection has redirected.
    Redirected(Option<Box<[u8]>>),
}

/// A push message, which is stored and counted once for all its receivers.
pub(super) struct PushMessage {
    pub(super) content: Content,
    bytes: usize,
    /// Counts the message in both the server's buffer memory and the push message budget.
    _counted: [Counted; 2],
}

/// The queue of push messages for one connection.
pub(super) struct Mailbox {
    /// The connection's client ID.
    id: u64,
    queue: Mutex<Queue>,
    /// Whether the queue is non-empty. Written under the queue's lock.
    has_messages: AtomicBool,
    /// Whether the mailbox has stopped accepting messages. It is written only while the queue's lock is held.
    is_closed: AtomicBool,
    waker: Waker,
    ending: Option<AbortHandle>,
}

#[derive(Default)]
struct Queue {
    letters: VecDeque<Arc<PushMessage>>,
    /// The total size of the queued messages and the messages being sent.
    bytes: usize,
}

/// Enqueues push messages, and wakes their receivers when dropped. Deferring the wakeups lets a receiver send many
/// messages in one write.
pub(super) struct PushSender<'s> {
    pub(super) shared: &'s ServerState,
    to_wake: Vec<Waker>,
    /// The largest backlog among the receivers so far.
    pub(super) backlog_bytes: usize,
}

impl Mailbox {
    pub(super) fn new(id: u64, waker: Waker, ending: Option<AbortHandle>) -> Mailbox {
        Mailbox { id, queue: Mutex::default(), has_messages: false.into(), is_closed: false.into(), waker, ending }
    }

    pub(super) fn has_messages(&self) -> bool {
        self.has_messages.load(Ordering::Acquire) // Acquire: pairs with the Release store in `PushSender::put`
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed) // Relaxed: the flag can be stale unless the caller holds the queue's lock
    }

    pub(super) fn count(&self) -> usize {
        locked(&self.queue).letters.len()
    }

    /// Dequeues the oldest messages until they total at least `bytes_min`. They count toward the backlog until `sent`
    /// is called.
    pub(super) fn take(&self, bytes_min: usize) -> Vec<Arc<PushMessage>> {
        let letters = &mut locked(&self.queue).letters;
        let mut bytes = 0;
        let last = letters.iter().position(|letter| {
            bytes += letter.bytes;
            bytes >= bytes_min
        });
        let taken = letters.drain(..last.map_or(letters.len(), |last| last + 1)).collect();
        if letters.is_empty() {
            letters.shrink_to(KEPT_PLACES);
            self.has_messages.store(false, Ordering::Relaxed); // Relaxed: the queue's lock orders writes to this flag
        }
        taken
    }

    pub(super) fn sent(&self, letters: &[Arc<PushMessage>]) {
        locked(&self.queue).bytes -= letters.iter().map(|letter| letter.bytes).sum::<usize>();
    }

    /// Discards all queued messages.
    pub(super) fn clear(&self) {
        self.sent(&self.take(usize::MAX));
    }

    /// Stops accepting messages. Returns whether the mailbox was open.
    pub(super) fn close(&self) -> bool {
        let queue = locked(&self.queue);
        let was_closed = self.is_closed.swap(true, Ordering::Relaxed); // Relaxed: the queue's lock orders writes to this flag
        drop(queue);
        self.clear();
        !was_closed
    }

    /// Disconnects the client, because it would otherwise miss a message.
    pub(super) fn disconnect(&self, shared: &ServerState, why: &str) {
        if self.close() {
            warn!(client = self.id, "a subscriber was disconnected: {why}");
            shared.channels.disconnected.fetch_add(1, Ordering::Relaxed); // Relaxed: this count guards no other data
            self.ending.iter().for_each(AbortHandle::abort);
        }
    }
}

impl<'s> PushSender<'s> {
    pub(super) fn new(shared: &'s ServerState) -> PushSender<'s> {
        PushSender { shared, to_wake: Vec::new(), backlog_bytes: 0 }
    }

    /// Creates a push message for up to `receivers` connections.
    pub(super) fn message(&self, content: Content, receivers: usize) -> Arc<PushMessage> {
        if self.excess_bytes() > 0 {
            self.disconnect_slowest();
        }
        let bytes = size_of::<PushMessage>()
            + match &content {
                Content::Message(push) => push.bytes(),
                Content::Line(line) => line.capacity(),
                Content::Invalidation(key, _) | Content::Redirected(key) => key.as_ref().map_or(0, |key| key.len()),
            };
        let sums = [&self.shared.buffers, &self.shared.channels.message_bytes];
        Arc::new(PushMessage {
            content,
            bytes,
            _counted: sums.map(|sum| Counted::new(sum, bytes + receivers * PLACE_BYTES)),
        })
    }

    pub(super) fn put(&mut self, mailbox: &Mailbox, letter: Arc<PushMessage>) {
        let mut queue = locked(&mailbox.queue);
        if mailbox.is_closed() {
            return;
        }
        if queue.bytes > WAITING_BYTES_MAX {
            drop(queue);
            return mailbox.disconnect(self.shared, "its backlog of messages exceeded 32 MiB");
        }
        if queue.letters.is_empty() {
            mailbox.has_messages.store(true, Ordering::Release); // Release: pairs with the Acquire load in `has_messages`
            self.to_wake.push(mailbox.waker.clone());
        }
        queue.bytes += letter.bytes;
        queue.letters.push_back(letter);
        self.backlog_bytes = self.backlog_bytes.max(queue.bytes);
    }

    /// Enqueues a message for a single receiver.
    pub(super) fn send(&mut self, mailbox: &Mailbox, content: Content) {
        self.put(mailbox, self.message(content, 1));
    }

    /// Wakes the receivers of the messages enqueued so far.
    pub(super) fn wake(&mut self) {
        self.to_wake.drain(..).for_each(Waker::wake);
    }

    fn excess_bytes(&self) -> usize {
        let channels = &self.shared.channels;
        (channels.message_bytes.bytes() as usize).saturating_sub(channels.share_bytes())
    }

    #[cold]
    fn disconnect_slowest(&self) {
        let bytes = |mailbox: &Mailbox| locked(&mailbox.queue).bytes;
        let mut mailboxes = self.shared.clients.mailboxes();
        mailboxes.sort_by_cached_key(|mailbox| Reverse((mailbox.is_closed(), bytes(mailbox))));
        // A disconnected client holds some messages until its task ends. Count them as freed, so that no other client
        // is disconnected because of them.
        let mut soon_free = 0;
        for mailbox in mailboxes.iter().filter(|mailbox| bytes(mailbox) > 0) {
            if self.excess_bytes() <= soon_free {
                break;
            }
            mailbox.disconnect(self.shared, "the memory for queued messages is full, and it had the largest backlog");
            soon_free += bytes(mailbox);
        }
    }
}

impl Drop for PushSender<'_> {
    fn drop(&mut self) {
        self.wake();
    }
}
