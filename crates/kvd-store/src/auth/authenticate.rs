//! Authenticates clients by token or certificate, and holds the allowed host names. Permissions are checked separately,
//! by the authorization module.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use arc_swap::{ArcSwap, Cache};
use kvd_cluster::ReplicatedEntries;
use kvd_config::Config;
use kvd_files::sync_dir;
use kvd_rest::authorization::ClientCredentials;
use kvd_rest::origin::HostAllowlist;
use tokio::time::Instant;
use tracing::error;

use super::authorize::{AuthenticatedUser, Principal};
use super::failures::AuthFailures;
use super::guesses::GuessLimiter;
use super::tokens::replicated::has_tokens;
use super::tokens::secret::hash_secret;
use super::tokens::{Token, Tokens};
use crate::audit::{self, AuditSubject};
use crate::auth::tokens::secret::Hash;
use crate::data_dir::TOKENS_REQUIRED_FILE;
use crate::util::{locked, wall_ms};

/// The maximum time for which an authentication is cached. The system clock may have been changed since, which affects
/// token expiry.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// The authentication state of a server, shared by all threads.
pub struct Auth {
    current: Arc<ArcSwap<Authenticator>>,
    /// The lock also serializes updates of `current`.
    replicated: Mutex<Replicated>,
    data_dir: PathBuf,
    pub failures: AuthFailures,
}

/// A member's copy of its cluster's tokens.
struct Replicated {
    entries: ReplicatedEntries,
    /// Whether the cluster has tokens, so that a member without a token file requires them too. A marker file keeps this
    /// across a restart, because a member serves local reads from its snapshot before it has applied its log.
    has_tokens: bool,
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
    /// Whether the configuration turns authentication off, even if the cluster has tokens.
    pub(crate) is_disabled: bool,
    /// The tokens from the local file.
    file_tokens: Option<Arc<Tokens>>,
    /// The effective tokens, including the cluster's replicated changes. `None` if authentication is off.
    pub(crate) tokens: Option<Tokens>,
    /// The hashes of the secrets that cannot be guessed, and so are exempt from the rate limit. `None` if no token is
    /// imported, in which case there is no limit.
    exempt_hashes: Option<HashSet<Hash>>,
    /// The limiter, which all versions share.
    guesses: Arc<GuessLimiter>,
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
        let data_dir = config.data_dir.clone();
        let has_tokens = config.durability.is_some() && data_dir.join(TOKENS_REQUIRED_FILE).exists();
        let replicated = Mutex::new(Replicated { entries: ReplicatedEntries::new(), has_tokens });

