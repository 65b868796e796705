//! Access tokens, each with a name, a secret and permissions.
//!
//! | Module | Purpose |
//! |---|---|
//! | `secret` | generating, validating and hashing secrets |
//! | `file` | reading and writing tokens.toml |
//! | `replicated` | token changes replicated through a cluster |
//! | `redis` | converting the users of Redis to tokens |
//! | `copy` | comparing a member's tokens.toml with the cluster's tokens |

pub mod copy;
pub mod file;
pub mod redis;
pub mod replicated;
pub mod secret;

use self::secret::Hash;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use kvd_rest::body::Restrictions;
use kvd_types::Grant;
use kvd_types::text::decode_utf8;

use self::secret::hash_secret;

/// The name of the token whose secret is in `security.admin_token_file`.
pub const ADMIN: &str = "admin";

/// The minimum length of its secret. The hash is fast, so the secret must be impossible to guess.
const ADMIN_SECRET_BYTES_MIN: usize = 32;

/// The name of the token that is imported for the default user of Redis.
pub const REDIS_DEFAULT: &str = "redis-default";

/// A named client credential with its permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub name: String,
    /// The SHA-256 hash of the secret. Only the client has the secret itself.
    pub hash: Hash,
    /// A fingerprint of the secret and the permissions, which changes when either does.
    pub id: Hash,
    pub grant: Grant,
    /// The limits on clearing and on channels. An admin token has none.
    pub restrictions: Restrictions,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// Whether the secret is a password from Redis, which may be guessable.
    pub is_imported: bool,
    /// Whether a client certificate with the token's name is not enough to authenticate. Every import sets this flag, so an
    /// imported token without it comes from version 0.2.0.
    pub needs_password: bool,
}

/// A set of tokens, indexed by the hash of their secrets.
#[derive(Clone, Debug, Default)]
pub struct Tokens(HashMap<Hash, Arc<Token>>);

impl Tokens {
    /// Reads a token file. A missing, invalid or empty file is an error, so that it can never disable authentication.
    pub fn read(path: &Path) -> anyhow::Result<Tokens> {
        let tokens = file::read_tokens(path)?;
        anyhow::ensure!(
            !tokens.is_empty(),
            "{} contains no tokens, so no client could authenticate; create one with `kvd token create NAME --admin`",
            path.display()
        );
        Ok(Tokens(tokens.into_iter().map(|token| (token.hash, Arc::new(token))).collect()))
    }

    /// Reads a token file that may be missing or empty, and adds the token `admin`, whose secret is in `admin_file`.
    pub(crate) fn with_admin(path: &Path, admin_file: &Path) -> anyhow::Result<Tokens> {
        let read = || {
            let text = decode_utf8(&std::fs::read(admin_file)?)?;
            let secret = text.trim();
            anyhow::ensure!(
                secret.len() >= ADMIN_SECRET_BYTES_MIN && secret.bytes().all(|byte| byte.is_ascii_graphic()),
                "expected a random secret of at least {ADMIN_SECRET_BYTES_MIN} ASCII characters without spaces; \
                 delete the file, and create a secret with `kvd cluster secret FILE`"
            );
            Ok(Token::new(ADMIN.to_owned(), hash_secret(secret.as_bytes()), Grant::all(), None))
        };
        let admin = read().with_context(|| format!("security.admin_token_file: {}", admin_file.display()))?;

        let others = if path.exists() { file::read_tokens(path).context("security.tokens")? } else { Vec::new() };
        let tokens = others.into_iter().filter(|token| token.name != ADMIN).chain([admin]);
        Ok(Tokens(tokens.map(|token| (token.hash, Arc::new(token))).collect()))
    }

    /// Iterates over the tokens in arbitrary order.
    pub fn all(&self) -> impl Iterator<Item = &Token> {
        self.0.values().map(|token| &**token)
    }

    pub fn named(&self, name: &str) -> Option<&Arc<Token>> {
        self.0.values().find(|token| token.name == name)
    }

    /// Looks up a token by the hash of its secret.
    pub fn find(&self, hash: &Hash) -> Option<&Arc<Token>> {
        self.0.get(hash)
    }
}

impl Token {
    pub fn new(name: String, hash: Hash, grant: Grant, expires_ms: Option<u64>) -> Token {
        Token::restricted(name, hash, grant, Restrictions::default(), expires_ms)
    }

    pub fn restricted(
        name: String,
        hash: Hash,
        grant: Grant,
        restrictions: Restrictions,
        expires_ms: Option<u64>,
    ) -> Token {
        let id = hash_secret(format!("{hash:?}{grant:?}{restrictions:?}").as_bytes());
        Token { name, hash, id, grant, restrictions, expires_ms, is_imported: false, needs_password: false }
    }

    /// Returns whether a client may send this user name with the token's secret. As in Redis, an imported password belongs
    /// to one user. Other secrets also work for `default`, which Redis clients send if they have no user name.
    pub(crate) fn accepts_user(&self, user: &[u8]) -> bool {
        let is_default_user = user.is_empty() || user == b"default";
        user == self.name.as_bytes() || is_default_user && (!self.is_imported || self.name == REDIS_DEFAULT)
    }

    /// Returns the remaining lifetime in milliseconds: 0 if the token has expired, `None` if it never expires.
    pub fn left_ms(&self, now_ms: u64) -> Option<u64> {
        self.expires_ms.map(|expires_ms| expires_ms.saturating_sub(now_ms))
    }
}
