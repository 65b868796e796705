//! Identifies the client of an HTTP connection. Every request carries credentials, so the last result is cached and
//! reused while they stay the same.

use std::cell::{Cell, RefCell, RefMut};
use std::net::SocketAddr;
use std::rc::Rc;

use kvd_cluster::Client;
use kvd_wire::rest::authorization;
use kvd_wire::rest::plain_get::Reader;
use kvd_wire::rest::problem::Problem;
use tokio::time::Instant;

use super::authenticate::Authenticator;
use super::authorize::{AuthenticatedUser, Principal};
use super::connection_info::ConnectionInfo;
use super::rest::Upstream;
use crate::tokens::constant_time_eq;

/// The client state of one HTTP connection.
pub(super) struct HttpClientState {
    caller: ConnectionInfo,
    /// The principal used when authentication is off.
    anyone: Rc<Principal>,
    /// The server's owner, who needs no token. Only set on the private socket.
    owner: Option<Rc<Principal>>,
    last: RefCell<Option<CachedAuth>>,
    /// The parser for plain GETs, and the version of the authentication settings that it was last used with.
    reader: RefCell<(u64, Reader)>,
    upstream: Upstream,
    /// Set if the current request has already timed out waiting for a leader.
    is_late: Cell<bool>,
}

struct CachedAuth {
    /// The request's `Authorization` header. An empty header differs from a missing one, which is valid with a client
    /// certificate.
    authorization: Option<Vec<u8>>,
    principal: Rc<Principal>,
    /// The version of the authentication settings that accepted the credentials.
    changes: u64,
    until: Instant,
}

impl HttpClientState {
    pub(super) fn new(
        caller: ConnectionInfo,
        anyone: &Rc<Principal>,
        owner: Option<&Rc<Principal>>,
    ) -> HttpClientState {
        HttpClientState {
            caller,
            anyone: Rc::clone(anyone),
            owner: owner.cloned(),
            last: RefCell::default(),
            reader: RefCell::default(),
            upstream: Upstream::default(),
            is_late: Cell::default(),
        }
    }

    /// Returns whether another cluster member proxies this connection.
    pub(super) fn is_forwarded(&self) -> bool {
        self.caller.is_forwarded
    }

    /// Returns whether requests may be proxied to another member. The owner has no identity on other members, and a
    /// request is never proxied twice.
    pub(super) fn may_be_proxied(&self) -> bool {
        !self.is_forwarded() && !self.is_owner()
    }

    /// Returns whether the client is the server's owner, on the private socket.
    pub(super) fn is_owner(&self) -> bool {
        self.owner.is_some()
    }

    /// Returns the description of this client that is sent to another member.
    pub(super) fn client(&self) -> Client {
        self.caller.client()
    }

    /// Records that the current request timed out waiting for a leader.
    pub(super) fn set_leader_timed_out(&self) {
        self.is_late.set(true);
    }

    /// Returns and clears the flag set by `set_leader_timed_out`.
    pub(super) fn take_leader_timed_out(&self) -> bool {
        self.is_late.take()
    }

    /// Returns whether the client has ever authenticated on this connection.
    pub(super) fn is_authenticated(&self) -> bool {
        self.last.borrow().is_some()
    }

    /// Returns this client's proxy connection to the leader.
    pub(super) fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// Returns the principal used when authentication is off.
    pub(super) fn anyone(&self) -> &Principal {
        &self.anyone
    }

    /// Returns the parser for plain GETs. It is reset when the authentication settings change, so that cached
    /// credentials are checked again.
    pub(super) fn reader(&self, changes: u64) -> RefMut<'_, Reader> {
        let mut reader = self.reader.borrow_mut();
        if reader.0 != changes {
            *reader = (changes, Reader::default());
        }
        RefMut::map(reader, |(_, reader)| reader)
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.caller.address
    }

    /// Authenticates a request by its `Authorization` header. `changes` is the current version of the authentication
    /// settings. Fails with 401 if the token is missing or wrong.
    #[inline]
    pub(super) fn identify(
        &self,
        gate: &Authenticator,
        changes: u64,
        authorization: Option<&[u8]>,
        now: Instant,
    ) -> Result<Rc<Principal>, Problem> {
        if !gate.requires_auth() {
            return Ok(Rc::clone(&self.anyone));
        }
        if let Some(owner) = &self.owner {
            return Ok(Rc::clone(owner));
        }
        if let Some(last) = &*self.last.borrow()
            && last.changes == changes
            && now < last.until
            && last.authorization.is_some() == authorization.is_some()
            && constant_time_eq(last.authorization.as_deref().unwrap_or_default(), authorization.unwrap_or_default())
        {
            return Ok(Rc::clone(&last.principal));
        }
        self.look_up(gate, changes, authorization, now)
    }

    #[cold]
    fn look_up(
        &self,
        gate: &Authenticator,
        changes: u64,
        authorization: Option<&[u8]>,
        now: Instant,
    ) -> Result<Rc<Principal>, Problem> {
        let admitted = match gate.find_by_certificate(&self.caller.names, now).filter(|_| authorization.is_none()) {
            Some(admitted) => admitted,
            None => gate.find(&authorization::read(authorization)?, now).ok_or_else(Problem::wrong_token)?,
        };
        let principal = Rc::new(Principal::Authenticated(AuthenticatedUser {
            token: admitted.token,
            address: self.caller.address,
        }));
        let authorization = authorization.map(<[u8]>::to_vec);
        self.last.replace(Some(CachedAuth {
            authorization,
            principal: Rc::clone(&principal),
            changes,
            until: admitted.until,
        }));
        Ok(principal)
    }
}
