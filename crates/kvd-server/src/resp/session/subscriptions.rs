//! The subscriptions of one session, and the memory that they use.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvd_redis::Naming;
use kvd_resp::error::RespError;
use kvd_store::Counted;

use crate::pubsub::channels::{Channels, Receiver, check_pattern};
use crate::pubsub::feed::Feed;

/// The maximum number of channels per connection. It is high because Celery subscribes to one channel per pending
/// result.
const CHANNELS_MAX: usize = 100_000;

/// The maximum number of patterns per connection. Every message is matched against each pattern.
const PATTERNS_MAX: usize = 10_000;

/// The approximate memory overhead of a subscription in bytes, excluding the two copies of its name.
const SUBSCRIPTION_BYTES: usize = 160;

/// The memory accounting for one connection's subscriptions or tracking prefixes.
pub(crate) struct NameMemory {
    bytes: usize,
    /// Counts the bytes in both the server's buffer memory and the subscription budget.
    counted: [Counted; 2],
}

impl NameMemory {
    pub(crate) fn new(channels: &Channels) -> NameMemory {
        NameMemory {
            bytes: 0,
            counted: [&channels.mailboxes.buffers, &channels.subscription_bytes].map(|sum| Counted::new(sum, 0)),
        }
    }

    fn of(name: &[u8]) -> usize {
        SUBSCRIPTION_BYTES + 2 * name.len()
    }

    /// Returns the memory of these names, or fails if it does not fit in the subscription budget.
    pub(crate) fn check<'n>(
        channels: &Channels,
        names: impl IntoIterator<Item = &'n [u8]>,
    ) -> Result<usize, RespError> {
        let bytes = names.into_iter().map(NameMemory::of).sum();
        let used = channels.subscription_bytes.bytes() as usize;
        let max = channels.mailboxes.share_bytes();
        if bytes <= max.saturating_sub(used) {
            return Ok(bytes);
        }
        Err(format!("OOM the subscriptions of all clients would take more than {max} bytes; subscribe to fewer names")
            .into())
    }

    pub(crate) fn add(&mut self, name: &[u8]) {
        self.set(self.bytes + NameMemory::of(name));
    }

    fn remove(&mut self, name: &[u8]) {
        self.set(self.bytes - NameMemory::of(name));
    }

    fn set(&mut self, bytes: usize) {
        self.bytes = bytes;
        for counted in &mut self.counted {
            counted.set(bytes);
        }
    }
}

/// The subscriptions of one connection. Dropping this unsubscribes from all of them.
pub(crate) struct Subscriptions<'s> {
    channels: &'s Channels,
    receiver: Arc<Receiver>,
    /// The subscribed names, indexed by `Naming`.
    names: [BTreeSet<Box<[u8]>>; 3],
    memory: NameMemory,
    /// Keeps the feed running, starting with the first subscription that can receive keyspace notifications.
    pub(crate) feed: Option<Arc<Feed>>,
}

impl<'s> Subscriptions<'s> {
    pub(crate) fn new(channels: &'s Channels, receiver: &Arc<Receiver>) -> Subscriptions<'s> {
        let receiver = Arc::clone(receiver);
        let memory = NameMemory::new(channels);
        Subscriptions { channels, receiver, names: Default::default(), memory, feed: None }
    }

    pub(crate) fn count(&self, naming: Naming) -> usize {
        self.names[naming as usize].len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.memory.bytes
    }

    pub(crate) fn total(&self) -> usize {
        self.names.iter().map(BTreeSet::len).sum()
    }

    /// Subscribes to one of the names in `reservation`, unless the session already has that subscription.
    pub(crate) fn add(&mut self, naming: Naming, name: &[u8], reservation: &mut NameMemory) {
        if self.names[naming as usize].insert(name.into()) {
            self.memory.add(name);
            reservation.remove(name);
            self.channels.add(naming, name, &self.receiver);
        }
    }

    /// Stops the delivery of messages for these names, or for all names if there are none. Returns the names, which count as
    /// subscriptions until they are passed to [`Subscriptions::forget`].
    pub(crate) fn stop(&self, naming: Naming, names: &[&[u8]]) -> Vec<Box<[u8]>> {
        let names: Vec<Box<[u8]>> = match names {
            [] => self.names[naming as usize].iter().cloned().collect(),
            names => names.iter().map(|name| Box::from(*name)).collect(),
        };
        for name in &names {
            self.channels.remove(naming, name, &self.receiver);
        }
        names
    }

    pub(crate) fn forget(&mut self, naming: Naming, name: &[u8]) {
        if self.names[naming as usize].remove(name) {
            self.memory.remove(name);
        }
    }

    /// Checks that these names fit within the limits. Their memory is reserved, because other clients can subscribe before all
    /// of them have been added.
    pub(crate) fn reserve(&self, naming: Naming, names: &[&[u8]]) -> Result<NameMemory, RespError> {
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

        let mut reservation = NameMemory::new(self.channels);
        reservation.set(NameMemory::check(self.channels, new)?);
        Ok(reservation)
    }
}

impl Drop for Subscriptions<'_> {
    fn drop(&mut self) {
        for naming in [Naming::Channel, Naming::Pattern, Naming::Shard] {
            for name in &self.names[naming as usize] {
                self.channels.remove(naming, name, &self.receiver);
            }
        }
    }
}
