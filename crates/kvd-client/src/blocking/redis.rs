//! The blocking methods for Redis commands.

use super::Client;
use crate::{Error, RedisReply};

impl Client {
    /// See [`crate::Client::redis`].
    pub fn redis<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<RedisReply, Error> {
        self.write(self.client.redis(command))
    }

    /// See [`crate::Client::redis_pipeline`].
    pub fn redis_pipeline<A: AsRef<[u8]>>(&self, commands: &[&[A]]) -> Result<Vec<RedisReply>, Error> {
        self.write(self.client.redis_pipeline(commands))
    }
}
