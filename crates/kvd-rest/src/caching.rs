//! The `Cache-Control` header of responses.

use http::header::CACHE_CONTROL;
use http::{HeaderValue, Method};

use super::header_lines::HeaderLines;
use super::headers::{Header, Headers};

/// Any key can change at any time, so caches must revalidate before they reuse a response.
pub(super) const NO_CACHE_LINE: &str = "cache-control: no-cache\r\n";

/// The directive for responses that are specific to one moment or one client.
pub(super) const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// Adds `Cache-Control` to a response. Only GET and HEAD responses are cacheable, including errors.
#[inline]
pub fn set_cache_control(method: &Method, request: &Headers<'_>, response: &mut HeaderLines) {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return;
    }

    if request.contains(Header::KvdTx) {
        // The response may contain uncommitted writes.
        response.insert(&CACHE_CONTROL, &NO_STORE);
    } else if !response.noted.has_cache_control {
        response.push_lines(NO_CACHE_LINE);
    }
}
