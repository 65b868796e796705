//! Classifies a request by method and path before it is parsed, for authentication, forwarding and database selection.

use http::{Method, Request, Uri};
use kvd_types::Database;

use super::endpoint::Endpoint;
use super::routes::{ROUTES, Route};
use crate::rest::database::{self, DbField, Selection};
use crate::rest::query;

/// Returns whether a request needs no authentication. This covers the probes and the OpenAPI document.
pub fn is_public(method: &Method, uri: &Uri) -> bool {
    let record = Route::find(uri.path()).and_then(|(route, _)| route.record(method));
    record.map_or(method == Method::OPTIONS, |record| record.is_open)
}

/// Returns whether a request concerns the receiving server and must not be forwarded.
pub fn is_local(method: &Method, uri: &Uri) -> bool {
    let record = Route::find(uri.path()).and_then(|(route, _)| route.record(method));
    record.is_none_or(|record| record.is_local)
}

/// Returns whether a request accesses keys, as opposed to the state of the server or cluster.
pub fn is_about_keys(method: &Method, uri: &Uri) -> bool {
    let record = Route::find(uri.path()).and_then(|(route, _)| route.record(method));
    record.is_some_and(accesses_keys)
}

fn accesses_keys(record: &Endpoint) -> bool {
    record.db.is_some() || matches!(record.name, "commit" | "abort")
}

/// Returns the `operationId` of every route, and whether the route accesses keys.
pub fn operations() -> impl Iterator<Item = (&'static str, bool)> {
    ROUTES.iter().flat_map(|route| route.records).map(|record| (record.name, accesses_keys(record)))
}

/// Returns the position of a request's route in [`operations`].
pub fn operation_index(method: &Method, uri: &Uri) -> Option<usize> {
    let at = ROUTES.iter().position(|route| route.path.matches(uri.path()))?;
    let earlier: usize = ROUTES[..at].iter().map(|route| route.records.len()).sum();
    let method = &ROUTES[at].record(method)?.method;
    Some(earlier + ROUTES[at].records.iter().position(|record| record.method == *method)?)
}

impl Selection {
    /// Adds `db` to a client's request if the route accepts it. The route's default is omitted, so a plain GET still
    /// takes the fast path.
    pub fn ask<B>(self, request: &mut Request<B>) {
        let record = Route::find(request.uri().path()).and_then(|(route, _)| route.record(request.method()));
        let default = match record.and_then(|record| record.db) {
            None => return,
            Some(DbField::Keys | DbField::Export) => Selection::One(Database::ZERO),
            Some(DbField::Begin | DbField::Import) => Selection::All,
        };
        if self != default {
            query::add_field(request, database::FIELD, self);
        }
    }
}
