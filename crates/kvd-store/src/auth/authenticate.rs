//! Authenticates clients by token or certificate, and holds the allowed host names. Permissions are checked separately,
//! by the authorization module.

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use arc_swap::{ArcSwap, Cache};
use kvd_cluster::Tokens as Agreed;
use kvd_config::Config;
use kvd_rest::authorization::ClientCredentials;
use kvd_rest::origin::HostAllowlist;
use tokio::time::Instant;

use super::authorize::{AuthenticatedUser, Principal};
use super::failures::AuthFailures;
use super::tokens::secret::hash_secret;
use super::tokens::{Token, Tokens};
use crate::auth::tokens::secret::Hash;
use crate::util::{locked, wall_ms};

/// The maximum time for which an authentication is cached. The system clock may have been changed since, which affects
/// token expiry.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// The authentication state of a server, shared by all threads.
pub struct Auth {
    current: Arc<ArcSwap<Authenticator>>,
    /// The cluster's replicated token changes. The lock also serializes updates of `current`.
    replicated: Mutex<Agreed>,
    pub failures: AuthFailures,
}

/// One thread's view of the current [`Authenticator`]. Reading it costs one atomic load, and writes no shared memory.
pub struct AuthCache(RefCell<Cache<Arc<ArcSwap<Authenticator>>, Arc<Authenticator>>>);

/// One version of the authentication settings.
pub struct Authenticator {
    /// A number that increases with every change of the settings.
    pub version: u64,
    /// The host names by which clients may address the server, and the origins that may use it.
    pub hosts: Arc<HostAllowlist>,
    /// The path of tokens.toml, if that file is meant to have all tokens.
    pub file: Option<PathBuf>,
    /// The tokens from the local file.
    file_tokens: Option<Arc<Tokens>>,
    /// The effective tokens, including the cluster's replicated changes. `None` if authentication is off.
    pub(crate) tokens: Option<Tokens>,
}

/// A successful authentication, and the time until which it may be cached.
pub struct Authentication {
    pub token: Arc<Token>,
    pub until: Instant,
}

impl Auth {
    /// Loads the authentication settings. `own_hosts` are names that are valid in addition to the configured ones. Fails if
    /// a configured host is invalid or the token file cannot be read.
    pub fn new(own_hosts: &[String], config: &Config) -> anyhow::Result<Auth> {
        let current = Arc::new(ArcSwap::from_pointee(Authenticator::load(own_hosts, config)?));
        Ok(Auth { current, replicated: Mutex::default(), failures: AuthFailures::default() })
    }

    /// Loads the settings again, and changes nothing if that fails.
    pub fn reload(&self, own_hosts: &[String], config: &Config) -> anyhow::Result<()> {
        let replicated = locked(&self.replicated);
        self.replace(&Authenticator::load(own_hosts, config)?, &replicated);
        Ok(())
    }

    /// Applies the cluster's replicated token changes.
    pub fn apply_replicated(&self, tokens: &Agreed) {
        let mut replicated = locked(&self.replicated);
        replicated.clone_from(tokens);
        self.replace(&self.current(), &replicated);
    }

    fn replace(&self, base: &Authenticator, replicated: &Agreed) {
        self.current.store(Arc::new(Authenticator {
            version: self.current().version + 1,
            hosts: Arc::clone(&base.hosts),
            file: base.file.clone(),
            file_tokens: base.file_tokens.clone(),
            tokens: base.file_tokens.as_ref().map(|tokens| tokens.effective(replicated)),
        }));
    }

    pub fn current(&self) -> Arc<Authenticator> {
        self.current.load_full()
    }

    /// Creates a cache for one thread.
    pub fn cache(&self) -> AuthCache {
        AuthCache(RefCell::new(Cache::new(Arc::clone(&self.current))))
    }
}

impl AuthCache {
    /// Calls `see` with the current settings. `see` must not use this cache.
    #[inline]
    pub fn read<R>(&self, see: impl FnOnce(&Authenticator) -> R) -> R {
        see(self.0.borrow_mut().load())
    }

    #[inline]
    pub fn version(&self) -> u64 {
        self.read(|authenticator| authenticator.version)
    }

    #[inline]
    pub fn requires_auth(&self) -> bool {
        self.read(Authenticator::requires_auth)
    }

    /// Returns the principal with its current permissions. Returns `None` if its token is no longer valid, or if it has no
    /// token and authentication is now required.
    pub fn refresh(&self, principal: &Principal) -> Option<Principal> {
        self.read(|authenticator| match principal {
            Principal::Authenticated(AuthenticatedUser { token, address }) => {
                let found = authenticator.find_by_hash(&token.hash, Instant::now())?;
                Some(Principal::Authenticated(AuthenticatedUser { token: found.token, address: *address }))
            }
            Principal::Anyone if authenticator.requires_auth() => None,
            other => Some(other.clone()),
        })
    }
}

impl Authenticator {
    fn load(own_hosts: &[String], config: &Config) -> anyhow::Result<Authenticator> {
        let hosts = HostAllowlist::new(own_hosts.iter().chain(&config.allowed_hosts)).context("http.allowed_hosts")?;
        let hosts = hosts.with_origins(&config.allowed_origins);
        let (tokens, file) = match (&config.tokens, &config.admin_token_file) {
            (Some(path), Some(admin_file)) => (Some(Tokens::with_admin(path, admin_file)?), None),
            (Some(path), None) => (Some(Tokens::read(path).context("security.tokens")?), Some(path.clone())),
            (None, _) => (None, None),
        };

        let file_tokens = tokens.clone().map(Arc::new);
        Ok(Authenticator { version: 0, hosts: Arc::new(hosts), file, file_tokens, tokens })
    }

    /// Returns whether clients must authenticate.
    #[inline]
    pub fn requires_auth(&self) -> bool {
        self.tokens.is_some()
    }

    /// Authenticates a client's credentials. The user name `default`, which Redis clients send, matches any token.
    pub fn find(&self, claim: &ClientCredentials, now: Instant) -> Option<Authentication> {
        let found = self.find_by_hash(&hash_secret(&claim.secret), now)?;
        let is_named = |name: &Vec<u8>| *name == found.token.name.as_bytes() || name.is_empty() || name == b"default";
        claim.name.as_ref().is_none_or(is_named).then_some(found)
    }

    /// Authenticates a client whose certificate contains the name of a token.
    pub fn find_by_certificate(&self, names: &[String], now: Instant) -> Option<Authentication> {
        let tokens = self.tokens.as_ref()?;
        names.iter().find_map(|name| self.find_by_hash(&tokens.named(name)?.hash, now))
    }

    /// Looks up a token by its hash. Returns `None` if it was revoked or has expired.
    pub fn find_by_hash(&self, hash: &Hash, now: Instant) -> Option<Authentication> {
        let token = self.tokens.as_ref()?.find(hash)?;

        let left = token.left_ms(wall_ms()).map_or(CACHE_TTL, |left_ms| CACHE_TTL.min(Duration::from_millis(left_ms)));
        (!left.is_zero()).then(|| Authentication { token: Arc::clone(token), until: now + left })
    }

    /// Returns whether `name` is `default` or the name of a token.
    pub fn has_name(&self, name: &[u8]) -> bool {
        name == b"default"
            || str::from_utf8(name)
                .is_ok_and(|name| self.tokens.as_ref().is_some_and(|tokens| tokens.named(name).is_some()))
    }
}
