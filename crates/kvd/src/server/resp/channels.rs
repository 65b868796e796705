//! The pub/sub subscription tables, shared by all threads.
//!
//! A message is delivered under its channel's lock, so all subscribers see the same order. The lock order is channel,
//! patterns, client list, mailbox.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, Weak};

use kvd_engine::Buffers;
use kvd_resp::commands::Naming;
use kvd_resp::encode::Push;
use kvd_resp::events::{self, Events};
use kvd_resp::glob;

use super::clients::locked;
use super::feed::Feed;
use super::mailbox::{Content, Mailbox, PushSender};
use super::routed::Relay;
use crate::server::authorize::Principal;
use kvd_config::Config;

/// The number of independently locked tables for each kind of channel.
const STRIPES: usize = 64;

/// The divisor of `memory.max` that gives each of the budgets for queued messages, subscriptions and tracked keys.
const MEMORY_SHARE: u64 = 16;

/// The upper limit on each of the budgets for queued messages, subscriptions and tracked keys.
const SHARE_BYTES_MAX: u64 = 256 << 20;

/// A connection that receives push messages, and its permissions. The connection is closed if they change.
pub(super) struct Receiver {
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) principal: Principal,
}

/// Subscribers by channel or pattern. No list is empty.
type Table = BTreeMap<Box<[u8]>, Vec<Arc<Receiver>>>;

/// All subscriptions of a server.
pub(in crate::server) struct Channels {
    channels: [Mutex<Table>; STRIPES],
    shard_channels: [Mutex<Table>; STRIPES],
    hasher: RandomState,
    patterns: RwLock<Table>,
    /// Whether any pattern subscription exists. If none does, publishers skip the lock on the pattern table.
    has_patterns: AtomicBool,
    /// The memory used by all queued push messages.
    pub(super) message_bytes: Buffers,
    /// The memory used by all subscriptions and tracked prefixes.
    pub(super) subscription_bytes: Buffers,
    share_bytes: AtomicUsize,
    /// How many connections were closed because they would have missed a message.
    pub(super) disconnected: AtomicU64,
    /// The value of `notify-keyspace-events`.
    pub(super) events: Mutex<Events>,
    /// The feed of committed changes, which runs only while a connection needs it.
    pub(super) feed: Mutex<Weak<Feed>>,
    /// The relay that polls partitions for committed changes, which replaces `feed` on a partitioned node. The lock is
    /// held while the relay starts.
    pub(super) relay: tokio::sync::Mutex<Weak<Relay>>,
}

/// Returns whether a subscription can receive keyspace notifications.
pub(super) fn receives_keyspace_events(naming: Naming, name: &[u8]) -> bool {
    naming != Naming::Shard && name.starts_with(events::CHANNEL_PREFIX)
        || naming == Naming::Pattern && events::CHANNEL_PREFIX.starts_with(glob::literal_prefix(name))
}

impl Channels {
    pub(in crate::server) fn new(config: &Config) -> Channels {
        let channels = Channels {
            channels: std::array::from_fn(|_| Mutex::default()),
            shard_channels: std::array::from_fn(|_| Mutex::default()),
            hasher: RandomState::new(),
            patterns: RwLock::default(),
            has_patterns: AtomicBool::new(false),
            message_bytes: Buffers::default(),
            subscription_bytes: Buffers::default(),
            share_bytes: AtomicUsize::new(0),
            disconnected: AtomicU64::new(0),
            events: Mutex::new(config.notify),
            feed: Mutex::default(),
            relay: tokio::sync::Mutex::default(),
        };
        channels.set_memory_bytes_max(config.memory.bytes_max());
        channels
    }

    pub(in crate::server) fn set_memory_bytes_max(&self, bytes: u64) {
        let share = (bytes / MEMORY_SHARE).min(SHARE_BYTES_MAX);
        self.share_bytes.store(share as usize, Ordering::Relaxed); // Relaxed: this limit guards no other data
    }

    /// Returns the memory budget that applies separately to queued messages, subscriptions and tracked keys.
    pub(super) fn share_bytes(&self) -> usize {
        self.share_bytes.load(Ordering::Relaxed) // Relaxed: this limit guards no other data
    }

    fn stripes(&self, naming: Naming) -> &[Mutex<Table>; STRIPES] {
        if naming == Naming::Shard { &self.shard_channels } else { &self.channels }
    }

    fn stripe(&self, naming: Naming, channel: &[u8]) -> &Mutex<Table> {
        &self.stripes(naming)[self.hasher.hash_one(channel) as usize % STRIPES]
    }

