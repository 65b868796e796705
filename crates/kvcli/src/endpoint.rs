//! The selected servers with their credentials, from which commands build clients.

use std::time::Duration;

use kvd_client::{Builder, Error, blocking};

use crate::profile::Profile;
use crate::urls;

/// The URLs, token and TLS settings that kvcli has resolved. The token is loaded once, because a `token_command` may
/// prompt the user.
pub(crate) struct Endpoint {
    /// One URL, or the comma-separated URLs of cluster members.
    pub(crate) urls: String,
    pub(crate) token: Option<String>,
    pub(crate) profile: Option<Profile>,
}

impl Endpoint {
    /// Returns a client builder for `urls`, which are all or some of the endpoint's URLs, with the endpoint's credentials.
    pub(crate) fn builder(&self, urls: &str) -> Builder {
        let mut builder = urls::client(urls);
        if let Some(secret) = &self.token {
            builder = builder.token(secret);
        }
        match &self.profile {
            Some(profile) => profile.apply(builder),
            None => builder,
        }
    }

    /// Returns a client for `urls` whose calls fail after `timeout`.
    pub(crate) fn client_with_timeout(&self, urls: &str, timeout: Duration) -> Result<blocking::Client, Error> {
        blocking::Client::new(self.builder(urls).connect_timeout(timeout).request_timeout(timeout).build()?)
    }
}
