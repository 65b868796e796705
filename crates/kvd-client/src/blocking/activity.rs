//! The blocking methods for samples, hot keys, the slow log and connections.

use super::Client;
use crate::{ClientsAnswer, Error, PopularAnswer, SamplesAnswer, SlowAnswer};

impl Client {
    /// See [`crate::Client::samples`].
    pub fn samples(&self, since_ms: Option<u64>) -> Result<SamplesAnswer, Error> {
        self.read(self.client.samples(since_ms))
    }

    /// See [`crate::Client::hot_keys`].
    pub fn hot_keys(&self, limit: usize) -> Result<PopularAnswer, Error> {
        self.read(self.client.hot_keys(limit))
    }

    /// See [`crate::Client::slow_log`].
    pub fn slow_log(&self, limit: usize) -> Result<SlowAnswer, Error> {
        self.read(self.client.slow_log(limit))
    }

    /// See [`crate::Client::clients`].
    pub fn clients(&self, member: Option<u64>, limit: usize) -> Result<ClientsAnswer, Error> {
        self.read(self.client.clients(member, limit))
    }

    /// See [`crate::Client::close_client`].
    pub fn close_client(&self, member: Option<u64>, id: u64) -> Result<(), Error> {
        self.write(self.client.close_client(member, id))
    }

    /// See [`crate::Client::reset_slow_log`].
    pub fn reset_slow_log(&self) -> Result<(), Error> {
        self.write(self.client.reset_slow_log())
    }
}
