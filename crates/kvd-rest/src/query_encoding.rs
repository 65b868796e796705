//! Decides whether a `+` in a query is a plus sign or a space.
//!
//! The server that receives a form-encoded query from a client rewrites each `+` to `%20` before it routes the request. The
//! query then has the same meaning on every other node, regardless of that node's settings and version.

use http::header::VARY;
use http::{HeaderName, HeaderValue, Request};
use serde::{Deserialize, Serialize};

use super::code::BAD_HEADER;
use super::header_lines::HeaderLines;
use super::headers::{Header, Headers};
use super::problem::Problem;
use super::query;

const KVD_QUERY_ENCODING: HeaderName = HeaderName::from_static("kvd-query-encoding");
const KVD_HINT: HeaderName = HeaderName::from_static("kvd-hint");

const LITERAL_HINT: &str = "a + in the query was read as a plus sign; if it stands for a space, send the header \
    Kvd-Query-Encoding: form, or set http.query_encoding = form on the server";
const FORM_HINT: &str = "a + in the query was read as a space, because http.query_encoding is form; for a plus sign, \
    write %2B or send the header Kvd-Query-Encoding: literal";

/// The meaning of a `+` in a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueryEncoding {
    /// A `+` is a plus sign, as in RFC 3986.
    #[default]
    Literal,
    /// A `+` is a space, as in `application/x-www-form-urlencoded`.
    Form,
}

/// How the `+` in a request's query was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlusReading {
    /// The request named its encoding.
    Requested,
    /// The request named no encoding, so this default applied.
    Assumed(QueryEncoding),
}

/// Returns the encoding that the `Kvd-Query-Encoding` header names, if the header is present.
pub(crate) fn requested(headers: &Headers<'_>) -> Result<Option<QueryEncoding>, Problem> {
    let mut values = headers.get_all(Header::KvdQueryEncoding);
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Problem::new(BAD_HEADER, "duplicate Kvd-Query-Encoding header"));
    }

    match value.as_bytes() {
        b"form" => Ok(Some(QueryEncoding::Form)),
        b"literal" => Ok(Some(QueryEncoding::Literal)),
        _ => Err(Problem::new(
            BAD_HEADER,
            "Kvd-Query-Encoding must be `form` (+ is a space) or `literal` (+ is a plus sign)",
        )),
    }
}

/// Rewrites a form-encoded query to the literal encoding. Returns `None` if the query has no `+`. A request with invalid
/// headers is left unchanged, because parsing it reports the error. Fails if the rewritten URL is too long.
pub fn make_literal<B>(request: &mut Request<B>, default: QueryEncoding) -> Result<Option<PlusReading>, Problem> {
    let Some(in_url) = request.uri().query() else { return Ok(None) };
    let headers = Headers::of_map(request.headers());
    let Ok(Some(text)) = query::of_request(Some(in_url), &headers) else { return Ok(None) };
    if !text.contains('+') {
        return Ok(None);
    }

    let Ok(requested) = requested(&headers) else { return Ok(None) };
    if requested.unwrap_or(default) == QueryEncoding::Form {
        let literal = text.replace('+', "%20");
        query::replace(request, &literal)?;
    }
    Ok(Some(if requested.is_some() { PlusReading::Requested } else { PlusReading::Assumed(default) }))
}

impl PlusReading {
    /// Adds the response headers for a query with a `+`. Only a client that named no encoding gets a hint.
    pub fn add_headers(self, response: &mut HeaderLines) {
        response.append(&VARY, &KVD_QUERY_ENCODING.into());

        let hint = match self {
            PlusReading::Requested => return,
            PlusReading::Assumed(QueryEncoding::Literal) => LITERAL_HINT,
            PlusReading::Assumed(QueryEncoding::Form) => FORM_HINT,
        };
        response.insert(&KVD_HINT, &HeaderValue::from_static(hint));
    }
}
