//! Authenticates RESP connections with AUTH, HELLO or a client certificate. Permissions are refreshed whenever tokens
//! change, and once a minute.

use std::rc::Rc;
use std::time::Duration;

use kvd_resp::commands::{CommandSpec, Credentials, Flags};
use kvd_resp::error;
use kvd_wire::rest::authorization::ClientCredentials;
use tokio::time::Instant;

use super::clients::Registered;
use super::connection::Connection;
use crate::server::authenticate::{Authentication, Authenticator};
use crate::server::authorize::{AuthenticatedUser, Principal};

/// The refresh interval for a connection without a token, where nothing can expire.
const FOR_LONG: Duration = Duration::from_secs(60 * 60);

/// A client's identity, and the time until which it is valid without a refresh.
pub(super) struct Login {
    pub(super) principal: Rc<Principal>,
    /// The authenticator's change counter when this identity was looked up.
    changes: u64,
    until: Instant,
}

impl Login {
    /// Returns the identity of a client that has not sent AUTH, based on the names in its certificate.
    pub(super) fn new(
        gate: &Authenticator,
        changes: u64,
        client: &Registered,
        names: &[String],
        now: Instant,
    ) -> Login {
        if let Some(admitted) = gate.find_by_certificate(names, now) {
            return Login::admitted(admitted, changes, client);
        }
        let principal = if gate.requires_auth() { Principal::Unauthenticated } else { Principal::Anyone };
        Login { principal: Rc::new(principal), changes, until: now + FOR_LONG }
    }

    /// Creates an identity for a single routed batch, which is never refreshed.
    pub(super) fn of(principal: Principal, now: Instant) -> Login {
        Login { principal: Rc::new(principal), changes: 0, until: now }
    }

    fn admitted(Authentication { token, until }: Authentication, changes: u64, client: &Registered) -> Login {
        let principal = Rc::new(Principal::Authenticated(AuthenticatedUser { token, address: client.address() }));
        Login { principal, changes, until }
    }

    /// Returns whether the client still has to authenticate.
    #[inline]
    pub(super) fn is_unauthenticated(&self) -> bool {
        matches!(*self.principal, Principal::Unauthenticated)
    }
}

impl Connection<'_> {
    /// Refreshes the client's identity if tokens have changed or it has expired.
    #[inline]
    pub(super) fn refresh_auth(&mut self) {
        let changes = self.session.shared.authenticator.changes();
        if changes != self.login.changes || self.now() >= self.login.until {
            self.renew();
        }
    }

    #[cold]
    fn renew(&mut self) {
        let (session, now) = (self.session, self.now());
        let login =
            session.shared.authenticator.read(&session.authenticator, |gate, changes| match &*self.login.principal {
                Principal::Authenticated(AuthenticatedUser { token, .. }) if gate.requires_auth() => {
                    gate.find_by_hash(&token.hash, now).map(|admitted| Login::admitted(admitted, changes, &self.client))
                }
                _ => None,
            });
        self.set_login(login);
    }

    /// Sets the client's identity. `None` resets it to that of a new connection.
    fn set_login(&mut self, login: Option<Login>) {
        let (session, now) = (self.session, self.now());
        let new = || {
            session
                .shared
                .authenticator
                .read(&session.authenticator, |gate, changes| Login::new(gate, changes, &self.client, &self.names, now))
        };
        self.login = login.unwrap_or_else(new);
        self.client.info().user = self.login.principal.name().to_owned();
    }

    /// Discards the client's credentials.
    pub(super) fn log_out(&mut self) {
        self.proxy_state.forget();
        self.set_login(None);
    }

    /// Checks the credentials of AUTH or HELLO. On failure, returns the Redis error text and keeps the current
    /// identity.
    pub(super) fn authenticate(&mut self, credentials: Credentials<'_>) -> Result<(), &'static str> {
        let Credentials { user, password } = credentials;
        let (session, now) = (self.session, self.now());
        let claim = ClientCredentials { name: user.map(<[u8]>::to_vec), secret: password.to_vec() };
        let login = session.shared.authenticator.read(&session.authenticator, |gate, changes| {
            if gate.requires_auth() {
                let admitted = gate.find(&claim, now).ok_or(error::WRONG_PASSWORD)?;
                return Ok(Some(Login::admitted(admitted, changes, &self.client)));
            }
            // Without tokens, only the default user exists, and it needs no password.
            match user {
                None => Err(error::NO_PASSWORD),
                Some(b"default") => Ok(None),
                Some(_) => Err(error::WRONG_PASSWORD),
            }
        });
        // On a server without tokens, an AUTH attempt does not count as an authentication failure.
        if login.is_err() && !matches!(*self.login.principal, Principal::Anyone) {
            session.shared.failures.add(self.client.address());
        }
        let login = login?;
        if login.is_some() {
            self.set_login(login);
            self.timer.set_authenticated();
            if session.shared.member().is_some() {
                // Save the credentials in case the connection is later proxied to the leader.
                self.proxy_state.note(credentials);
            }
        }
        Ok(())
    }

    /// Returns whether the client must authenticate before running this command.
    #[inline]
    pub(super) fn needs_auth(&self, record: &CommandSpec) -> bool {
        self.login.is_unauthenticated() && !record.flags.has(Flags::NO_AUTH)
    }
}
