//! The `Cache-Control` header of responses.
//!
//! A cache reuses a response once the server has confirmed its ETag for the same URL. A response that depends on anything else
//! must therefore not be stored. `Vary` does not suffice, because browsers also revalidate a variant that does not match, and
//! different keys can have the same ETag. A response without an ETag cannot be revalidated, so `no-cache` prevents its reuse.

use http::header::CACHE_CONTROL;
use http::{HeaderValue, Method};

use super::header_lines::HeaderLines;
use super::headers::{Header, Headers};

/// Any key can change at any time, so caches must revalidate before they reuse a response.
pub(super) const NO_CACHE_LINE: &str = "cache-control: no-cache\r\n";

/// The directive for responses that are specific to one moment or one client.
pub(super) const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// The request headers that select data which the URL does not name.
const SELECTING_HEADERS: [Header; 3] = [Header::KvdKey, Header::KvdQuery, Header::KvdTx];

/// Marks a response that its URL and ETag do not determine. The response must not have `Cache-Control` yet.
#[inline]
pub(super) fn forbid_storing(response: &mut HeaderLines) {
    response.push_lines("cache-control: no-store\r\n");
    response.noted.has_cache_control = true;
}

/// Adds `Cache-Control` to a response. Only GET and HEAD responses are cacheable, including errors.
#[inline]
pub fn set_cache_control(method: &Method, request: &Headers<'_>, response: &mut HeaderLines) {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return;
    }

    if request.contains_any(&SELECTING_HEADERS) {
        response.insert(&CACHE_CONTROL, &NO_STORE);
    } else if !response.noted.has_cache_control {
        response.push_lines(NO_CACHE_LINE);
    }
}
