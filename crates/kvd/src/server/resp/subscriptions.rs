//! SUBSCRIBE, UNSUBSCRIBE, PUBLISH and PUBSUB, and the subscriptions of one connection.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kvd_engine::Position;
use kvd_resp::commands::{Messages, Naming};
use kvd_resp::error::RespError;
use kvd_resp::glob;

use super::channels::{Receiver, receives_keyspace_events};
use super::connection::Connection;
use super::feed::Feed;
use super::routed::Message;
use crate::server::authorize;
use crate::server::body::Counted;
use crate::server::state::ServerState;

/// The maximum number of channels per connection. It is high because Celery subscribes to one channel per pending
/// result.
const CHANNELS_MAX: usize = 100_000;

/// The maximum number of patterns per connection. Every message is matched against each pattern.
const PATTERNS_MAX: usize = 10_000;

/// The maximum pattern length in bytes, which bounds the time needed for matching.
const PATTERN_BYTES_MAX: usize = 1_024;

/// The approximate memory overhead of a subscription in bytes, excluding the two copies of its name.
const SUBSCRIPTION_BYTES: usize = 160;

/// The memory accounting for one connection's subscriptions or tracking prefixes.
pub(super) struct NameMemory {
    bytes: usize,
    /// Counts the bytes in both the server's buffer memory and the subscription budget.
    counted: [Counted; 2],
}

impl NameMemory {
    pub(super) fn new(shared: &ServerState) -> NameMemory {
        NameMemory {
            bytes: 0,
            counted: [&shared.buffers, &shared.channels.subscription_bytes].map(|sum| Counted::new(sum, 0)),
        }
    }

    fn of(name: &[u8]) -> usize {
        SUBSCRIPTION_BYTES + 2 * name.len()
    }

    /// Fails if these names do not fit in the subscription budget.
    pub(super) fn check<'n>(shared: &ServerState, names: impl IntoIterator<Item = &'n [u8]>) -> Result<(), RespError> {
        let (used, max) = (shared.channels.subscription_bytes.bytes() as usize, shared.channels.share_bytes());
        if names.into_iter().map(NameMemory::of).sum::<usize>() <= max.saturating_sub(used) {
            return Ok(());
        }
        Err(format!("OOM the subscriptions of all clients would take more than {max} bytes; subscribe to fewer names")
            .into())
    }

    pub(super) fn add(&mut self, name: &[u8]) {
        self.set(self.bytes + NameMemory::of(name));
    }

    fn set(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.counted.iter_mut().for_each(|counted| counted.set(bytes));
    }
}

/// The subscriptions of one connection. Dropping this unsubscribes from all of them.
pub(super) struct Subscriptions<'s> {
    shared: &'s ServerState,
    receiver: Arc<Receiver>,
    /// The subscribed names, indexed by `Naming`.
    names: [BTreeSet<Box<[u8]>>; 3],
    memory: NameMemory,
    /// Keeps the feed running, starting with the first subscription that can receive keyspace notifications.
    feed: Option<Arc<Feed>>,
}

impl<'s> Subscriptions<'s> {
    pub(super) fn new(shared: &'s ServerState, receiver: &Arc<Receiver>) -> Subscriptions<'s> {
        let (receiver, memory) = (Arc::clone(receiver), NameMemory::new(shared));
        Subscriptions { shared, receiver, names: Default::default(), memory, feed: None }
    }

    pub(super) fn count(&self, naming: Naming) -> usize {
        self.names[naming as usize].len()
    }

    pub(super) fn total(&self) -> usize {
        self.names.iter().map(BTreeSet::len).sum()
    }

    fn check(&self, naming: Naming, names: &[&[u8]]) -> Result<(), RespError> {
        let new: BTreeSet<_> =
            names.iter().copied().filter(|name| !self.names[naming as usize].contains(*name)).collect();
        let (max, what) =
            if naming == Naming::Pattern { (PATTERNS_MAX, "patterns") } else { (CHANNELS_MAX, "channels") };
        if self.count(naming) + new.len() > max {
            return Err(
                format!("ERR a connection can subscribe to at most {max} {what}; open another connection").into()
            );
        }
        if naming == Naming::Pattern {
            names.iter().try_for_each(|pattern| check_pattern(pattern))?;
        }
        NameMemory::check(self.shared, new)
    }
}

impl Drop for Subscriptions<'_> {
    fn drop(&mut self) {
        for naming in [Naming::Channel, Naming::Pattern, Naming::Shard] {
            self.names[naming as usize]
                .iter()
                .for_each(|name| self.shared.channels.remove(naming, name, &self.receiver));
        }
    }
}

fn check_pattern(pattern: &[u8]) -> Result<(), RespError> {
    if pattern.len() <= PATTERN_BYTES_MAX {
        return Ok(());
    }
    Err(format!("ERR a channel pattern can have at most {PATTERN_BYTES_MAX} bytes, but this one has {}", pattern.len())
        .into())
}

