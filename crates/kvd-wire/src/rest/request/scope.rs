//! What a request's method and path tell before it is read: which clients may ask it, and which server answers.

use http::{Method, Uri};

use crate::rest::routes::Route;

/// Whether a request is answered to clients that are not known, too: whether there is a server, and what can be asked of it.
pub fn is_open(method: &Method, uri: &Uri) -> bool {
    let record = Route::find(uri.path()).and_then(|(route, _)| route.record(method));
    record.map_or(method == Method::OPTIONS, |record| record.is_open)
}

/// Whether a request is about the server that it was sent to: no other member of a cluster can answer it.
pub fn is_local(method: &Method, uri: &Uri) -> bool {
    let record = Route::find(uri.path()).and_then(|(route, _)| route.record(method));
    record.is_none_or(|record| record.is_local)
}

/// Whether a request is about keys, and not about the server or its cluster.
pub fn is_about_keys(method: &Method, uri: &Uri) -> bool {
    let record = Route::find(uri.path()).and_then(|(route, _)| route.record(method));
    record.is_some_and(|record| record.db.is_some() || matches!(record.name, "commit" | "abort"))
}
