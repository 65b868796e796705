//! Authenticates clients by token or certificate, and holds the allowed host names. Permissions are checked separately,
//! by the authorization module.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use kvd_cluster::Tokens as Agreed;
use kvd_wire::rest::authorization::ClientCredentials;
use kvd_wire::rest::origin::HostAllowlist;
use kvd_wire::rest::problem::Problem;
use tokio::time::Instant;

use super::authorize::{AuthenticatedUser, Principal};
use super::state::ServerState;
use super::tls::Tls;
use crate::tokens::{Hash, Token, Tokens, hash_secret};
use kvd_config::Config;

/// The maximum time for which an authentication is cached. The system clock may have been changed since, which affects
/// token expiry.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// The current authentication settings.
pub(super) struct Authenticator {
    /// The host names by which clients may address the server.
    pub(super) hosts: Arc<HostAllowlist>,
    /// The path of tokens.toml.
    pub(super) file: Option<PathBuf>,
    /// The tokens from the local file.
    own: Option<Arc<Tokens>>,
    /// The effective tokens, including the cluster's replicated changes. `None` if authentication is off.
    tokens: Option<Tokens>,
}

/// A successful authentication, and the time until which it may be cached.
pub(super) struct Authentication {
    pub(super) token: Arc<Token>,
    pub(super) until: Instant,
}

impl Authenticator {
    /// Loads the authentication settings. `own_hosts` are the listen addresses, and `agreed` holds the cluster's
    /// replicated token changes. Fails if a configured host is invalid or the token file cannot be read.
    pub(super) fn new(
        own_hosts: &[String],
        tls: Option<&Tls>,
        config: &Config,
        agreed: &Agreed,
    ) -> anyhow::Result<Authenticator> {
        // Skip wildcard names. The hosts that they match must be configured explicitly.
        let certified = tls.into_iter().flat_map(|tls| &tls.names).filter(|name| !name.contains('*'));
        let hosts = own_hosts.iter().chain(certified).chain(&config.allowed_hosts);
        let hosts = HostAllowlist::new(hosts).context("http.allowed_hosts")?;
        let own = config.tokens.as_deref().map(Tokens::read).transpose().context("security.tokens")?;
        let tokens = own.as_ref().map(|own| own.effective(agreed));
        Ok(Authenticator { hosts: Arc::new(hosts), file: config.tokens.clone(), own: own.map(Arc::new), tokens })
    }

    /// Returns a copy with these replicated token changes applied.
    fn with(&self, agreed: &Agreed) -> Authenticator {
        let (hosts, own) = (Arc::clone(&self.hosts), self.own.clone());
        Authenticator { hosts, file: self.file.clone(), tokens: own.as_ref().map(|own| own.effective(agreed)), own }
    }

    /// Returns the effective tokens, or `None` if authentication is off.
    pub(super) fn tokens(&self) -> Option<&Tokens> {
        self.tokens.as_ref()
    }

    /// Returns whether clients must authenticate.
    pub(super) fn requires_auth(&self) -> bool {
        self.tokens.is_some()
    }

    /// Authenticates a client's credentials. The user name `default`, which Redis clients send, matches any token.
    pub(super) fn find(&self, claim: &ClientCredentials, now: Instant) -> Option<Authentication> {
        let found = self.find_by_hash(&hash_secret(&claim.secret), now)?;
        let is_named = |name: &Vec<u8>| *name == found.token.name.as_bytes() || name.is_empty() || name == b"default";
        claim.name.as_ref().is_none_or(is_named).then_some(found)
    }

    /// Authenticates a client whose certificate contains the name of a token.
    pub(super) fn find_by_certificate(&self, names: &[String], now: Instant) -> Option<Authentication> {
        let tokens = self.tokens.as_ref().filter(|_| !names.is_empty())?;
        names.iter().find_map(|name| self.find_by_hash(&tokens.named(name)?.hash, now))
    }

    /// Looks up a token by its hash. Returns `None` if it was revoked or has expired.
    pub(super) fn find_by_hash(&self, hash: &Hash, now: Instant) -> Option<Authentication> {
        let token = self.tokens.as_ref()?.find(hash)?;
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let left = token.left_ms(now_ms).map_or(CACHE_TTL, |left_ms| CACHE_TTL.min(Duration::from_millis(left_ms)));
        (!left.is_zero()).then(|| Authentication { token: Arc::clone(token), until: now + left })
    }

    /// Returns whether `name` is `default` or the name of a token.
    pub(super) fn has_name(&self, name: &[u8]) -> bool {
        name == b"default"
            || str::from_utf8(name)
                .is_ok_and(|name| self.tokens.as_ref().is_some_and(|tokens| tokens.named(name).is_some()))
    }
}

impl ServerState {
    /// Applies the cluster's replicated tokens and settings.
    pub(super) fn apply_replicated(&self, tokens: &Agreed) {
        let mut agreed = self.replicated_tokens.lock().unwrap_or_else(PoisonError::into_inner);
        self.authenticator.set(self.authenticator.newest().with(tokens));
        agreed.clone_from(tokens);
        self.override_settings(tokens);
    }

    /// Returns the principal with its current permissions. Fails with 401 if its token is no longer valid, or if it has
    /// no token and authentication is now required.
    pub(super) fn refresh_principal(&self, principal: &Principal) -> Result<Principal, Problem> {
        let gate = self.authenticator.newest();
        match principal {
            Principal::Authenticated(AuthenticatedUser { token, address }) => {
                let found = gate.find_by_hash(&token.hash, Instant::now()).ok_or_else(Problem::wrong_token)?;
                Ok(Principal::Authenticated(AuthenticatedUser { token: found.token, address: *address }))
            }
            Principal::Anyone if gate.requires_auth() => Err(Problem::wrong_token()),
            other => Ok(other.clone()),
        }
    }
}
