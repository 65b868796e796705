//! Tokens: clients by name, each with a secret and rights.
//!
//! | file | what it owns |
//! |---|---|
//! | `secret` | how a secret is made, spelt and recognised |
//! | `file` | tokens.toml, to tokens and back |
//! | `agreed` | those that a cluster's members have agreed on |
//! | `copy` | keeping a member's tokens.toml equal to the cluster's tokens |
//! | `place` | where `kvd token` finds and leaves them |
//! | `command` | `kvd token` |
//!
//! Knows nothing of connections, nor of where a client says its secret.

mod agreed;
mod command;
mod copy;
mod file;
mod place;
mod secret;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use kvd_types::Grant;

pub(crate) use agreed::{created, revoked};
pub(crate) use command::token;
pub(crate) use copy::{UNCONFIRMED, stale_file_warning};
pub(crate) use file::{check_name, parse, to_text};
pub(crate) use secret::{Hash, is_same, new as new_secret, of_secret};

/// A client that is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    pub(crate) name: String,
    /// Of its secret, which nobody but the client has.
    pub(crate) hash: Hash,
    /// Of its secret and its rights: another one when either changes.
    pub(crate) id: Hash,
    pub(crate) grant: Grant,
    /// When it ends, in milliseconds since 1970.
    pub(crate) expires_ms: Option<u64>,
}

/// All tokens of a file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tokens(HashMap<Hash, Arc<Token>>);

impl Tokens {
    /// # Errors
    /// The file is not there, has a mistake or no token. None of that may mean that tokens are not checked.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Tokens> {
        let tokens = file::read(path)?;
        anyhow::ensure!(
            !tokens.is_empty(),
            "{} has no token, so nobody could come in; `kvd token create NAME --admin` makes one",
            path.display()
        );
        Ok(Tokens(tokens.into_iter().map(|token| (token.hash, Arc::new(token))).collect()))
    }

    /// In no order.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Token> {
        self.0.values().map(|token| &**token)
    }

    pub(crate) fn named(&self, name: &str) -> Option<&Arc<Token>> {
        self.0.values().find(|token| token.name == name)
    }

    /// The token of a secret, by its hash.
    pub(crate) fn find(&self, hash: &Hash) -> Option<&Arc<Token>> {
        self.0.get(hash)
    }
}

impl Token {
    pub(crate) fn new(name: String, hash: Hash, grant: Grant, expires_ms: Option<u64>) -> Token {
        let id = of_secret(format!("{hash:?}{grant:?}").as_bytes());
        Token { name, hash, id, grant, expires_ms }
    }

    /// How long it is still good, in milliseconds; none for ever, 0 when it has ended.
    pub(crate) fn left_ms(&self, now_ms: u64) -> Option<u64> {
        self.expires_ms.map(|expires_ms| expires_ms.saturating_sub(now_ms))
    }
}