impl Connection<'_> {
    /// Subscribes to all of these names, or to none if any check fails.
    pub(super) async fn subscribe(&mut self, naming: Naming, names: &[&[u8]]) {
        if !self.outbox.is_empty() {
            // Deliver this client's earlier messages first, so that the new subscriptions do not receive them.
            self.wait_visible().await;
        }
        if let Err(refusal) = self.try_subscribe(naming, names) {
            self.write_error(&refusal);
        }
        self.listener_changed();
    }

    fn try_subscribe(&mut self, naming: Naming, names: &[&[u8]]) -> Result<(), RespError> {
        let session = self.session;
        let engine = &self.authorize(&authorize::Permission::Subscribe(naming, names))?.opened().engine;
        self.listen().subscriptions.check(naming, names)?;
        for &name in names {
            let own = &mut self.listen().subscriptions;
            if own.feed.is_none() && receives_keyspace_events(naming, name) && session.shared.node().is_none() {
                own.feed = Some(Feed::join(&session.shared, engine));
            }
            if own.names[naming as usize].insert(name.into()) {
                own.memory.add(name);
                session.shared.channels.add(naming, name, &own.receiver);
            }
            self.confirm(naming, ["subscribe", "psubscribe", "ssubscribe"][naming as usize], Some(name));
        }
        Ok(())
    }

    pub(super) async fn unsubscribe(&mut self, naming: Naming, names: &[&[u8]]) -> io::Result<()> {
        if !self.outbox.is_empty() {
            self.wait_visible().await;
        }
        let own = &self.listen().subscriptions;
        let names: Vec<Box<[u8]>> = match names {
            [] => own.names[naming as usize].iter().cloned().collect(),
            names => names.iter().map(|name| Box::from(*name)).collect(),
        };
        names.iter().for_each(|name| own.shared.channels.remove(naming, name, &own.receiver));
        // Deliver queued messages first. A RESP2 client would misread a message after the confirmation as a response.
        if self.client.has_messages() {
            self.deliver().await?;
        }
        let word = ["unsubscribe", "punsubscribe", "sunsubscribe"][naming as usize];
        if names.is_empty() {
            self.confirm(naming, word, None);
        }
        for name in names {
            let own = &mut self.listen().subscriptions;
            if own.names[naming as usize].remove(&name) {
                own.memory.set(own.memory.bytes - NameMemory::of(&name));
            }
            self.confirm(naming, word, Some(&name));
        }
        self.listener_changed();
        Ok(())
    }

    fn confirm(&mut self, naming: Naming, word: &str, name: Option<&[u8]>) {
        let own = &self.listen().subscriptions;
        // Shard channels are counted separately from channels and patterns.
        let shard_channels = own.count(Naming::Shard);
        let total = if naming == Naming::Shard { shard_channels } else { own.total() - shard_channels };
        self.begin_response(Position::NONE);
        self.output.push(3);
        self.output.bulk(word.as_bytes());
        match name {
            Some(name) => self.output.bulk(name),
            None => self.output.null(),
        }
        self.output.count(total);
    }

    /// Executes PUBLISH. The caller must have called `begin_response`.
    pub(super) fn publish(&mut self, naming: Naming, channel: &[u8], message: &Bytes) -> Result<(), RespError> {
        self.authorize(&authorize::Permission::Publish(channel))?;
        self.output.count(self.session.shared.channels.receivers(naming, channel));
        // Queue the message even without receivers: a client may subscribe and read the old value before this client's
        // writes are visible.
        self.publish_later(Message::new(naming, channel, message.clone()));
        Ok(())
    }

    /// Executes PUBSUB. The caller must have called `begin_response`.
    pub(super) fn write_pubsub(&mut self, asked: &Messages<'_>) -> Result<(), RespError> {
        self.authorize(&authorize::Permission::Stats)?;
        let (channels, principal) = (&self.session.shared.channels, &self.login.principal);
        match asked {
            Messages::Channels(naming, pattern) => {
                check_pattern(pattern)?;
                let names =
                    channels.names(*naming, |name| principal.sees_channel(name) && glob::matches(pattern, name));
                self.output.array(names.len());
                names.iter().for_each(|name| self.output.bulk(name));
            }
            Messages::CountSubscribers(naming, names) => {
                self.output.array(2 * names.len());
                for name in names {
                    self.output.bulk(name);
                    self.output.count(if principal.sees_channel(name) {
                        channels.subscribers(*naming, name)
                    } else {
                        0
                    });
                }
            }
            Messages::CountPatterns => self.output.count(channels.count(Naming::Pattern)),
            Messages::Subscribe(..) | Messages::Unsubscribe(..) => {
                unreachable!("handled by `act` and never queued")
            }
        }
        Ok(())
    }
}
