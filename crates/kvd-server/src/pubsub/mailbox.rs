//! Per-connection queues of push messages. Any thread can enqueue, and only the connection dequeues. A connection that
//! falls too far behind is closed, so a client never misses a message silently.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::Waker;

use kvd_engine::Buffers;
use kvd_resp::encode::Push;
use kvd_store::{Counted, Pressure, locked};
use kvd_types::Revision;
use tokio::task::AbortHandle;

use crate::net::closings::{self, Reason};

/// The backlog in bytes above which the next message closes the connection. It matches the Redis default.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// The memory counted for one queue slot, doubled because a queue may be half empty.
const SLOT_BYTES: usize = 2 * size_of::<usize>();

/// The capacity that an empty queue retains.
const KEPT_SLOTS: usize = 32;

/// The divisor of `memory.max` that gives each of the budgets for queued messages, subscriptions and tracked keys.
const MEMORY_SHARE: u64 = 16;

/// The upper limit on each of the budgets for queued messages, subscriptions and tracked keys.
const SHARE_BYTES_MAX: u64 = 256 << 20;

/// The number of invalidations that a lagging client may have queued once a quarter of the budget for messages is in use.
const WAITING_INVALIDATIONS_MAX: usize = 256;

/// The memory budget of all mailboxes.
#[derive(Default)]
pub(crate) struct Mailboxes {
    all: Mutex<Vec<Weak<Mailbox>>>,
    /// The server's buffer memory.
    pub(crate) buffers: Buffers,
    /// The memory used by all queued push messages.
    pub(crate) message_bytes: Buffers,
    share_bytes: AtomicUsize,
    /// How many connections were closed because they would have missed a message.
    pub(crate) disconnected: AtomicU64,
}

/// The payload of a push message. An invalidation without a key applies to all keys.
pub(crate) enum Content {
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
pub(crate) struct PushMessage {
    pub(crate) content: Content,
    bytes: usize,
    /// Counts the message in both the server's buffer memory and the push message budget.
    _counted: [Counted; 2],
}

/// The queue of push messages for one connection.
pub(crate) struct Mailbox {
    /// The client's address, for the log.
    address: Option<SocketAddr>,
    queue: Mutex<Queue>,
    /// Whether the queue is non-empty. Written under the queue's lock.
    has_messages: AtomicBool,
    /// Whether the mailbox has stopped accepting messages. It is written only while the queue's lock is held.
    is_closed: AtomicBool,
    waker: Waker,
    abort_handle: Option<Arc<AbortHandle>>,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<Arc<PushMessage>>,
    /// The total size of the queued messages and the messages being sent.
    bytes: usize,
    /// The number of invalidations in `messages`.
    invalidations: usize,
}

/// Enqueues push messages, and wakes their receivers when dropped. Deferring the wakeups lets a receiver send many
/// messages in one write.
pub(crate) struct PushSender<'s> {
    pub(crate) mailboxes: &'s Mailboxes,
    to_wake: Vec<Waker>,
    /// The largest backlog among the receivers so far.
    pub(crate) backlog_bytes: usize,
}

impl PushMessage {
    fn is_invalidation(&self) -> bool {
        matches!(self.content, Content::Invalidation(..) | Content::Redirected(_))
    }
}

impl Mailboxes {
    pub(crate) fn new(buffers: &Buffers) -> Mailboxes {
        Mailboxes { buffers: buffers.clone(), ..Mailboxes::default() }
    }

    pub(crate) fn set_memory_bytes_max(&self, bytes: u64) {
        let share = (bytes / MEMORY_SHARE).min(SHARE_BYTES_MAX);
        self.share_bytes.store(share as usize, Ordering::Relaxed); // Relaxed: this limit guards no other data
    }

    /// Shrinks the backlogs that no longer fit, because the data has grown.
    pub(crate) fn sweep(&self) {
        let sender = PushSender::new(self);
        if sender.excess_bytes() > 0 {
            sender.free_memory();
        }
    }

    /// Returns the memory budget that applies separately to queued messages, subscriptions and tracked keys.
    pub(crate) fn share_bytes(&self) -> usize {
        self.share_bytes.load(Ordering::Relaxed) // Relaxed: this limit guards no other data
    }

