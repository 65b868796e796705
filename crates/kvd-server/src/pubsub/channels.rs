//! The pub/sub subscription tables, shared by all threads.
//!
//! A message is delivered under its channel's lock, so all subscribers see the same order. The lock order is channel,
//! patterns, mailbox list, mailbox.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use kvd_config::Config;
use kvd_engine::Buffers;
use kvd_redis::Naming;
use kvd_redis::glob;
use kvd_resp::encode::Push;
use kvd_resp::error::RespError;
use kvd_resp::events::{self, Events};
use kvd_store::{Principal, locked};
use kvd_types::Effect;

use super::mailbox::{Content, Mailbox, Mailboxes, PushSender};

/// The number of independently locked tables for each kind of channel.
const STRIPES: usize = 64;

/// The maximum pattern length in bytes, which bounds the time needed for matching.
const PATTERN_BYTES_MAX: usize = 1_024;

/// A connection that receives push messages, and its permissions. The connection is closed if they change.
pub(crate) struct Receiver {
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) principal: Principal,
}

/// Subscribers by channel or pattern. No list is empty.
type Table = BTreeMap<Box<[u8]>, Vec<Arc<Receiver>>>;

/// All subscriptions of a server.
pub(crate) struct Channels {
    channels: [Mutex<Table>; STRIPES],
    shard_channels: [Mutex<Table>; STRIPES],
    hasher: RandomState,
    patterns: RwLock<Table>,
    /// Whether any pattern subscription exists. If none does, publishers skip the lock on the pattern table.
    has_patterns: AtomicBool,
    pub(crate) mailboxes: Mailboxes,
    /// The memory used by all subscriptions and tracked prefixes.
    pub(crate) subscription_bytes: Buffers,
    /// The value of `notify-keyspace-events`.
    pub(crate) events: Mutex<Events>,
}

/// Returns whether a subscription can receive keyspace notifications.
pub(crate) fn receives_keyspace_events(naming: Naming, name: &[u8]) -> bool {
    naming != Naming::Shard && name.starts_with(events::CHANNEL_PREFIX)
        || naming == Naming::Pattern && events::CHANNEL_PREFIX.starts_with(glob::literal_prefix(name))
}

pub(crate) fn check_pattern(pattern: &[u8]) -> Result<(), RespError> {
    if pattern.len() <= PATTERN_BYTES_MAX {
        return Ok(());
    }
    Err(format!("ERR a channel pattern can have at most {PATTERN_BYTES_MAX} bytes, but this one has {}", pattern.len())
        .into())
}

impl Channels {
    pub(crate) fn new(config: &Config, buffers: &Buffers) -> Channels {
        let channels = Channels {
            channels: std::array::from_fn(|_| Mutex::default()),
            shard_channels: std::array::from_fn(|_| Mutex::default()),
            hasher: RandomState::new(),
            patterns: RwLock::default(),
            has_patterns: AtomicBool::new(false),
            mailboxes: Mailboxes::new(buffers),
            subscription_bytes: Buffers::default(),

            events: Mutex::new(config.notify),
        };
        channels.mailboxes.set_memory_bytes_max(config.memory.bytes_max());
        channels
    }

    pub(crate) fn events(&self) -> Events {
        *locked(&self.events)
    }

    pub(crate) fn sender(&self) -> PushSender<'_> {
        PushSender::new(&self.mailboxes)
    }

    /// Delivers a message to the subscribers that are authorized to see it.
    pub(crate) fn publish(
        &self,
        sender: &mut PushSender<'_>,
        naming: Naming,
        channel: &[u8],
        message: &[u8],
        may_see: impl Fn(&Principal) -> bool,
    ) {
        self.matching(naming, channel, |pattern, receivers| {
            let encode = || match pattern {
                None if naming == Naming::Shard => Push::new(&[b"smessage", channel, message]),
                None => Push::new(&[b"message", channel, message]),
                Some(pattern) => Push::new(&[b"pmessage", pattern, channel, message]),
            };
            let mut encoded = None;
            for receiver in
                receivers.iter().filter(|receiver| !receiver.mailbox.is_closed() && may_see(&receiver.principal))
            {
                let encoded =
                    encoded.get_or_insert_with(|| sender.message(Content::Message(encode()), receivers.len()));
                sender.put(&receiver.mailbox, Arc::clone(encoded));
            }
        });
    }

    /// Publishes the keyspace notifications for one change. `channel` is a reusable buffer.
    pub(crate) fn notify(
        &self,
        sender: &mut PushSender<'_>,
        events: Events,
        effect: &Effect<'_>,
        channel: &mut Vec<u8>,
    ) {
        events.of(effect, channel, |key, channel, message| {
            self.publish(sender, Naming::Channel, channel, message, |principal| principal.sees_key(key));
        });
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
    pub(crate) fn add(&self, naming: Naming, name: &[u8], receiver: &Arc<Receiver>) {
        self.change(naming, name, |table| table.entry(name.into()).or_default().push(Arc::clone(receiver)));
    }

    /// Removes a subscription. No more messages are delivered for it after this returns.
    pub(crate) fn remove(&self, naming: Naming, name: &[u8], receiver: &Arc<Receiver>) {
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
    pub(crate) fn receivers(&self, naming: Naming, channel: &[u8]) -> usize {
        let mut count = 0;
        self.matching(naming, channel, |_, receivers| count += receivers.len());
        count
    }

    /// Returns the number of subscribers of a channel, excluding pattern subscriptions.
    pub(crate) fn subscribers(&self, naming: Naming, channel: &[u8]) -> usize {
        locked(self.stripe(naming, channel)).get(channel).map_or(0, Vec::len)
    }

    /// Returns the sorted names of the channels that have subscribers and pass the filter.
    pub(crate) fn names(&self, naming: Naming, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<Box<[u8]>> {
        let mut names = Vec::new();
        for stripe in self.stripes(naming) {
            names.extend(locked(stripe).keys().filter(|name| is_wanted(name)).cloned());
        }
        names.sort_unstable();
        names
    }

    /// Returns the number of channels or patterns that have subscribers.
    pub(crate) fn count(&self, naming: Naming) -> usize {
        match naming {
            Naming::Channel | Naming::Shard => self.stripes(naming).iter().map(|stripe| locked(stripe).len()).sum(),
            Naming::Pattern => self.patterns().map_or(0, |patterns| patterns.len()),
        }
    }

    /// Disconnects every subscriber that can receive keyspace notifications, because some were missed.
    pub(crate) fn notifications_missed(&self, reason: &str) {
        if !self.events().is_on() {
            return;
        }

        let disconnect = |naming, table: &Table| {
            let affected = table.iter().filter(|(name, _)| receives_keyspace_events(naming, name));
            for receiver in affected.flat_map(|(_, receivers)| receivers) {
                receiver.mailbox.disconnect(&self.mailboxes, reason);
            }
        };
        for stripe in &self.channels {
            disconnect(Naming::Channel, &locked(stripe));
        }
        if let Some(patterns) = self.patterns() {
            disconnect(Naming::Pattern, &patterns);
        }
    }
}
