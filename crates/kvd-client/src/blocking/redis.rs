//! The blocking methods for Redis commands and subscriptions.

use super::Client;
use crate::{Delivery, Error, RedisReply};

impl Client {
    /// See [`crate::Client::redis`].
    pub fn redis<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<RedisReply, Error> {
        self.write(self.client.redis(command))
    }

    /// See [`crate::Client::subscribe`] and [`crate::Subscriber::next`]. The iterator never ends.
    pub fn subscribe<N: AsRef<[u8]>>(&self, channels: &[N]) -> impl Iterator<Item = Result<Delivery, Error>> + use<N> {
        self.deliveries(self.client.subscribe(channels))
    }

    /// See [`crate::Client::subscribe_to_patterns`] and [`crate::Subscriber::next`]. The iterator never ends.
    pub fn subscribe_to_patterns<N: AsRef<[u8]>>(
        &self,
        patterns: &[N],
    ) -> impl Iterator<Item = Result<Delivery, Error>> + use<N> {
        self.deliveries(self.client.subscribe_to_patterns(patterns))
    }

    fn deliveries(&self, mut subscriber: crate::Subscriber) -> impl Iterator<Item = Result<Delivery, Error>> + use<> {
        let client = self.clone();
        std::iter::from_fn(move || Some(client.read(subscriber.next())))
    }

    /// See [`crate::Client::redis_pipeline`].
    pub fn redis_pipeline<A: AsRef<[u8]>>(&self, commands: &[&[A]]) -> Result<Vec<RedisReply>, Error> {
        self.write(self.client.redis_pipeline(commands))
    }
}
