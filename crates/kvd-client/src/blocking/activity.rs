//! The blocking methods for samples, hot keys and the slow log.

use super::Client;
use crate::{Error, PopularAnswer, SamplesAnswer, SlowAnswer};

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

    /// See [`crate::Client::reset_slow_log`].
    pub fn reset_slow_log(&self) -> Result<(), Error> {
        self.write(self.client.reset_slow_log())
    }
}
