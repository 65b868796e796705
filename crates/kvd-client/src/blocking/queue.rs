//! The blocking methods for job queues.

use super::Client;
use crate::{Error, MembersChanged, PopOptions};

/// The number of scheduler rounds in which the task of an abandoned request certainly closes its connection.
const CLOSING_ROUNDS: usize = 4;

impl Client {
    /// See [`crate::Client::pop_with`].
    pub fn pop_with(&self, key: impl AsRef<[u8]>, options: &PopOptions) -> Result<MembersChanged, Error> {
        let popped = self.write(self.client.pop_with(key, options));

        // The runtime runs only during calls. If it left the connection open, the server would pop a job for nobody.
        if popped.is_err() {
            self.runtime.block_on(self.runtime.run_rounds(CLOSING_ROUNDS))?;
        }
        popped
    }

    /// See [`crate::Client::acknowledge`].
    pub fn acknowledge(&self, key: impl AsRef<[u8]>, job: impl AsRef<[u8]>) -> Result<MembersChanged, Error> {
        self.write(self.client.acknowledge(key, job))
    }
}
