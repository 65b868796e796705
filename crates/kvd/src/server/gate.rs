//! Who may come in: by which names clients may call the server, and which tokens they have to say. What a client may do then is
//! for `door` to judge.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use kvd_cluster::Tokens as Agreed;
use kvd_wire::rest::authorization::Claim;
use kvd_wire::rest::origin::Access;
use kvd_wire::rest::problem::Problem;
use tokio::time::Instant;

use super::door::{Known, Principal};
use super::shared::Shared;
use super::tls::Tls;
use crate::config::Config;
use crate::tokens::{Hash, Token, Tokens, of_secret};

/// After this long a client is looked up again: the clock may have been set since.
const REMEMBERED: Duration = Duration::from_secs(60);

/// As configured now.
pub(super) struct Gate {
    /// Names of the server.
    pub(super) hosts: Arc<Access>,
    /// The path of tokens.toml.
    pub(super) file: Option<PathBuf>,
    /// Of the file.
    own: Option<Arc<Tokens>>,
    /// Those that count. None where every client may do everything.
    tokens: Option<Tokens>,
}

/// A client that was found, and until when that holds without another look.
pub(super) struct Admitted {
    pub(super) token: Arc<Token>,
    pub(super) until: Instant,
}

impl Gate {
    /// `own_hosts` are the addresses that are listened on, and `agreed` is what a cluster's members know of tokens.
    ///
    /// # Errors
    /// A host in the configuration is none, or the tokens can't be read.
    pub(super) fn new(
        own_hosts: &[String],
        tls: Option<&Tls>,
        config: &Config,
        agreed: &Agreed,
    ) -> anyhow::Result<Gate> {
        // A name with a star stands for others, which only the configuration can tell.
        let certified = tls.into_iter().flat_map(|tls| &tls.names).filter(|name| !name.contains('*'));
        let hosts = own_hosts.iter().chain(certified).chain(&config.allowed_hosts);
        let hosts = Access::new(hosts).context("http.allowed_hosts")?;
        let own = config.tokens.as_deref().map(Tokens::read).transpose().context("security.tokens")?;
        let tokens = own.as_ref().map(|own| own.in_force(agreed));
        Ok(Gate { hosts: Arc::new(hosts), file: config.tokens.clone(), own: own.map(Arc::new), tokens })
    }

    /// The same where the members have agreed on this.
    fn with(&self, agreed: &Agreed) -> Gate {
        let (hosts, own) = (Arc::clone(&self.hosts), self.own.clone());
        Gate { hosts, file: self.file.clone(), tokens: own.as_ref().map(|own| own.in_force(agreed)), own }
    }

    /// All clients that are let in; none where everyone is.
    pub(super) fn tokens(&self) -> Option<&Tokens> {
        self.tokens.as_ref()
    }

    /// Whether a client has to say a token.
    pub(super) fn asks(&self) -> bool {
        self.tokens.is_some()
    }

    /// The client with this claim. Redis' clients call whoever they are `default`.
    pub(super) fn find(&self, claim: &Claim, now: Instant) -> Option<Admitted> {
        let found = self.again(&of_secret(&claim.secret), now)?;
        let is_named = |name: &Vec<u8>| *name == found.token.name.as_bytes() || name.is_empty() || name == b"default";
        claim.name.as_ref().is_none_or(is_named).then_some(found)
    }

    /// The client whose certificate has these names: one of them is that of its token.
    pub(super) fn certified(&self, names: &[String], now: Instant) -> Option<Admitted> {
        let tokens = self.tokens.as_ref().filter(|_| !names.is_empty())?;
        names.iter().find_map(|name| self.again(&tokens.named(name)?.hash, now))
    }

    /// The client that had this token, unless it has ended.
    pub(super) fn again(&self, hash: &Hash, now: Instant) -> Option<Admitted> {
        let token = self.tokens.as_ref()?.find(hash)?;
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let left = token.left_ms(now_ms).map_or(REMEMBERED, |left_ms| REMEMBERED.min(Duration::from_millis(left_ms)));
        (!left.is_zero()).then(|| Admitted { token: Arc::clone(token), until: now + left })
    }

    /// Whether there is a token of this name.
    pub(super) fn has_name(&self, name: &[u8]) -> bool {
        name == b"default"
            || str::from_utf8(name)
                .is_ok_and(|name| self.tokens.as_ref().is_some_and(|tokens| tokens.named(name).is_some()))
    }
}

impl Shared {
    /// The members of the cluster have agreed on this: from now on it counts.
    pub(super) fn agree(&self, tokens: &Agreed) {
        let mut agreed = self.agreed.lock().unwrap_or_else(PoisonError::into_inner);
        self.gate.set(self.gate.newest().with(tokens));
        agreed.clone_from(tokens);
        self.override_settings(tokens);
    }

    /// The same client with the rights that it has by now.
    ///
    /// # Errors
    /// 401: its token has ended, or it has none and needs one by now.
    pub(super) fn renewed(&self, principal: &Principal) -> Result<Principal, Problem> {
        let gate = self.gate.newest();
        match principal {
            Principal::Known(Known { token, address }) => {
                let found = gate.again(&token.hash, Instant::now()).ok_or_else(Problem::wrong_token)?;
                Ok(Principal::Known(Known { token: found.token, address: *address }))
            }
            Principal::Anyone if gate.asks() => Err(Problem::wrong_token()),
            other => Ok(other.clone()),
        }
    }
}
