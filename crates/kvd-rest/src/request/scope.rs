//! Classifies a request by method and path before it is parsed, for authentication, forwarding and database selection.

use http::{Method, Request, Uri};
use kvd_types::Database;

use super::endpoint::{Body, Endpoint};
use super::routes::{ROUTES, Route};
use crate::database::{self, DbField, Selection};
use crate::query;

/// Returns whether a request needs no authentication. This covers the probes and the OpenAPI document.
pub fn is_public(method: &Method, uri: &Uri) -> bool {
    let endpoint = Route::find(uri.path()).and_then(|(route, _)| route.endpoint(method));
    endpoint.map_or(method == Method::OPTIONS, |endpoint| endpoint.is_open)
}

/// Returns whether a request concerns the receiving server and must not be forwarded.
pub fn is_local(method: &Method, uri: &Uri) -> bool {
    let endpoint = Route::find(uri.path()).and_then(|(route, _)| route.endpoint(method));
    endpoint.is_none_or(|endpoint| endpoint.is_local)
}

/// Returns whether a request accesses keys, as opposed to the state of the server or cluster.
pub fn is_about_keys(method: &Method, uri: &Uri) -> bool {
    let endpoint = Route::find(uri.path()).and_then(|(route, _)| route.endpoint(method));
    endpoint.is_some_and(accesses_keys)
}

/// Returns whether a request has no use for a body, not even for an empty object.
pub fn takes_no_body(method: &Method, uri: &Uri) -> bool {
    let endpoint = Route::find(uri.path()).and_then(|(route, _)| route.endpoint(method));
    endpoint.map_or(method == Method::OPTIONS, |endpoint| endpoint.body == Body::Nothing)
}

fn accesses_keys(endpoint: &Endpoint) -> bool {
    endpoint.db.is_some() || matches!(endpoint.name, "commit" | "abort")
}

/// Returns the `operationId` of every route, and whether the route accesses keys.
pub fn operations() -> impl Iterator<Item = (&'static str, bool)> {
    ROUTES.iter().flat_map(|route| route.endpoints).map(|endpoint| (endpoint.name, accesses_keys(endpoint)))
}

/// Returns the position of a request's route in [`operations`].
pub fn operation_index(method: &Method, uri: &Uri) -> Option<usize> {
    let index = ROUTES.iter().position(|route| route.path.matches(uri.path()))?;
    let earlier: usize = ROUTES[..index].iter().map(|route| route.endpoints.len()).sum();
    let method = &ROUTES[index].endpoint(method)?.method;
    Some(earlier + ROUTES[index].endpoints.iter().position(|endpoint| endpoint.method == *method)?)
}

impl Selection {
    /// Adds `db` to a client's request if the route accepts it. The route's default is omitted, so a plain GET still
    /// takes the fast path.
    pub fn ask<B>(self, request: &mut Request<B>) {
        let endpoint = Route::find(request.uri().path()).and_then(|(route, _)| route.endpoint(request.method()));
        let default = match endpoint.and_then(|endpoint| endpoint.db) {
            None => return,
            Some(DbField::Keys | DbField::Export) => Selection::One(Database::ZERO),
            Some(DbField::Begin | DbField::Import) => Selection::All,
        };
        if self != default {
            query::add_field(request, database::FIELD, self);
        }
    }
}