        let auth = Auth { current, replicated, data_dir, failures: AuthFailures::default() };
        if has_tokens {
            auth.replace(&auth.current(), &locked(&auth.replicated));
        }
        Ok(auth)
    }

    /// Loads the settings again, and changes nothing if that fails. Writes an audit line for each token that has changed.
    pub fn reload(&self, own_hosts: &[String], config: &Config) -> anyhow::Result<()> {
        let replicated = locked(&self.replicated);
        let previous = self.current();
        self.replace(&Authenticator::load(own_hosts, config)?, &replicated);
        audit_file_changes(&previous, &self.current());
        Ok(())
    }

    /// Applies the tokens in the cluster's replicated entries.
    pub fn apply_replicated(&self, entries: &ReplicatedEntries) {
        let mut replicated = locked(&self.replicated);
        replicated.entries.clone_from(entries);
        replicated.has_tokens |= has_tokens(entries);

        if replicated.has_tokens
            && let Err(error) = mark_tokens_required(&self.data_dir)
        {
            error!(
                "cannot create {TOKENS_REQUIRED_FILE} in {}, so after a restart this member can serve local reads without a \
                 token until it has caught up: {error}",
                self.data_dir.display()
            );
        }
        self.replace(&self.current(), &replicated);
    }

    /// Calls `see` with the cluster's replicated entries. A standalone server has none.
    pub(crate) fn read_replicated<R>(&self, see: impl FnOnce(&ReplicatedEntries) -> R) -> R {
        see(&locked(&self.replicated).entries)
    }

    fn replace(&self, base: &Authenticator, replicated: &Replicated) {
        let previous = self.current();
        let tokens = match &base.file_tokens {
            Some(tokens) => Some(tokens.effective(&replicated.entries)),
            None if replicated.has_tokens && !base.is_disabled => {
                Some(Tokens::default().effective(&replicated.entries))
            }
            None => None,
        };

        self.current.store(Arc::new(Authenticator {
            version: previous.version + 1,
            hosts: Arc::clone(&base.hosts),
            file: base.file.clone(),
            is_disabled: base.is_disabled,
            file_tokens: base.file_tokens.clone(),
            exempt_hashes: tokens.as_ref().and_then(exempt_hashes),
            tokens,
            guesses: Arc::clone(&previous.guesses),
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
        let exempt_hashes = tokens.as_ref().and_then(exempt_hashes);
        Ok(Authenticator {
            version: 0,
            hosts: Arc::new(hosts),
            file,
            is_disabled: config.is_auth_disabled,
            file_tokens,
            tokens,
            exempt_hashes,
            guesses: Arc::default(),
        })
    }

    /// Returns whether clients must authenticate.
    #[inline]
    pub fn requires_auth(&self) -> bool {
        self.tokens.is_some()
    }

    /// Authenticates a client's credentials, and limits the rate at which imported passwords can be guessed. `address` is
    /// the client's own address, even if another member has forwarded the request, or `None` for a Unix socket.
    pub fn find(&self, claim: &ClientCredentials, address: Option<SocketAddr>, now: Instant) -> Option<Authentication> {
        let hash = hash_secret(&claim.secret);
        let check = || self.find_for_user(&hash, claim.name.as_deref(), now);

        // Imported tokens must not be looked up before the limiter agrees, or the response time could reveal a right guess.
        let is_limited = self.exempt_hashes.as_ref().is_some_and(|hashes| !hashes.contains(&hash));
        if is_limited { self.guesses.attempt(address, &hash, check) } else { check() }
    }

    /// Checks credentials that [`Authenticator::find`] has already accepted on the same connection. They are not a guess, so
    /// the rate limit does not apply.
    pub fn revalidate(&self, claim: &ClientCredentials, now: Instant) -> Option<Authentication> {
        self.find_for_user(&hash_secret(&claim.secret), claim.name.as_deref(), now)
    }

    fn find_for_user(&self, hash: &Hash, user: Option<&[u8]>, now: Instant) -> Option<Authentication> {
        self.find_by_hash(hash, now).filter(|found| user.is_none_or(|user| found.token.accepts_user(user)))
    }

    /// Authenticates a client whose certificate contains the name of a token, unless that token needs its password.
    pub fn find_by_certificate(&self, names: &[String], now: Instant) -> Option<Authentication> {
        let tokens = self.tokens.as_ref()?;
        let named = names.iter().filter_map(|name| tokens.named(name));
        named.filter(|token| !token.needs_password).find_map(|token| self.find_by_hash(&token.hash, now))
    }

    /// Looks up a token by its hash. Returns `None` if it was revoked or has expired.
    pub fn find_by_hash(&self, hash: &Hash, now: Instant) -> Option<Authentication> {
        let token = self.tokens.as_ref()?.find(hash)?;

        let left = token.left_ms(wall_ms()).map_or(CACHE_TTL, |left_ms| CACHE_TTL.min(Duration::from_millis(left_ms)));
        (!left.is_zero()).then(|| Authentication { token: Arc::clone(token), until: now + left })
    }

    fn tokens_by_name(&self) -> BTreeMap<&str, &Token> {
        self.tokens.iter().flat_map(Tokens::all).map(|token| (&*token.name, token)).collect()
    }

    /// Returns whether `name` is `default` or the name of a token.
    pub fn has_name(&self, name: &[u8]) -> bool {
        name == b"default"
            || str::from_utf8(name)
                .is_ok_and(|name| self.tokens.as_ref().is_some_and(|tokens| tokens.named(name).is_some()))
    }
}

/// Durably creates the marker file, unless it exists.
fn mark_tokens_required(data_dir: &Path) -> io::Result<()> {
    let path = data_dir.join(TOKENS_REQUIRED_FILE);
    if path.exists() {
        return Ok(());
    }
    File::create(path)?;
    sync_dir(data_dir)
}

/// Writes an audit line for each token that a reload has added, changed or removed. Only the server's owner can change the files.
fn audit_file_changes(previous: &Authenticator, current: &Authenticator) {
    let log = |action, name: &str| {
        audit::log(Principal::Owner.name(), "file", action, &AuditSubject::named("token", name), true);
    };

    let mut removed = previous.tokens_by_name();
    for (name, token) in current.tokens_by_name() {
        match removed.remove(name) {
            None => log("create token", name),
            Some(earlier) if earlier != token => log("change token", name),
            Some(_) => {}
        }
    }
    for name in removed.into_keys() {
        log("revoke token", name);
    }
}

/// Returns the hashes of the tokens that are not imported, or `None` if no token is imported.
fn exempt_hashes(tokens: &Tokens) -> Option<HashSet<Hash>> {
    let has_imported = tokens.all().any(|token| token.is_imported);
    has_imported.then(|| tokens.all().filter(|token| !token.is_imported).map(|token| token.hash).collect())
}
