//! Builds the requests whose URL has a verb before the key, such as `/v1/incr/a`, and the requests for interactive
//! transactions, watches, exports and imports.
//!
//! A key that is too long for a URL is sent in a header or in a single-operation transaction.

use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method, Uri};
use kvd_rest::body::{NoBatchForm, encode_begin, encode_rollback};
use kvd_rest::export::Export;
use kvd_rest::import::Import;
use kvd_rest::path::{self, KeyForm};
use kvd_rest::transaction::{self, Mode, TransactionId};
use kvd_rest::watch::Watch;
use kvd_rest::{condition, query, ttl};
use kvd_types::{Command, Condition, ExpiryCondition, Key, Modify, Revision, Rule, Ttl};

use crate::Error;
use crate::exchange::Outgoing;
use crate::request::{BATCH_FORMAT, OneKey, asking, bodiless, many, post};

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

pub(crate) fn increment(key: Key<'_>, by: i64) -> Result<OneKey, Error> {
    match on_key(Method::POST, path::form_below("incr", &key), &format!("?by={by}")) {
        Some(request) => Ok(OneKey::Direct(request)),
        None => modify(key, Rule::Increment { by }).map(OneKey::Batch),
    }
}

/// Builds a single-operation transaction that applies a read-modify-write rule to `key`.
pub(crate) fn modify(key: Key<'_>, rule: Rule) -> Result<Outgoing, Error> {
    many(&Command::Modify(Modify { key, rule, condition: Condition::Always }))
}

/// Builds a request that reads the TTL of `key`.
pub(crate) fn ttl(key: &Key<'_>) -> Outgoing {
    on_key(Method::GET, path::form_below("ttl", key), "").unwrap_or_else(|| in_header(Method::GET, "ttl", key, ""))
}

/// Builds a request that changes the TTL of `key`.
pub(crate) fn expire(key: Key<'_>, ttl: Ttl) -> Result<OneKey, Error> {
    let text = ttl::to_text(ttl).unwrap_or_default();
    match on_key(Method::PUT, path::form_below("ttl", &key), &format!("?ttl={text}")) {
        Some(request) => Ok(OneKey::Direct(request)),
        None => modify(key, Rule::Expire { ttl, only: ExpiryCondition::Always }).map(OneKey::Batch),
    }
}

/// Builds a request that reads the value of `key` at `revision`.
pub(crate) fn get_at(key: &Key<'_>, revision: Revision) -> Outgoing {
    let query = format!("?rev={revision}");
    on_key(Method::GET, path::form_for(key), &query).unwrap_or_else(|| in_header(Method::GET, "k", key, &query))
}

pub(crate) fn history(key: &Key<'_>) -> Outgoing {
    let form = path::form_below("history", key);
    on_key(Method::GET, form, "").unwrap_or_else(|| in_header(Method::GET, "history", key, ""))
}

/// Builds a request that restores the value that `key` had at revision `to`.
pub(crate) fn rollback(key: &Key<'_>, to: Revision) -> Outgoing {
    let form = path::form_below("rollback", key);
    let mut outgoing = on_key(Method::POST, form, "").unwrap_or_else(|| in_header(Method::POST, "rollback", key, ""));
    let format = HeaderValue::from_static(BATCH_FORMAT.content_type());
    outgoing.request.headers_mut().insert(CONTENT_TYPE, format);
    *outgoing.request.body_mut() = encode_rollback(to, BATCH_FORMAT).into();
    outgoing
}

/// Builds a request to the route `verb` for a key and a query of any length.
pub(crate) fn with_query(method: Method, verb: &str, key: &Key<'_>, query: &str) -> Outgoing {
    let mut outgoing =
        on_key(method.clone(), path::form_below(verb, key), "").unwrap_or_else(|| in_header(method, verb, key, ""));
    if !query.is_empty() {
        let (url, header) = query::into_target(format!("{}?{query}", outgoing.request.uri()));
        *outgoing.request.uri_mut() = url_of(url);
        outgoing.request.headers_mut().extend(header);
    }
    outgoing
}

/// Builds a request that changes the members of `key`. `body` is CBOR, or empty.
pub(crate) fn change(
    verb: &str,
    key: &Key<'_>,
    query: &str,
    body: Vec<u8>,
    condition: &Condition,
) -> Result<Outgoing, Error> {
    let mut outgoing = with_query(Method::POST, verb, key, query);
    let headers = outgoing.request.headers_mut();
    if *condition != Condition::Always {
        headers.extend([condition::to_header(condition).ok_or(NoBatchForm)?]);
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    *outgoing.request.body_mut() = body.into();
    Ok(outgoing)
}

/// Builds a request that begins a transaction. It does not count as a write.
pub(crate) fn begin(mode: Mode) -> Outgoing {
    post(Uri::from_static(transaction::PATH), encode_begin(mode, BATCH_FORMAT), false)
}

pub(crate) fn commit(id: TransactionId) -> Outgoing {
    let mut request = bodiless(Method::POST, url_of(format!("{}/{id}/commit", transaction::PATH)));
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    Outgoing { request, is_write: true }
}

/// Builds a request that aborts a transaction. It does not count as a write.
pub(crate) fn abandon(id: TransactionId) -> Outgoing {
    Outgoing { request: bodiless(Method::DELETE, url_of(format!("{}/{id}", transaction::PATH))), is_write: false }
}

/// Builds a watch request that resumes after `last_seen` if that is set, and otherwise starts at `from`.
/// `last_seen` must be a valid header value.
pub(crate) fn watch(watch: &Watch<'_>, last_seen: Option<&str>) -> Outgoing {
    let mut request = asking(Method::GET, watch.url());
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static("text/event-stream"));

    if let Some(id) = last_seen {
        request.headers_mut().insert(LAST_EVENT_ID, HeaderValue::from_str(id).expect("the caller has checked the ID"));
    }
    Outgoing { request, is_write: false }
}

pub(crate) fn export(export: &Export<'_>) -> Result<Outgoing, Error> {
    let mut request = asking(Method::GET, export.url());
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(export.format.sequence_type()));
    Ok(Outgoing { request, is_write: false })
}

/// Builds an import request without its body, which is streamed separately.
pub(crate) fn import(import: &Import) -> Outgoing {
    let mut request = bodiless(Method::POST, url_of(import.url()));
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(import.format.sequence_type()));
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    Outgoing { request, is_write: true }
}

/// Builds a request to the key's URL, or returns `None` if the key is too long for a URL.
fn on_key(method: Method, form: KeyForm, query: &str) -> Option<Outgoing> {
    let (KeyForm::Path(url) | KeyForm::Base64(url)) = form else { return None };
    let is_write = !matches!(method, Method::GET | Method::HEAD);
    let mut request = bodiless(method, url_of(url + query));
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    Some(Outgoing { request, is_write })
}

fn url_of(text: String) -> Uri {
    Uri::try_from(text).expect("the key and query are encoded and fit in a URL")
}

/// Builds a request that carries the key in a header, which works for keys of any length.
pub(crate) fn in_header(method: Method, verb: &str, key: &Key<'_>, query: &str) -> Outgoing {
    let (url, value) = path::form_in_header(verb, key);
    let mut outgoing = on_key(method, KeyForm::Base64(url), query).expect("the Base64 form always has a URL");
    let value = HeaderValue::try_from(value).expect("base64url is a valid header value");
    outgoing.request.headers_mut().insert(HeaderName::from_static(path::KVD_KEY), value);
    outgoing
}
