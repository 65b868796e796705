//! The blocking methods for the access mode.

use super::Client;
use crate::{AccessMode, Error};

impl Client {
    /// See [`crate::Client::access`].
    pub fn access(&self) -> Result<AccessMode, Error> {
        self.read(self.client.access())
    }

    /// See [`crate::Client::set_access`].
    pub fn set_access(&self, access: &AccessMode) -> Result<(), Error> {
        self.write(self.client.set_access(access))
    }

    /// See [`crate::Client::as_writer`].
    #[must_use]
    pub fn as_writer(&self, name: impl AsRef<str>) -> Client {
        Client { client: self.client.as_writer(name), ..self.clone() }
    }
}
