//! Classifies a request by its route before it is parsed, for authentication, forwarding and database selection.

use std::time::Duration;

use http::{Method, Request};
use kvd_types::Database;

use super::endpoint::{Body, Endpoint};
use super::head::RequestHead;
use super::routes::ROUTES;
use crate::database::{self, DbField, Selection};
use crate::query::{self, Query};
use crate::queue;

impl RequestHead<'_> {
    /// Returns whether the request needs no authentication. This covers the probes and the OpenAPI document.
    pub fn is_public(&self) -> bool {
        self.endpoint.map_or(self.method == Method::OPTIONS, |endpoint| endpoint.is_open)
    }

    /// Returns whether the request concerns the receiving server and must not be forwarded.
    pub fn is_local(&self) -> bool {
        self.endpoint.is_none_or(|endpoint| endpoint.is_local)
    }

    /// Returns whether the request accesses keys, as opposed to the state of the server or cluster.
    pub fn is_about_keys(&self) -> bool {
        self.endpoint.is_some_and(accesses_keys)
    }

    /// Returns whether the request stands for one command of the store.
    #[inline]
    pub fn is_command(&self) -> bool {
        self.endpoint.is_some_and(|endpoint| endpoint.is_command)
    }

    /// Returns whether the request streams the store's commits.
    #[inline]
    pub fn is_watch(&self) -> bool {
        self.endpoint.is_some_and(|endpoint| endpoint.is_watch)
    }

    /// Returns whether the request can write for so long that a leadership transfer must not wait for it.
    #[inline]
    pub fn is_long_write(&self) -> bool {
        self.endpoint.is_some_and(|endpoint| endpoint.is_long_write)
    }

    /// Returns whether a follower serves the request itself if it finds no leader.
    #[inline]
    pub fn is_leader_optional(&self) -> bool {
        self.endpoint.is_some_and(|endpoint| endpoint.is_leader_optional)
    }

    /// Returns whether the request has no use for a body, not even for an empty object.
    pub fn takes_no_body(&self) -> bool {
        self.endpoint.map_or(self.method == Method::OPTIONS, |endpoint| endpoint.body == Body::Nothing)
    }

    /// Returns how long the request asks to wait. Returns `None` unless it is a pop with a valid `wait`.
    #[inline]
    pub fn requested_wait(&self) -> Option<Duration> {
        self.query.and(self.endpoint).filter(|endpoint| endpoint.name == "popMembers")?;
        let mut query = self.query_text().and_then(Query::parse).ok()?;
        queue::take_wait(&mut query).ok()?
    }

    /// Returns the position of the request's route in [`operations`].
    #[inline]
    pub fn operation_index(&self) -> Option<usize> {
        self.endpoint.map(|_| self.endpoint_index.into())
    }
}

fn accesses_keys(endpoint: &Endpoint) -> bool {
    endpoint.db.is_some() || matches!(endpoint.name, "commit" | "abort")
}

/// Returns the `operationId` of every route, and whether the route accesses keys.
pub fn operations() -> impl Iterator<Item = (&'static str, bool)> {
    ROUTES.iter().flat_map(|route| route.endpoints).map(|endpoint| (endpoint.name, accesses_keys(endpoint)))
}

impl Selection {
    /// Adds `db` to a client's request if the route accepts it. The route's default is omitted, so a plain GET still
    /// takes the fast path.
    pub fn ask<B>(self, request: &mut Request<B>) {
        let default = match RequestHead::of_request(request).endpoint.and_then(|endpoint| endpoint.db) {
            None => return,
            Some(DbField::Keys | DbField::Export) => Selection::One(Database::ZERO),
            Some(DbField::Begin | DbField::Import) => Selection::All,
        };
        if self != default {
            query::add_field(request, database::FIELD, self);
        }
    }
}
