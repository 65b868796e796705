//! The blocking method for Redis commands.

use super::Client;
use crate::{Error, RedisReply};

impl Client {
    /// See [`crate::Client::redis`].
    pub fn redis<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<RedisReply, Error> {
        self.write(self.client.redis(command))
    }
}