    fn patterns(&self) -> Option<RwLockReadGuard<'_, Table>> {
        let has_patterns = self.has_patterns.load(Ordering::Acquire); // Acquire: pairs with the Release store in `change`
        has_patterns.then(|| self.patterns.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn change(&self, naming: Naming, name: &[u8], change: impl FnOnce(&mut Table)) {
        if naming != Naming::Pattern {
            return change(&mut locked(self.stripe(naming, name)));
        }
        let mut patterns = self.patterns.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut patterns);
        self.has_patterns.store(!patterns.is_empty(), Ordering::Release); // Release: pairs with the Acquire load in `patterns`
    }

    /// Adds a subscription. The receiver must not already have it.
    pub(super) fn add(&self, naming: Naming, name: &[u8], receiver: &Arc<Receiver>) {
        self.change(naming, name, |table| table.entry(name.into()).or_default().push(Arc::clone(receiver)));
    }

    /// Removes a subscription. No more messages are delivered for it after this returns.
    pub(super) fn remove(&self, naming: Naming, name: &[u8], receiver: &Arc<Receiver>) {
        self.change(naming, name, |table| {
            let Some(receivers) = table.get_mut(name) else { return };
            receivers.retain(|other| !Arc::ptr_eq(other, receiver));
            if receivers.is_empty() {
                table.remove(name);
            }
        });
    }

    /// Calls `see` with the subscribers of a channel, then with the subscribers of each matching pattern.
    fn matching(&self, naming: Naming, channel: &[u8], mut see: impl FnMut(Option<&[u8]>, &[Arc<Receiver>])) {
        let stripe = locked(self.stripe(naming, channel));
        if let Some(receivers) = stripe.get(channel) {
            see(None, receivers);
        }
        if naming == Naming::Shard {
            return;
        }
        let Some(patterns) = self.patterns() else { return };
        for (pattern, receivers) in patterns.iter().filter(|(pattern, _)| glob::matches(pattern, channel)) {
            see(Some(pattern), receivers);
        }
    }

    /// Returns the number of subscriptions that match a channel, as PUBLISH reports it.
    pub(super) fn receivers(&self, naming: Naming, channel: &[u8]) -> usize {
        let mut count = 0;
        self.matching(naming, channel, |_, receivers| count += receivers.len());
        count
    }

    /// Returns the number of subscribers of a channel, excluding pattern subscriptions.
    pub(super) fn subscribers(&self, naming: Naming, channel: &[u8]) -> usize {
        locked(self.stripe(naming, channel)).get(channel).map_or(0, Vec::len)
    }

    /// Returns the sorted names of the channels that have subscribers and pass the filter.
    pub(super) fn names(&self, naming: Naming, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<Box<[u8]>> {
        let mut names = Vec::new();
        for stripe in self.stripes(naming) {
            names.extend(locked(stripe).keys().filter(|name| is_wanted(name)).cloned());
        }
        names.sort_unstable();
        names
    }

    /// Returns the number of channels or patterns that have subscribers.
    pub(super) fn count(&self, naming: Naming) -> usize {
        match naming {
            Naming::Channel | Naming::Shard => self.stripes(naming).iter().map(|stripe| locked(stripe).len()).sum(),
            Naming::Pattern => self.patterns().map_or(0, |patterns| patterns.len()),
        }
    }

    /// Calls `see` with the receiver of each subscription that can receive keyspace notifications.
    pub(super) fn event_receivers(&self, see: impl Fn(&Receiver)) {
        let look = |naming, table: &Table| {
            let hearing = table.iter().filter(|(name, _)| receives_keyspace_events(naming, name));
            hearing.flat_map(|(_, receivers)| receivers).for_each(|receiver| see(receiver));
        };
        self.channels.iter().for_each(|stripe| look(Naming::Channel, &locked(stripe)));
        self.patterns().iter().for_each(|patterns| look(Naming::Pattern, patterns));
    }
}

impl PushSender<'_> {
    /// Delivers a message to the subscribers that are authorized to see it.
    pub(super) fn publish(
        &mut self,
        naming: Naming,
        channel: &[u8],
        message: &[u8],
        may_see: impl Fn(&Principal) -> bool,
    ) {
        self.shared.channels.matching(naming, channel, |pattern, receivers| {
            let encode = || match pattern {
                None if naming == Naming::Shard => Push::new(&[b"smessage", channel, message]),
                None => Push::new(&[b"message", channel, message]),
                Some(pattern) => Push::new(&[b"pmessage", pattern, channel, message]),
            };
            let mut letter = None;
            for to in receivers.iter().filter(|to| !to.mailbox.is_closed() && may_see(&to.principal)) {
                let letter = letter.get_or_insert_with(|| self.message(Content::Message(encode()), receivers.len()));
                self.put(&to.mailbox, Arc::clone(letter));
            }
        });
    }
}