    fn message(&self, content: Content, receivers: usize) -> Arc<PushMessage> {
        let bytes = size_of::<PushMessage>()
            + match &content {
                Content::Message(push) => push.bytes(),
                Content::Line(line) => line.capacity(),
                Content::Invalidation(key, _) | Content::Redirected(key) => key.as_ref().map_or(0, |key| key.len()),
            };
        let sums = [&self.buffers, &self.message_bytes];
        Arc::new(PushMessage {
            content,
            bytes,
            _counted: sums.map(|sum| Counted::new(sum, bytes + receivers * SLOT_BYTES)),
        })
    }

    /// Creates the mailbox of the client at `address`.
    pub(crate) fn create(
        &self,
        address: Option<SocketAddr>,
        waker: Waker,
        abort_handle: Option<Arc<AbortHandle>>,
    ) -> Arc<Mailbox> {
        let (has_messages, is_closed) = Default::default();
        let mailbox =
            Arc::new(Mailbox { address, queue: Mutex::default(), has_messages, is_closed, waker, abort_handle });

        let mut all = locked(&self.all);
        if all.len() == all.capacity() {
            all.retain(|mailbox| mailbox.strong_count() > 0);
        }
        all.push(Arc::downgrade(&mailbox));
        mailbox
    }
}

impl Mailbox {
    pub(crate) fn has_messages(&self) -> bool {
        self.has_messages.load(Ordering::Acquire) // Acquire: pairs with the Release store in `PushSender::put`
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed) // Relaxed: the flag can be stale unless the caller holds the queue's lock
    }

    /// Returns the size of the backlog.
    pub(crate) fn bytes(&self) -> usize {
        locked(&self.queue).bytes
    }

    pub(crate) fn count(&self) -> usize {
        locked(&self.queue).messages.len()
    }

    /// Dequeues the oldest messages until they total at least `bytes_min`. They count toward the backlog until `sent`
    /// is called.
    pub(crate) fn take(&self, bytes_min: usize) -> Vec<Arc<PushMessage>> {
        let Queue { messages, invalidations, .. } = &mut *locked(&self.queue);
        let mut bytes = 0;
        let last = messages.iter().position(|message| {
            bytes += message.bytes;
            bytes >= bytes_min
        });
        let taken: Vec<_> = messages.drain(..last.map_or(messages.len(), |last| last + 1)).collect();
        *invalidations -= taken.iter().filter(|message| message.is_invalidation()).count();

        if messages.is_empty() {
            messages.shrink_to(KEPT_SLOTS);
            self.has_messages.store(false, Ordering::Relaxed); // Relaxed: the queue's lock orders writes to this flag
        }
        taken
    }

    pub(crate) fn sent(&self, messages: &[Arc<PushMessage>]) {
        locked(&self.queue).bytes -= messages.iter().map(|message| message.bytes).sum::<usize>();
    }

    /// Discards all queued messages.
    pub(crate) fn clear(&self) {
        self.sent(&self.take(usize::MAX));
    }

    /// Replaces the queued invalidations with one that applies to all keys.
    fn merge_invalidations(&self, mailboxes: &Mailboxes) {
        let mut queue = locked(&self.queue);
        let bytes_before: usize = queue.messages.iter().map(|message| message.bytes).sum();

        // The merged message comes last, so that it also follows the responses that the replaced ones had to follow.
        let mut has_own = false;
        let mut has_redirected = false;
        queue.messages.retain(|message| {
            has_own |= matches!(message.content, Content::Invalidation(..));
            has_redirected |= matches!(message.content, Content::Redirected(_));
            !message.is_invalidation()
        });
        if has_own {
            queue.messages.push_back(mailboxes.message(Content::Invalidation(None, None), 1));
        }
        if has_redirected {
            queue.messages.push_back(mailboxes.message(Content::Redirected(None), 1));
        }
        queue.messages.shrink_to(KEPT_SLOTS);
        queue.invalidations = usize::from(has_own) + usize::from(has_redirected);

        let bytes_after: usize = queue.messages.iter().map(|message| message.bytes).sum();
        queue.bytes = queue.bytes + bytes_after - bytes_before;
    }

    /// Stops accepting messages. Returns whether the mailbox was open.
    pub(crate) fn close(&self) -> bool {
        let queue = locked(&self.queue);
        let was_closed = self.is_closed.swap(true, Ordering::Relaxed); // Relaxed: the queue's lock orders writes to this flag
        drop(queue);
        self.clear();
        !was_closed
    }

    /// Disconnects the client, because it would otherwise miss a message.
    pub(crate) fn disconnect(&self, mailboxes: &Mailboxes, reason: &str) {
        if self.close() {
            closings::record(Reason::Subscriber, self.address, &format!("a subscriber was disconnected: {reason}"));
            mailboxes.disconnected.fetch_add(1, Ordering::Relaxed); // Relaxed: this count guards no other data
            if let Some(task) = &self.abort_handle {
                task.abort();
            }
        }
    }
}

