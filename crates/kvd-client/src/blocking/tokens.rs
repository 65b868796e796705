//! The blocking methods for tokens.

use super::Client;
use crate::{Error, TokenList};

impl Client {
    /// See [`crate::Client::tokens`].
    pub fn tokens(&self) -> Result<TokenList, Error> {
        self.read(self.client.tokens())
    }

    /// See [`crate::Client::create_tokens`].
    pub fn create_tokens(&self, toml: &str) -> Result<(), Error> {
        self.write(self.client.create_tokens(toml))
    }

    /// See [`crate::Client::revoke_token`].
    pub fn revoke_token(&self, name: &str) -> Result<(), Error> {
        self.write(self.client.revoke_token(name))
    }
}
