//! Requests whose URL names a verb before the key (`/v1/incr/a`), and those of interactive transactions, watches and files.
//! Where a key is too long for a URL, a transaction of one operation does the same, or the key stands in a header. Does no I/O.

use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method, Uri};
use kvd_types::{Command, Condition, ExpiryCondition, Key, Modify, Revision, Rule, Ttl};
use kvd_wire::rest::body::{encode_begin, encode_rollback};
use kvd_wire::rest::export::Export;
use kvd_wire::rest::import::Import;
use kvd_wire::rest::path::{self, KeyForm};
use kvd_wire::rest::transaction::{self, Mode, TransactionId};
use kvd_wire::rest::ttl;
use kvd_wire::rest::watch::{Filter, Watch};

use crate::Error;
use crate::request::{BATCH_FORMAT, OneKey, asking, bodiless, check_prefix, many, post};
use crate::transport::Outgoing;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Something to be added to a decimal value.
pub(crate) fn increment(key: Key<'_>, by: i64) -> Result<OneKey, Error> {
    match on_key(Method::POST, path::form_below("incr", &key), &format!("?by={by}")) {
        Some(request) => Ok(OneKey::Direct(request)),
        None => modify(key, Rule::Increment { by }).map(OneKey::Batch),
    }
}

/// A change of a key that follows from what it holds, as a transaction.
pub(crate) fn modify(key: Key<'_>, rule: Rule) -> Result<Outgoing, Error> {
    many(&Command::Modify(Modify { key, rule, condition: Condition::Always }))
}

/// When a key goes by itself.
pub(crate) fn ttl(key: &Key<'_>) -> Outgoing {
    on_key(Method::GET, path::form_below("ttl", key), "").unwrap_or_else(|| in_header(Method::GET, "ttl", key, ""))
}

/// Another expiry for a key.
pub(crate) fn expire(key: Key<'_>, ttl: Ttl) -> Result<OneKey, Error> {
    let text = ttl::to_text(ttl).unwrap_or_default();
    match on_key(Method::PUT, path::form_below("ttl", &key), &format!("?ttl={text}")) {
        Some(request) => Ok(OneKey::Direct(request)),
        None => modify(key, Rule::Expire { ttl, only: ExpiryCondition::Always }).map(OneKey::Batch),
    }
}

/// What a key held at a revision.
pub(crate) fn get_at(key: &Key<'_>, revision: Revision) -> Outgoing {
    let query = format!("?rev={revision}");
    on_key(Method::GET, path::form_for(key), &query).unwrap_or_else(|| in_header(Method::GET, "k", key, &query))
}

/// The versions of a key.
pub(crate) fn history(key: &Key<'_>) -> Outgoing {
    let form = path::form_below("history", key);
    on_key(Method::GET, form, "").unwrap_or_else(|| in_header(Method::GET, "history", key, ""))
}

/// An old version of a key to become its newest.
pub(crate) fn rollback(key: &Key<'_>, to: Revision) -> Outgoing {
    let form = path::form_below("rollback", key);
    let mut outgoing = on_key(Method::POST, form, "").unwrap_or_else(|| in_header(Method::POST, "rollback", key, ""));
    let format = HeaderValue::from_static(BATCH_FORMAT.content_type());
    outgoing.request.headers_mut().insert(CONTENT_TYPE, format);
    *outgoing.request.body_mut() = encode_rollback(to, BATCH_FORMAT).into();
    outgoing
}

/// A transaction to begin. Nothing of the data changes by that.
pub(crate) fn begin(mode: Mode) -> Outgoing {
    post(Uri::from_static(transaction::PATH), encode_begin(mode, BATCH_FORMAT), false)
}

/// A transaction to be committed.
pub(crate) fn commit(id: TransactionId) -> Outgoing {
    let mut request = bodiless(Method::POST, url_of(format!("{}/{id}/commit", transaction::PATH)));
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    Outgoing { request, is_write: true }
}

/// A transaction to end without a trace. Nothing of the data changes by that.
pub(crate) fn abandon(id: TransactionId) -> Outgoing {
    Outgoing { request: bodiless(Method::DELETE, url_of(format!("{}/{id}", transaction::PATH))), is_write: false }
}

/// Changes as they happen, from a revision on or behind the last one seen.
pub(crate) fn watch(prefix: &[u8], from: Option<Revision>, last_seen: Option<HeaderValue>) -> Result<Outgoing, Error> {
    let filter = Filter::Prefix(check_prefix(prefix)?);
    let watch = Watch { filter, from: from.filter(|_| last_seen.is_none()), base64: false };
    let mut request = asking(Method::GET, watch.url());
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static("text/event-stream"));
    if let Some(id) = last_seen {
        request.headers_mut().insert(LAST_EVENT_ID, id);
    }
    Ok(Outgoing { request, is_write: false })
}

/// All keys as a file.
pub(crate) fn export(export: &Export<'_>) -> Result<Outgoing, Error> {
    let mut request = asking(Method::GET, export.url());
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(export.format.sequence_type()));
    Ok(Outgoing { request, is_write: false })
}

/// A file of keys to be set, without the file.
pub(crate) fn import(import: &Import) -> Outgoing {
    let mut request = bodiless(Method::POST, url_of(import.url()));
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(import.format.sequence_type()));
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    Outgoing { request, is_write: true }
}

/// A request on the key's URL; none where the key is too long for one.
fn on_key(method: Method, form: KeyForm, query: &str) -> Option<Outgoing> {
    let (KeyForm::Path(url) | KeyForm::Base64(url)) = form else { return None };
    let is_write = !matches!(method, Method::GET | Method::HEAD);
    let mut request = bodiless(method, url_of(url + query));
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static(BATCH_FORMAT.content_type()));
    Some(Outgoing { request, is_write })
}

fn url_of(text: String) -> Uri {
    Uri::try_from(text).expect("a key that fits a URL leaves room for a query, and both are encoded")
}

/// The same for a key of any length.
fn in_header(method: Method, verb: &str, key: &Key<'_>, query: &str) -> Outgoing {
    let (url, value) = path::form_in_header(verb, key);
    let mut outgoing = on_key(method, KeyForm::Base64(url), query).expect("it has a URL");
    let value = HeaderValue::try_from(value).expect("base64url is letters and digits");
    outgoing.request.headers_mut().insert(HeaderName::from_static(path::KVD_KEY), value);
    outgoing
}
