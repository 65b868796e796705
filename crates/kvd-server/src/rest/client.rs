//! Identifies the client of an HTTP connection. Every request carries credentials, so the last result is cached and
//! reused while they stay the same.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;

use hyper::client::conn::http1::SendRequest;
use kvd_rest::authorization;
use kvd_rest::plain_get::Reader;
use kvd_rest::problem::Problem;
use kvd_store::{AuthenticatedUser, Authenticator, Destination, Principal, constant_time_eq};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::body::RequestBody;
use crate::net::connection_info::ConnectionInfo;
use crate::net::timeouts::ConnectionTimer;

/// The leader and a connection to it.
pub(crate) type LeaderConnection = (Destination, LeaderSender);

/// The sending side of a connection to the leader.
pub(crate) struct LeaderSender {
    pub(super) requests: SendRequest<RequestBody>,
    /// Closes the write side, which makes the leader end a pop's wait and respond.
    pub(super) half_close: Rc<Notify>,
}

/// The client state of one HTTP connection.
pub(crate) struct HttpClientState {
    pub(super) info: ConnectionInfo,
    pub(super) timer: Rc<ConnectionTimer>,
    /// The principal used when authentication is off.
    pub(super) anyone: Rc<Principal>,
    /// The server's owner, who needs no token. Only set on the private socket.
    owner: Option<Rc<Principal>>,
    last: RefCell<Option<CachedAuth>>,
    /// The parser for plain GETs, and the version of the authentication settings that it was last used with.
    reader: RefCell<(u64, Reader)>,
    /// The cached connection to the leader, opened by the first proxied request.
    pub(crate) upstream: Cell<Option<LeaderConnection>>,
    /// Set if the current request has already timed out waiting for a leader.
    pub(super) is_late: Cell<bool>,
    /// The start of the current request, if it has already waited for the leader before `dispatch`.
    pub(super) waiting_since: Cell<Option<std::time::Instant>>,
}

struct CachedAuth {
    /// The request's `Authorization` header. An empty header differs from a missing one, which is valid with a client
    /// certificate.
    authorization: Option<Vec<u8>>,
    principal: Rc<Principal>,
    /// The version of the authentication settings that accepted the credentials.
    version: u64,
    until: Instant,
}

impl CachedAuth {
    /// Returns whether a request has the same `Authorization` header as the cached one.
    #[inline]
    fn matches(&self, authorization: Option<&[u8]>) -> bool {
        self.authorization.is_some() == authorization.is_some()
            && constant_time_eq(self.authorization.as_deref().unwrap_or_default(), authorization.unwrap_or_default())
    }
}

impl HttpClientState {
    pub(crate) fn new(
        info: ConnectionInfo,
        timer: &Rc<ConnectionTimer>,
        anyone: &Rc<Principal>,
        owner: Option<&Rc<Principal>>,
    ) -> HttpClientState {
        timer.principal.replace(owner.cloned());
        HttpClientState {
            info,
            timer: Rc::clone(timer),
            anyone: Rc::clone(anyone),
            owner: owner.cloned(),
            last: RefCell::default(),
            reader: RefCell::default(),
            upstream: Cell::default(),
            is_late: Cell::default(),
            waiting_since: Cell::default(),
        }
    }

    /// Returns whether requests may be proxied to another member. The owner has no identity on other members, and a
    /// request is never proxied twice.
    pub(crate) fn may_be_proxied(&self) -> bool {
        !self.info.is_forwarded && !self.is_owner()
    }

    /// Returns whether the client is the server's owner, on the private socket.
    pub(crate) fn is_owner(&self) -> bool {
        self.owner.is_some()
    }

    /// Returns whether the client has ever authenticated on this connection.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.last.borrow().is_some()
    }

    /// Returns the parser for plain GETs. It is reset when the authentication settings change, so that cached
    /// credentials are checked again.
    pub(crate) fn reader(&self, version: u64) -> RefMut<'_, Reader> {
        let mut reader = self.reader.borrow_mut();
        if reader.0 != version {
            *reader = (version, Reader::default());
        }
        RefMut::map(reader, |(_, reader)| reader)
    }

    /// Authenticates a request by its `Authorization` header.
    /// Fails with 401 if the token is missing or wrong.
    #[inline]
    pub(crate) fn identify(
        &self,
        authenticator: &Authenticator,
        authorization: Option<&[u8]>,
        now: Instant,
    ) -> Result<Rc<Principal>, Problem> {
        if !authenticator.requires_auth() {
            return Ok(Rc::clone(&self.anyone));
        }
        if let Some(owner) = &self.owner {
            return Ok(Rc::clone(owner));
        }

        if let Some(last) = &*self.last.borrow()
            && last.version == authenticator.version
            && now < last.until
            && last.matches(authorization)
        {
            return Ok(Rc::clone(&last.principal));
        }
        self.look_up(authenticator, authorization, now)
    }

    #[cold]
    fn look_up(
        &self,
        authenticator: &Authenticator,
        authorization: Option<&[u8]>,
        now: Instant,
    ) -> Result<Rc<Principal>, Problem> {
        let was_accepted = self.last.borrow().as_ref().is_some_and(|last| last.matches(authorization));
        let admitted = match authenticator.find_by_certificate(&self.info.names, now) {
            Some(admitted) if authorization.is_none() => Some(admitted),
            _ if was_accepted => authenticator.revalidate(&authorization::read(authorization)?, now),
            _ => authenticator.find(&authorization::read(authorization)?, self.info.address, now),
        };
        let admitted = admitted.ok_or_else(Problem::wrong_token)?;

        let principal =
            Rc::new(Principal::Authenticated(AuthenticatedUser { token: admitted.token, address: self.info.address }));
        self.timer.principal.replace(Some(Rc::clone(&principal)));
        let authorization = authorization.map(<[u8]>::to_vec);
        self.last.replace(Some(CachedAuth {
            authorization,
            principal: Rc::clone(&principal),
            version: authenticator.version,
            until: admitted.until,
        }));
        Ok(principal)
    }
}
