//! Builds the HTTP requests for get, set, delete and list commands. See `verbs` for the other commands.
//!
//! Keys are encoded in a form that URL libraries do not alter. If a key is too long for a URL, or a condition cannot be
//! put in a header, the command is sent as a single-item batch.

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method, Request, Uri};
use kvd_rest::body::{self, Format};
use kvd_rest::path::{self, KeyForm};
use kvd_rest::{condition, query, ttl};
use kvd_types::{Command, Condition, Delete, Key, ListValues, Set, Ttl};

use crate::Error;
use crate::exchange::Outgoing;

/// The encoding of batch bodies. CBOR carries binary values without escaping them.
pub(crate) const BATCH_FORMAT: Format = Format::Cbor;

const KVD_TTL: HeaderName = HeaderName::from_static("kvd-ttl");

/// Options for listing keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// The prefix that listed keys must have.
    pub prefix: Vec<u8>,
    /// The maximum number of keys per page, up to 10,000. `None` uses the server's default.
    pub limit: Option<usize>,
    /// The level of detail to return for each key.
    pub values: ListValues,
    /// Whether to sort the keys in byte order. A server without an ordered index then scans all keys several times.
    pub sorted: bool,
    /// A delimiter that groups keys like directories. Keys that contain it after the prefix are reported as one common
    /// prefix, up to and including the delimiter. Implies `sorted`.
    pub delimiter: Option<Vec<u8>>,
}

impl ListOptions {
    /// Returns options that list the keys starting with `prefix`, with defaults for all other fields.
    pub fn of_prefix(prefix: impl Into<Vec<u8>>) -> Self {
        ListOptions { prefix: prefix.into(), ..ListOptions::default() }
    }
}

/// The request for a single-key command.
#[derive(Debug)]
pub(crate) enum OneKey {
    /// A request to the key's own URL.
    Direct(Outgoing),
    /// A batch request with one item.
    Batch(Outgoing),
}

/// Builds a request that reads a key's value (GET) or only its metadata (HEAD).
pub(crate) fn get(method: Method, key: Key<'_>) -> Result<OneKey, Error> {
    match direct(method, &key, &Condition::Always) {
        Some(request) => Ok(OneKey::Direct(Outgoing { request, is_write: false })),
        None => many(&Command::Get { key }).map(OneKey::Batch),
    }
}

pub(crate) fn set(set: Set<'_>) -> Result<OneKey, Error> {
    let direct = match set.ttl {
        // An absolute expiry time can be sent only in a batch body.
        Ttl::At(_) => None,
        _ => direct(Method::PUT, &set.key, &set.condition),
    };
    let Some(mut request) = direct else {
        return many(&Command::Set(set)).map(OneKey::Batch);
    };

    if let Some(ttl) = ttl::to_text(set.ttl) {
        let header = HeaderValue::try_from(ttl).expect("a formatted TTL is alphanumeric");
        request.headers_mut().insert(KVD_TTL, header);
    }
    if let Some(content_type) = set.content_type {
        let header = HeaderValue::from_maybe_shared(content_type.as_bytes().clone());
        request.headers_mut().insert(CONTENT_TYPE, header.expect("a content type is a valid header value"));
    }

    // hyper omits Content-Length for an empty body. Set it explicitly so that proxies see that the PUT has a body.
    request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(set.value.len()));
    *request.body_mut() = set.value;
    Ok(OneKey::Direct(Outgoing { request, is_write: true }))
}

pub(crate) fn delete(delete: Delete<'_>) -> Result<OneKey, Error> {
    match direct(Method::DELETE, &delete.key, &delete.condition) {
        Some(request) => Ok(OneKey::Direct(Outgoing { request, is_write: true })),
        None => many(&Command::Delete(delete)).map(OneKey::Batch),
    }
}

/// Builds a batch request for any get, set, delete or transaction.
pub(crate) fn many(command: &Command<'_>) -> Result<Outgoing, Error> {
    let batch = body::encode_request(command, BATCH_FORMAT)?;
    Ok(post(Uri::from_static(batch.path), batch.body, writes(command)))
}

