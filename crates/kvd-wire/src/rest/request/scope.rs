//! Classifies a request by method and path before it is parsed, for authentication and forwarding.

use http::{Method, Uri};

use crate::rest::routes::Route;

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
    record.is_some_and(|record| record.db.is_some() || matches!(record.name, "commit" | "abort"))
}
