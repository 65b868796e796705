//! Authenticates RESP connections with AUTH, HELLO or a client certificate. Permissions are refreshed whenever tokens
//! change, and once a minute.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use kvd_redis::{CommandSpec, Credentials, Flags};
use kvd_resp::error;
use kvd_rest::authorization::ClientCredentials;
use kvd_store::{AuthenticatedUser, Authentication, Authenticator, Principal};
use tokio::time::Instant;

use super::Session;
use crate::net::connection_info::ConnectionInfo;
use crate::state::WorkerState;

/// The refresh interval for a connection without a token, where nothing can expire.
const FOR_LONG: Duration = Duration::from_secs(60 * 60);

/// A client's identity, and the time until which it is valid without a refresh.
pub(crate) struct Login {
    pub(crate) principal: Rc<Principal>,
    /// The authenticator's version when this identity was looked up.
    version: u64,
    until: Instant,
    /// The credentials of AUTH, which are sent again if the connection is proxied to the leader.
    pub(crate) credentials: Option<ClientCredentials>,
}

impl Login {
    /// Returns the identity of a client that has not sent AUTH, based on the names in its certificate.
    pub(crate) fn new(authenticator: &Authenticator, info: Option<&ConnectionInfo>, now: Instant) -> Login {
        if let Some(found) = info.and_then(|info| authenticator.find_by_certificate(&info.names, now)) {
            return Login::authenticated(found, authenticator, info.and_then(|info| info.address));
        }
        let principal = if authenticator.requires_auth() { Principal::Unauthenticated } else { Principal::Anyone };
        Login::of(principal, authenticator.version, now)
    }

    /// Wraps an identity that is valid in this version of the authenticator.
    pub(crate) fn of(principal: Principal, version: u64, now: Instant) -> Login {
        Login { principal: Rc::new(principal), version, until: now + FOR_LONG, credentials: None }
    }

    /// Checks the credentials that a client at `address` has sent to the Redis or Sentinel port. Returns `None` for the default
    /// user of a server without tokens, and the Redis error text on failure.
    pub(crate) fn verify(
        worker: &WorkerState,
        credentials: Credentials<'_>,
        address: Option<SocketAddr>,
        now: Instant,
    ) -> Result<Option<Login>, &'static str> {
        worker.auth.read(|authenticator| {
            // Without tokens, only the default user exists. It needs no password, so no attempt counts as a failure.
            if !authenticator.requires_auth() {
                return match credentials.user {
                    None => Err(error::NO_PASSWORD),
                    Some(b"default") => Ok(None),
                    Some(_) => Err(error::WRONG_PASSWORD),
                };
            }

            let claim = client_credentials(credentials);
            let Some(found) = authenticator.find(&claim, address, now) else {
                worker.server.auth.failures.add(address);
                return Err(error::WRONG_PASSWORD);
            };
            Ok(Some(Login::authenticated(found, authenticator, address)))
        })
    }

    fn authenticated(found: Authentication, authenticator: &Authenticator, address: Option<SocketAddr>) -> Login {
        let principal = Principal::Authenticated(AuthenticatedUser { token: found.token, address });
        Login { principal: Rc::new(principal), version: authenticator.version, until: found.until, credentials: None }
    }

    /// Returns whether the client still has to authenticate.
    #[inline]
    pub(crate) fn is_unauthenticated(&self) -> bool {
        matches!(*self.principal, Principal::Unauthenticated)
    }
}

/// Converts the arguments of AUTH or HELLO. As in Redis, a password without a name is for the user `default`.
pub(crate) fn client_credentials(Credentials { user, password }: Credentials<'_>) -> ClientCredentials {
    ClientCredentials { name: Some(user.unwrap_or(b"default").to_vec()), secret: password.to_vec() }
}

impl Session<'_> {
    /// Refreshes the client's identity if tokens have changed or it has expired.
    #[inline]
    pub(super) fn refresh_auth(&mut self) {
        if self.service.worker.auth.version() != self.login.version || self.now() >= self.login.until {
            self.renew();
        }
    }

    #[cold]
    fn renew(&mut self) {
        let login = self.service.worker.auth.read(|authenticator| match &*self.login.principal {
            Principal::Authenticated(AuthenticatedUser { token, address }) if authenticator.requires_auth() => Some(
                Login::authenticated(authenticator.find_by_hash(&token.hash, self.now())?, authenticator, *address),
            ),
            Principal::Owner => Some(Login::of(Principal::Owner, authenticator.version, self.now())),
            // The client may have sent AUTH before this member loaded its token.
            Principal::Anyone | Principal::Unauthenticated if authenticator.requires_auth() => {
                let address = self.client.entry.address;
                let found = authenticator.find(self.login.credentials.as_ref()?, address, self.now())?;
                Some(Login::authenticated(found, authenticator, address))
            }
            _ => None,
        });

        let credentials = self.login.credentials.take();
        self.set_login(login);
        self.login.credentials = credentials;
    }

    /// Sets the client's identity. `None` resets it to that of a new connection.
    pub(crate) fn set_login(&mut self, login: Option<Login>) {
        let info = self.origin.map(|origin| origin.info);
        let now = self.now();
        self.login = login
            .unwrap_or_else(|| self.service.worker.auth.read(|authenticator| Login::new(authenticator, info, now)));
        self.client.info().user = self.login.principal.name().to_owned();
    }

    /// Checks the credentials of AUTH or HELLO. On failure, returns the Redis error text and keeps the current
    /// identity.
    pub(crate) fn authenticate(&mut self, credentials: Credentials<'_>) -> Result<(), &'static str> {
        let verified = Login::verify(&self.service.worker, credentials, self.client.entry.address, self.now());
        // Until a member has loaded its log, it knows only the tokens in its own file.
        let is_loading_member = self.server.is_loading_member();
        let login = verified.map_err(|refusal| if is_loading_member { error::LOADING } else { refusal })?;

        let keeps_credentials = is_loading_member || login.is_some() && self.server.member().is_some();
        if login.is_some() {
            self.set_login(login);
        }
        if keeps_credentials {
            self.login.credentials = Some(client_credentials(credentials));
        }
        Ok(())
    }

    /// Returns whether this member would accept these credentials. It may not have applied the leader's newest tokens yet.
    pub(crate) fn knows(&self, credentials: Credentials<'_>) -> bool {
        let credentials = client_credentials(credentials);
        self.service.worker.auth.read(|authenticator| {
            !authenticator.requires_auth()
                || authenticator.find(&credentials, self.client.entry.address, self.now()).is_some()
        })
    }

    /// Returns whether the client must authenticate before running this command.
    #[inline]
    pub(crate) fn needs_auth(&self, spec: &CommandSpec) -> bool {
        self.login.is_unauthenticated() && !spec.flags.has(Flags::NO_AUTH)
    }
}
