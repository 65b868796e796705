//! Cross-origin resource sharing (CORS) for the origins in `http.allowed_origins`.
//!
//! The responses never allow credentials, because kvd uses no cookies and a page sends its token in `Authorization`. This
//! lets `*` expose all response headers.

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD,
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};

use super::headers::FieldValue;
use super::response::{HeaderLines, SUPPORTED_METHODS};

/// How long a browser may cache a preflight response, in seconds. The request that follows is still checked.
const PREFLIGHT_MAX_AGE_S: HeaderValue = HeaderValue::from_static("600");

/// Returns whether a request is a browser's CORS preflight.
pub fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Builds the response to a preflight from an allowed origin. It allows every method and header on every path, so that the
/// page can read the error response to an invalid request.
pub fn preflight(request: &HeaderMap) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::NO_CONTENT;

    let methods = SUPPORTED_METHODS.map(|method| method.to_string()).join(", ");
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods.try_into().expect("method names are valid header values"));
    headers.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE_S);
    // The wildcard `*` would not cover `Authorization`.
    for names in request.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.append(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    response
}

/// Adds the headers that let a page from `origin` read a response.
pub fn add_headers(origin: FieldValue<'_>, response: &mut HeaderLines) {
    response.push(b"access-control-allow-origin", origin.as_bytes());
    response.push_lines("access-control-expose-headers: *\r\nvary: origin\r\n");
}
