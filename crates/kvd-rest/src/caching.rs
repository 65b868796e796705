//! The `Cache-Control` header of responses.

use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Method};

/// Any key can change at any time, so caches must revalidate before they reuse a response.
pub(super) const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");

/// The directive for responses that are specific to one moment or one client.
pub(super) const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// Adds `Cache-Control` to a response. Only GET and HEAD responses are cacheable, including errors.
pub fn set_cache_control(method: &Method, request: &HeaderMap, response: &mut HeaderMap) {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return;
    }

    if request.contains_key("kvd-tx") {
        // The response may contain uncommitted writes.
        response.insert(CACHE_CONTROL, NO_STORE);
    } else {
        response.entry(CACHE_CONTROL).or_insert(NO_CACHE);
    }
}
