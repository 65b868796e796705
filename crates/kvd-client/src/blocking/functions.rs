//! The blocking methods for function libraries.

use super::Client;
use crate::{Error, Libraries};

impl Client {
    /// See [`crate::Client::libraries`].
    pub fn libraries(&self) -> Result<Libraries, Error> {
        self.read(self.client.libraries())
    }

    /// See [`crate::Client::set_libraries`].
    pub fn set_libraries(&self, libraries: &Libraries) -> Result<(), Error> {
        self.write(self.client.set_libraries(libraries))
    }

    /// See [`crate::Client::add_libraries`].
    pub fn add_libraries(&self, libraries: &Libraries) -> Result<(), Error> {
        self.write(self.client.add_libraries(libraries))
    }
}
