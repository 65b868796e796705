//! What waits to be pushed to a connection. Any thread posts; only the connection takes. Owns the bounds on that memory: a
//! connection that falls too far behind is closed, so no client misses a message without noticing.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use kvd_types::Revision;
use kvd_wire::resp::encode::Push;
use tokio::task::AbortHandle;
use tracing::warn;

use super::clients::locked;
use crate::server::body::Counted;
use crate::server::shared::Shared;

/// A connection is closed when a letter comes while this much waits for it. It is Redis' default.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// A letter's place in a queue, which may be half empty.
const PLACE_BYTES: usize = 2 * size_of::<usize>();

/// Places that an empty queue keeps.
const KEPT_PLACES: usize = 32;

/// What a connection is told. An invalidation without a key is of all keys.
pub(super) enum Content {
    /// A message of a channel.
    Message(Push),
    /// A request, for a monitor.
    Line(String),
    /// An invalidation for a connection that tracks, with the commit that caused it, if any.
    Invalidation(Option<Box<[u8]>>, Option<Revision>),
    /// An invalidation that another connection has redirected.
    Redirected(Option<Box<[u8]>>),
}

/// Content that is stored and counted once for all its receivers.
pub(super) struct Letter {
    pub(super) content: Content,
    bytes: usize,
    /// In the memory of the server, and in that of all letters.
    _counted: [Counted; 2],
}

/// The letters for one connection.
pub(super) struct Mailbox {
    /// The connection's.
    id: u64,
    queue: Mutex<Queue>,
    /// Whether the queue has letters; written under its lock.
    has_letters: AtomicBool,
    /// Written under the queue's lock.
    is_closed: AtomicBool,
    waker: Waker,
    ending: Option<AbortHandle>,
}

#[derive(Default)]
struct Queue {
    letters: VecDeque<Arc<Letter>>,
    /// Of these letters, and of those that are being sent.
    bytes: usize,
}

/// Posts letters, and wakes their receivers when it is dropped. So a receiver sends many letters by one write.
pub(super) struct Post<'s> {
    pub(super) shared: &'s Shared,
    to_wake: Vec<Waker>,
    /// The most that waits for one of the receivers.
    pub(super) backlog_bytes: usize,
}

impl Mailbox {
    pub(super) fn new(id: u64, waker: Waker, ending: Option<AbortHandle>) -> Mailbox {
        Mailbox { id, queue: Mutex::default(), has_letters: false.into(), is_closed: false.into(), waker, ending }
    }

    pub(super) fn has_letters(&self) -> bool {
        self.has_letters.load(Ordering::Acquire) // pairs with the store in `Post::put`
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed) // exact under the queue's lock, a hint elsewhere
    }

    pub(super) fn count(&self) -> usize {
        locked(&self.queue).letters.len()
    }

    /// Takes the oldest letters, until they come to `bytes_min`. They count against the connection until they are `sent`.
    pub(super) fn take(&self, bytes_min: usize) -> Vec<Arc<Letter>> {
        let letters = &mut locked(&self.queue).letters;
        let mut bytes = 0;
        let last = letters.iter().position(|letter| {
            bytes += letter.bytes;
            bytes >= bytes_min
        });
        let taken = letters.drain(..last.map_or(letters.len(), |last| last + 1)).collect();
        if letters.is_empty() {
            letters.shrink_to(KEPT_PLACES);
            self.has_letters.store(false, Ordering::Relaxed); // the queue's lock orders the stores
        }
        taken
    }

    pub(super) fn sent(&self, letters: &[Arc<Letter>]) {
        locked(&self.queue).bytes -= letters.iter().map(|letter| letter.bytes).sum::<usize>();
    }

    /// Drops the letters that wait.
    pub(super) fn clear(&self) {
        self.sent(&self.take(usize::MAX));
    }

    /// Takes no more letters. Returns whether it was open.
    pub(super) fn close(&self) -> bool {
        let queue = locked(&self.queue);
        let was_closed = self.is_closed.swap(true, Ordering::Relaxed); // under the queue's lock
        drop(queue);
        self.clear();
        !was_closed
    }

    /// Ends the connection, because it would miss a letter.
    pub(super) fn cut(&self, shared: &Shared, why: &str) {
        if self.close() {
            warn!(client = self.id, "a subscriber was disconnected: {why}");
            shared.channels.disconnected.fetch_add(1, Ordering::Relaxed); // no partner: a count
            self.ending.iter().for_each(AbortHandle::abort);
        }
    }
}

impl<'s> Post<'s> {
    pub(super) fn new(shared: &'s Shared) -> Post<'s> {
        Post { shared, to_wake: Vec::new(), backlog_bytes: 0 }
    }

    /// A letter for at most so many receivers.
    pub(super) fn letter(&self, content: Content, receivers: usize) -> Arc<Letter> {
        if self.excess_bytes() > 0 {
            self.cut_slowest();
        }
        let bytes = size_of::<Letter>()
            + match &content {
                Content::Message(push) => push.bytes(),
                Content::Line(line) => line.capacity(),
                Content::Invalidation(key, _) | Content::Redirected(key) => key.as_ref().map_or(0, |key| key.len()),
            };
        let sums = [&self.shared.buffers, &self.shared.channels.letter_bytes];
        Arc::new(Letter {
            content,
            bytes,
            _counted: sums.map(|sum| Counted::new(sum, bytes + receivers * PLACE_BYTES)),
        })
    }

    pub(super) fn put(&mut self, mailbox: &Mailbox, letter: Arc<Letter>) {
        let mut queue = locked(&mailbox.queue);
        if mailbox.is_closed() {
            return;
        }
        if queue.bytes > WAITING_BYTES_MAX {
            drop(queue);
            return mailbox.cut(self.shared, "more than 32 MiB of messages waited for it");
        }
        if queue.letters.is_empty() {
            mailbox.has_letters.store(true, Ordering::Release); // pairs with the load in `has_letters`
            self.to_wake.push(mailbox.waker.clone());
        }
        queue.bytes += letter.bytes;
        queue.letters.push_back(letter);
        self.backlog_bytes = self.backlog_bytes.max(queue.bytes);
    }

    /// Posts a letter that has one receiver.
    pub(super) fn send(&mut self, mailbox: &Mailbox, content: Content) {
        self.put(mailbox, self.letter(content, 1));
    }

    /// Wakes the receivers so far.
    pub(super) fn wake(&mut self) {
        self.to_wake.drain(..).for_each(Waker::wake);
    }

    fn excess_bytes(&self) -> usize {
        let channels = &self.shared.channels;
        (channels.letter_bytes.bytes() as usize).saturating_sub(channels.share_bytes())
    }

    #[cold]
    fn cut_slowest(&self) {
        let bytes = |mailbox: &Mailbox| locked(&mailbox.queue).bytes;
        let mut mailboxes = self.shared.clients.mailboxes();
        mailboxes.sort_by_cached_key(|mailbox| Reverse((mailbox.is_closed(), bytes(mailbox))));
        // A connection that was cut holds some letters until its task ends. No other one is cut for these.
        let mut soon_free = 0;
        for mailbox in mailboxes.iter().filter(|mailbox| bytes(mailbox) > 0) {
            if self.excess_bytes() <= soon_free {
                break;
            }
            mailbox.cut(self.shared, "the memory for waiting messages is full, and it was furthest behind");
            soon_free += bytes(mailbox);
        }
    }
}

impl Drop for Post<'_> {
    fn drop(&mut self) {
        self.wake();
    }
}
