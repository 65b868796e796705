//! Who the client of a connection is: AUTH and HELLO say it, once. What it may do is looked up again when tokens have changed,
//! and once a minute.

use std::rc::Rc;
use std::time::Duration;

use kvd_wire::resp::commands::{Credentials, Flags, Record};
use kvd_wire::resp::error;
use kvd_wire::rest::authorization::Claim;
use tokio::time::Instant;

use super::clients::Registered;
use super::connection::Connection;
use crate::server::door::{Known, Principal};
use crate::server::gate::{Admitted, Gate};

/// Where nothing ends by itself.
const FOR_LONG: Duration = Duration::from_secs(60 * 60);

/// Who a client is, and until when that holds without another look.
pub(super) struct Login {
    pub(super) principal: Rc<Principal>,
    /// Of the gate that was asked.
    changes: u64,
    until: Instant,
}

impl Login {
    /// A client that has said nothing yet, and whose certificate has these names.
    pub(super) fn new(gate: &Gate, changes: u64, client: &Registered, names: &[String], now: Instant) -> Login {
        if let Some(admitted) = gate.certified(names, now) {
            return Login::admitted(admitted, changes, client);
        }
        let principal = if gate.asks() { Principal::Stranger } else { Principal::Anyone };
        Login { principal: Rc::new(principal), changes, until: now + FOR_LONG }
    }

    /// For one piece of work, which is over before anyone looks again.
    pub(super) fn of(principal: Principal, now: Instant) -> Login {
        Login { principal: Rc::new(principal), changes: 0, until: now }
    }

    fn admitted(Admitted { token, until }: Admitted, changes: u64, client: &Registered) -> Login {
        let principal = Rc::new(Principal::Known(Known { token, address: client.address() }));
        Login { principal, changes, until }
    }

    /// Whether it has to say who it is before anything else.
    #[inline]
    pub(super) fn is_stranger(&self) -> bool {
        matches!(*self.principal, Principal::Stranger)
    }
}

impl Connection<'_> {
    /// Looks again who the client is, if that may have changed.
    #[inline]
    pub(super) fn look_again(&mut self) {
        let changes = self.session.shared.gate.changes();
        if changes != self.login.changes || self.now() >= self.login.until {
            self.renew();
        }
    }

    #[cold]
    fn renew(&mut self) {
        let (session, now) = (self.session, self.now());
        let login = session.shared.gate.read(&session.gate, |gate, changes| match &*self.login.principal {
            Principal::Known(Known { token, .. }) if gate.asks() => {
                gate.again(&token.hash, now).map(|admitted| Login::admitted(admitted, changes, &self.client))
            }
            _ => None,
        });
        self.set_login(login);
    }

    /// The client is this one from now on; none for one that has said nothing.
    fn set_login(&mut self, login: Option<Login>) {
        let (session, now) = (self.session, self.now());
        let new = || {
            session
                .shared
                .gate
                .read(&session.gate, |gate, changes| Login::new(gate, changes, &self.client, &self.names, now))
        };
        self.login = login.unwrap_or_else(new);
        self.client.about().user = self.login.principal.name().to_owned();
    }

    /// Forgets who the client is.
    pub(super) fn log_out(&mut self) {
        self.left.forget();
        self.set_login(None);
    }

    /// AUTH, or that of HELLO. A client that is known stays who it is when this fails.
    ///
    /// # Errors
    /// In Redis' words.
    pub(super) fn authenticate(&mut self, credentials: Credentials<'_>) -> Result<(), &'static str> {
        let Credentials { user, password } = credentials;
        let (session, now) = (self.session, self.now());
        let claim = Claim { name: user.map(<[u8]>::to_vec), secret: password.to_vec() };
        let login = session.shared.gate.read(&session.gate, |gate, changes| {
            if gate.asks() {
                let admitted = gate.find(&claim, now).ok_or(error::WRONG_PASSWORD)?;
                return Ok(Some(Login::admitted(admitted, changes, &self.client)));
            }
            // The default user needs no password, and there is no other.
            match user {
                None => Err(error::NO_PASSWORD),
                Some(b"default") => Ok(None),
                Some(_) => Err(error::WRONG_PASSWORD),
            }
        });
        // Where there are no tokens a client may try all the same, and nothing is amiss.
        if login.is_err() && !matches!(*self.login.principal, Principal::Anyone) {
            session.shared.failures.add(self.client.address());
        }
        let login = login?;
        if login.is_some() {
            self.set_login(login);
            self.timer.is_known();
            if session.shared.member().is_some() {
                // Another member may have to know it, too.
                self.left.note(credentials);
            }
        }
        Ok(())
    }

    /// Whether the client has to say who it is before this.
    #[inline]
    pub(super) fn is_refused(&self, record: &Record) -> bool {
        self.login.is_stranger() && !record.flags.has(Flags::NO_AUTH)
    }
}
