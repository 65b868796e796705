//! Reads a `+` in a client's query as a space, as in `application/x-www-form-urlencoded`.
//!
//! The server that the client is connected to rewrites each `+` to `%20` before it routes the request. Between members, a `+`
//! is a plus sign, so a forwarded request names the same keys on every member, regardless of that member's version.

use http::{HeaderName, Request};

use super::code::BAD_HEADER;
use super::headers::Headers;
use super::problem::Problem;
use super::query;

const KVD_QUERY_ENCODING: HeaderName = HeaderName::from_static("kvd-query-encoding");

/// Rewrites each `+` in the query to `%20`. A request with an invalid `Kvd-Query` header is left unchanged, because parsing it
/// reports the error. Fails if the rewritten URL is too long, or if the client says that its `+` is not a space.
pub fn escape_spaces<B>(request: &mut Request<B>) -> Result<(), Problem> {
    let Some(in_url) = request.uri().query() else { return Ok(()) };
    let headers = Headers::of_map(request.headers());
    let Ok(Some(text)) = query::of_request(Some(in_url), &headers) else { return Ok(()) };
    if !text.contains('+') {
        return Ok(());
    }

    // Ignoring another encoding would read or delete keys that the client did not mean.
    if let Some(encoding) = request.headers().get_all(KVD_QUERY_ENCODING).iter().find(|encoding| *encoding != "form") {
        let encoding = query::lossy(encoding.as_bytes());
        let detail = format!(
            "expected `form` in Kvd-Query-Encoding, found `{encoding}`: a + in a query is always a space, so remove the \
             header, and write a plus sign as %2B"
        );
        return Err(Problem::new(BAD_HEADER, detail));
    }

    let escaped = text.replace('+', "%20");
    query::replace(request, &escaped)
}