fn writes(command: &Command<'_>) -> bool {
    !matches!(command, Command::Get { .. } | Command::MultiGet { .. })
}

/// Builds the request for one page of a key listing.
pub(crate) fn page(options: &ListOptions, cursor: Option<&str>) -> Result<Outgoing, Error> {
    let ListOptions { prefix, limit, values, sorted, delimiter } = options;
    let url = match delimiter {
        None if !sorted => query::for_list(prefix, *limit, cursor, *values),
        _ => query::for_sorted_list(prefix, delimiter.as_deref(), *limit, cursor, *values),
    };
    check_prefix(prefix)?;
    Ok(reported(asking(Method::GET, url)))
}

/// Builds the request for the first page of a sorted listing that starts after a key.
pub(crate) fn page_after(options: &ListOptions, after: &Key<'_>) -> Result<Outgoing, Error> {
    let ListOptions { prefix, limit, values, delimiter, .. } = options;
    check_prefix(prefix)?;

    let mut url = query::for_sorted_list(prefix, delimiter.as_deref(), *limit, None, *values);
    url.push('&');
    query::push_key(&mut url, "after", after.as_bytes());
    Ok(reported(asking(Method::GET, url)))
}

/// Builds a request that deletes all keys starting with `prefix`. An empty prefix deletes every key.
pub(crate) fn delete_all(prefix: &[u8]) -> Result<Outgoing, Error> {
    check_prefix(prefix)?;
    let mut request = asking(Method::DELETE, query::for_deletion(prefix));
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    Ok(Outgoing { request, is_write: true })
}

/// Checks that `prefix` does not exceed the maximum key length.
pub(crate) fn check_prefix(prefix: &[u8]) -> Result<Key<'_>, Error> {
    Key::new(prefix).map_err(|_| Error::PrefixTooLong { prefix_bytes: prefix.len() })
}

/// Builds a request without a body. A query that is too long for a URL is moved to a header.
pub(crate) fn asking(method: Method, url: String) -> Request<Bytes> {
    let (url, query) = query::into_target(url);
    let mut request = bodiless(method, Uri::try_from(url).expect("paths and queries are percent-encoded"));
    request.headers_mut().extend(query);
    request
}

/// Builds a GET request for server information, such as statistics or health.
pub(crate) fn report(url: Uri) -> Outgoing {
    reported(bodiless(Method::GET, url))
}

fn reported(mut request: Request<Bytes>) -> Outgoing {
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    Outgoing { request, is_write: false }
}

/// Builds a POST request for an administrative action.
pub(crate) fn order(url: Uri) -> Outgoing {
    // The action does not modify any keys, so it is safe to resend.
    Outgoing { request: bodiless(Method::POST, url), is_write: false }
}

/// Builds a request to the key's own URL. Returns `None` if the key is too long for a URL or the condition cannot be
/// put in a header.
fn direct(method: Method, key: &Key<'_>, condition: &Condition) -> Option<Request<Bytes>> {
    let url = match path::form_for(key) {
        KeyForm::Path(url) | KeyForm::Base64(url) => Uri::try_from(url).expect("form_for gives a URL, or Body"),
        KeyForm::Body => return None,
    };

    let mut request = bodiless(method, url);
    if *condition != Condition::Always {
        request.headers_mut().extend([condition::to_header(condition)?]);
    }
    Some(request)
}

/// Builds a POST request with a CBOR body.
pub(crate) fn post(url: Uri, document: Vec<u8>, is_write: bool) -> Outgoing {
    let mut request = bodiless(Method::POST, url);
    let format = HeaderValue::from_static(BATCH_FORMAT.content_type());
    request.headers_mut().insert(CONTENT_TYPE, format.clone());
    request.headers_mut().insert(ACCEPT, format);
    *request.body_mut() = Bytes::from(document);
    Outgoing { request, is_write }
}

pub(crate) fn bodiless(method: Method, url: Uri) -> Request<Bytes> {
    let mut request = Request::new(Bytes::new());
    *request.method_mut() = method;
    *request.uri_mut() = url;
    request
}
