//! Lists, creates and revokes tokens through `/v1/admin/tokens`. These requests need an admin token.

use bytes::Bytes;
use http::{Method, Uri};
use kvd_rest::authorization::UNCONFIRMED;
use kvd_rest::query::push_key;

use crate::exchange::Outgoing;
use crate::{Client, Error, answer, request};

const ROUTE: &str = "/v1/admin/tokens";

/// The tokens that a server accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenList {
    /// The tokens in the format of tokens.toml, which has only the hashes of their secrets.
    pub toml: String,
    /// Whether the list is known to be current. It is not if a cluster member cannot reach a quorum.
    pub is_confirmed: bool,
}

impl Client {
    /// Returns the tokens that the server accepts.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 403 if the client is not an administrator.
    pub async fn tokens(&self) -> Result<TokenList, Error> {
        let request = request::bodiless(Method::GET, Uri::from_static(ROUTE));
        self.unscoped(Outgoing { request, is_write: false }, |response| {
            let toml = String::from_utf8_lossy(&response.body).into_owned();
            answer::success(response).map(|()| TokenList { is_confirmed: !toml.starts_with(UNCONFIRMED), toml })
        })
        .await
    }

    /// Adds tokens to a cluster. `toml` has the format of tokens.toml.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if a name is taken, or if the server is not a member of a cluster that requires tokens.
    pub async fn create_tokens(&self, toml: &str) -> Result<(), Error> {
        let request = request::bodiless(Method::POST, Uri::from_static(ROUTE)).map(|_| Bytes::from(toml.to_owned()));
        self.unscoped(Outgoing { request, is_write: true }, answer::success).await
    }

    /// Revokes a token in a cluster.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the token does not exist or is the only one, or if the server is standalone.
    pub async fn revoke_token(&self, name: &str) -> Result<(), Error> {
        let mut url = format!("{ROUTE}?");
        push_key(&mut url, "name", name.as_bytes());
        let url = url.try_into().map_err(|_| Error::KeyFitsNoUrl { key_bytes: name.len() })?;
        let request = request::bodiless(Method::DELETE, url);
        self.unscoped(Outgoing { request, is_write: true }, answer::success).await
    }
}