impl<'s> PushSender<'s> {
    pub(crate) fn new(mailboxes: &'s Mailboxes) -> PushSender<'s> {
        PushSender { mailboxes, to_wake: Vec::new(), backlog_bytes: 0 }
    }

    /// Creates a push message for up to `receivers` connections.
    pub(crate) fn message(&self, content: Content, receivers: usize) -> Arc<PushMessage> {
        if self.excess_bytes() > 0 {
            self.free_memory();
        }
        self.mailboxes.message(content, receivers)
    }

    pub(crate) fn put(&mut self, mailbox: &Mailbox, message: Arc<PushMessage>) {
        let mut queue = locked(&mailbox.queue);
        if mailbox.is_closed() {
            return;
        }
        if queue.bytes > WAITING_BYTES_MAX {
            drop(queue);
            return mailbox.disconnect(self.mailboxes, "its backlog of messages exceeded 32 MiB");
        }

        if queue.messages.is_empty() {
            mailbox.has_messages.store(true, Ordering::Release); // Release: pairs with the Acquire load in `has_messages`
            self.to_wake.push(mailbox.waker.clone());
        }
        queue.bytes += message.bytes;
        queue.invalidations += usize::from(message.is_invalidation());
        queue.messages.push_back(message);
        self.backlog_bytes = self.backlog_bytes.max(queue.bytes);

        // Evicting a tracked key queues an invalidation. Merge them early, or clients that do not read would fill both budgets.
        if queue.invalidations > WAITING_INVALIDATIONS_MAX
            && self.mailboxes.message_bytes.bytes() as usize > self.mailboxes.share_bytes() / 4
        {
            drop(queue);
            mailbox.merge_invalidations(self.mailboxes);
        }
    }

    /// Enqueues a message for a single receiver.
    pub(crate) fn send(&mut self, mailbox: &Mailbox, content: Content) {
        self.put(mailbox, self.message(content, 1));
    }

    /// Wakes the receivers of the messages enqueued so far.
    pub(crate) fn wake(&mut self) {
        for waker in self.to_wake.drain(..) {
            waker.wake();
        }
    }

    /// Returns by how much the queued messages exceed both their share and the memory that the data does not need.
    fn excess_bytes(&self) -> usize {
        let bytes = self.mailboxes.message_bytes.bytes() as usize;
        let share_bytes = self.mailboxes.share_bytes();
        if bytes <= share_bytes {
            return 0;
        }

        let spare_bytes = Pressure::latest().spare_bytes.min(SHARE_BYTES_MAX) as usize;
        bytes.saturating_sub(share_bytes.max(spare_bytes))
    }

    /// Shrinks the largest backlogs until the messages fit. A client whose backlog is mostly invalidations
    /// empties its cache, and any other client is disconnected.
    #[cold]
    fn free_memory(&self) {
        let bytes = Mailbox::bytes;
        let mut mailboxes: Vec<_> = locked(&self.mailboxes.all).iter().filter_map(Weak::upgrade).collect();
        mailboxes.sort_by_cached_key(|mailbox| Reverse((mailbox.is_closed(), bytes(mailbox))));

        // A disconnected client holds some messages until its task ends. Count them as freed, so that no other client
        // is disconnected because of them.
        let mut soon_free = 0;
        for mailbox in mailboxes.iter().filter(|mailbox| bytes(mailbox) > 0) {
            if self.excess_bytes() <= soon_free {
                break;
            }

            let backlog_bytes = bytes(mailbox);
            mailbox.merge_invalidations(self.mailboxes);
            if bytes(mailbox) <= backlog_bytes / 2 {
                continue;
            }

            mailbox
                .disconnect(self.mailboxes, "the memory for queued messages is full, and it had the largest backlog");
            soon_free += bytes(mailbox);
        }
    }
}

impl Drop for PushSender<'_> {
    fn drop(&mut self) {
        self.wake();
    }
}
