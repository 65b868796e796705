//! Error responses in the RFC 9457 problem+json format. The server creates them, and the client decodes them.

use std::borrow::Cow;

use http::header::{ACCEPT_ENCODING, ALLOW, CONNECTION, CONTENT_RANGE, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use kvd_types::{Etag, Key, Limit, LimitExceeded, Revision};

use super::code::{
    BAD_CONFIGURATION, BEHIND, BUSY, CLOSED, COMMAND_FAILED, Code, DISK_FULL_NOT_READY, FORBIDDEN, INTERNAL,
    INVALID_ITEM, JOURNAL_FAILED, LIMIT_EXCEEDED, LOADING, MALFORMED_BODY, MEMBERS_UNCHANGED, MEMORY_FULL,
    METHOD_NOT_ALLOWED, NO_LEADER, NO_SNAPSHOT, NOT_FOUND, OUTCOME_UNKNOWN, PAGE_LIMIT_EXCEEDED, RANGE_NOT_SATISFIABLE,
    REQUEST_TIMEOUT, SNAPSHOT_TOO_OLD, TLS_REQUIRED, TOO_MANY_TRANSACTIONS, TRANSACTION_ENDED, TX_BUSY,
    UNAUTHENTICATED, UNEXPECTED_BODY, UNHEALTHY, UNSUPPORTED, UNSUPPORTED_MEDIA_TYPE,
};
use super::store::KVD_REVISION;

/// An error response (RFC 9457 problem details).
#[derive(Clone, Debug, PartialEq, Eq)]
// Boxed to keep `Result<T, Problem>` small.
pub struct Problem(Box<Parts>);

/// The body fields and extra headers of a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Parts {
    pub(super) status: StatusCode,
    pub(super) code: Cow<'static, str>,
    pub(super) title: Cow<'static, str>,
    pub(super) retryable: bool,
    pub(super) detail: Cow<'static, str>,
    pub(super) request_id: Option<String>,
    pub(super) limit: Option<LimitHit>,
    /// The number of items that a failed import processed.
    pub(super) items_done: Option<u64>,
    pub(super) errors: Vec<ItemProblem>,
    /// Whether the body repeats the detail in the field `error`.
    pub(super) has_error_field: bool,
    /// Extra response headers. They are not part of the body, so a decoded problem has none.
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
}

/// A limit that a request exceeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitHit {
    /// The limit's name in the configuration and in `/v1/info`.
    pub name: Cow<'static, str>,
    /// The maximum allowed value.
    pub max: u64,
    /// The actual value, or `None` if the request was rejected before its size was known.
    pub actual: Option<u64>,
}

/// The part of a request that caused an error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ItemProblem {
    /// A JSON pointer into the request body, as a URI fragment such as `#/items/1`. It is `None` if the key is in the
    /// URL.
    pub pointer: Option<String>,
    /// Additional detail about this item.
    pub detail: Option<String>,
    /// The key that caused the error.
    pub key: Option<Key<'static>>,
    /// For a failed condition, the key's current entity tag, or `Some(None)` if the key does not exist.
    pub have: Option<Option<Etag>>,
}

/// Formats the ID of a worker's failed request. `prefix` must be unique to the worker, across servers and restarts. Every cache
/// miss needs an ID, so this function avoids `std::fmt`.
pub fn request_id(prefix: &str, number: u64) -> String {
    [prefix, itoa::Buffer::new().format(number)].concat()
}

impl Problem {
    pub(crate) fn new(code: &'static Code, detail: impl Into<Cow<'static, str>>) -> Problem {
        Problem(Box::new(Parts {
            status: code.status,
            code: Cow::Borrowed(code.name),
            title: Cow::Borrowed(code.title),
            retryable: code.retryable,
            detail: detail.into(),
            request_id: None,
            limit: None,
            items_done: None,
            errors: Vec::new(),
            has_error_field: false,
            headers: Vec::new(),
        }))
    }

    pub(super) fn from_parts(parts: Parts) -> Problem {
        Problem(Box::new(parts))
    }

    pub(super) fn parts(&self) -> &Parts {
        &self.0
    }

    pub(crate) fn with_errors(mut self, errors: Vec<ItemProblem>) -> Problem {
        self.0.errors = errors;
        self
    }

    /// Replaces the detail message.
    pub fn with_detail(mut self, detail: impl Into<Cow<'static, str>>) -> Problem {
        self.0.detail = detail.into();
        self
    }

    /// Repeats the detail in the field `error`, which is the only one that Upstash's clients read.
    pub fn with_error_field(mut self) -> Problem {
        self.0.has_error_field = true;
        self
    }

    fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Problem {
        self.0.headers.push((name, value));
        self
    }

    /// Returns a 401 error. It closes the connection, so that any remaining body is not read.
    pub(crate) fn unauthenticated(detail: &'static str) -> Problem {
        // Basic authentication is accepted but not advertised, because browsers would prompt for credentials and then
        // send them with every request.
        Problem::new(UNAUTHENTICATED, detail)
            .with_header(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
            .with_header(CONNECTION, HeaderValue::from_static("close"))
    }

    /// Returns the 400 error for plain HTTP on a TLS port.
    pub fn tls_required() -> Problem {
        Problem::new(TLS_REQUIRED, "this port requires TLS: use https:// at the start of the URL")
            .with_header(CONNECTION, HeaderValue::from_static("close"))
    }

    /// Returns the 401 error for an unknown or expired token.
    pub fn wrong_token() -> Problem {
        Problem::unauthenticated("invalid token: the secret is wrong, or the token was revoked or has expired")
    }

    /// Returns the 403 error for an authenticated client that lacks a permission.
    pub fn forbidden(detail: String) -> Problem {
        Problem::new(FORBIDDEN, detail)
    }

    /// Replaces the detail with the generic title, to hide it from unauthenticated clients.
    pub fn for_stranger(self) -> Problem {
        let title = self.0.title.clone();
        self.with_detail(title)
    }

    /// Returns the 404 error for a key that does not exist at the current `revision`.
    pub(crate) fn missing_key(revision: Revision) -> Problem {
        Problem::new(NOT_FOUND, "no such key").with_header(KVD_REVISION, HeaderValue::from(revision.0))
    }

    /// Returns the 404 error for a key that did not exist at the requested `revision`.
    pub(crate) fn missing_then(revision: Revision) -> Problem {
        Problem::new(NOT_FOUND, format!("the key had no value at revision {revision}"))
            .with_header(KVD_REVISION, HeaderValue::from(revision.0))
    }

    /// Returns the 404 error for a key that has no retained versions at `revision`.
    pub(crate) fn no_history(revision: Revision) -> Problem {
        Problem::new(NOT_FOUND, "no history for this key: it never existed, or its versions are no longer retained")
            .with_header(KVD_REVISION, HeaderValue::from(revision.0))
    }

    /// Returns a 405 error that lists the allowed methods.
    pub(crate) fn method_not_allowed(allowed: &[Method]) -> Problem {
        let list = allowed.iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
        let value = HeaderValue::try_from(&list).expect("method names are valid header values");
        Problem::new(METHOD_NOT_ALLOWED, format!("this route supports only {list}")).with_header(ALLOW, value)
    }

    /// Returns the 400 error for a body on a route that accepts none.
    pub fn unexpected_body(method: &Method) -> Problem {
        Problem::new(UNEXPECTED_BODY, format!("{method} on this route does not accept a body"))
    }

    /// Returns the 415 error for a body with a content encoding.
    pub(crate) fn encoded_body() -> Problem {
        Problem::new(
            UNSUPPORTED_MEDIA_TYPE,
            "encoded bodies are not supported; send the body without \
             Content-Encoding",
        )
        .with_header(ACCEPT_ENCODING, HeaderValue::from_static("identity"))
    }

    /// Returns a 416 error that reports the length of the value.
    pub(crate) fn range_not_satisfiable(len: usize) -> Problem {
        let value = HeaderValue::try_from(format!("bytes */{len}")).expect("a number is ASCII");
        Problem::new(RANGE_NOT_SATISFIABLE, format!("the range is outside the value, which has {len} bytes"))
            .with_header(CONTENT_RANGE, value)
    }

    /// Returns the 422 error for a well-formed body that does not match the route's schema.
    pub(crate) fn invalid_item(pointer: impl Into<String>, detail: impl Into<Cow<'static, str>>) -> Problem {
        let error = ItemProblem { pointer: Some(pointer.into()), ..ItemProblem::default() };
        Problem::new(INVALID_ITEM, detail).with_errors(vec![error])
    }

    /// Returns the 400 error for a truncated body or invalid chunked encoding.
    pub fn incomplete_body() -> Problem {
        Problem::new(MALFORMED_BODY, "the request body is incomplete")
    }

    /// Returns the 400 error for a Redis command or transaction that has failed with the error reply `message`.
    pub fn command_failed(message: String) -> Problem {
        Problem::new(COMMAND_FAILED, message)
    }

    /// Returns the 410 error for a watch that requests commits that are no longer retained.
    pub fn commits_not_kept(detail: String) -> Problem {
        Problem::new(SNAPSHOT_TOO_OLD, detail)
    }

    /// Returns the 408 error for a body that did not arrive in time.
    pub fn request_timeout() -> Problem {
        Problem::new(REQUEST_TIMEOUT, "timed out waiting for the request body")
    }

    /// Returns the 503 error for an attempt that the clients' budget has refused. The server normally waits and repeats it.
    pub fn busy() -> Problem {
        Problem::new(BUSY, "other requests are using the server's memory; nothing was changed")
    }

    /// Returns a non-retryable 507 error for data that would not fit even in an empty store.
    pub(crate) fn never_fits(detail: String) -> Problem {
        let mut problem = Problem::new(MEMORY_FULL, detail);
        problem.0.retryable = false;
        problem
    }

    /// Returns the 507 error for a body larger than the memory budget for all bodies. `bytes` is its length, if known.
    pub fn body_without_room(bytes: Option<u64>, max: usize) -> Problem {
        let bytes = bytes.map_or("too many bytes".to_owned(), |bytes| format!("{bytes} bytes"));
        let detail = format!(
            "the request body has {bytes}: a request body can use at most {max} bytes of memory; \
             nothing was changed. Send less data at once, or raise limits.inbound_bytes_max or memory.max. Request \
             bodies are limited to memory.max, or to half of it with eviction enabled"
        );
        Problem::never_fits(detail)
    }

    /// Returns the 507 error for a request whose body, intermediate results or response do not fit beside the stored data.
    pub fn request_without_room(needed_bytes: usize, free_bytes: usize) -> Problem {
        let detail = format!(
            "the request needs at least {needed_bytes} bytes of memory while it runs, but the process can use only \
             {free_bytes} more; nothing was changed. Split the request into smaller ones, or raise memory.max"
        );
        Problem::new(MEMORY_FULL, detail)
    }

    /// Returns the 507 error for an import item that exceeds the memory budget.
    pub fn item_without_room(max: usize) -> Problem {
        let detail = format!(
            "the next item in the file is larger than the {max} bytes of memory available for it, and was not \
             stored. The item size is limited by both limits.inbound_bytes_max and memory.max; raise them"
        );
        Problem::never_fits(detail)
    }

    /// Returns the 422 error for an existing collection that `mode=insert` would skip, although it appears to be truncated.
    pub fn truncated_collection(name: &str, length: u64) -> Problem {
        let detail = format!(
            "the existing key `{name}` has only {length} members, exactly as an interrupted import of this file would leave \
             it. Delete the key to import it whole, or skip one more item to keep it"
        );
        Problem::new(INVALID_ITEM, detail)
    }

    /// Returns the 503 error for a server that is still starting. `progress` describes the progress of the startup.
    pub fn loading(progress: impl Into<Cow<'static, str>>) -> Problem {
        Problem::new(LOADING, progress)
    }

    /// Returns the 503 error for a request that was not executed because the cluster has no leader.
    pub fn no_leader() -> Problem {
        let detail = "the cluster has no leader: electing one requires a majority of the members. The request was not \
             executed; try again";
        Problem::new(NO_LEADER, detail)
    }

    /// Returns the 503 error for a local read on a member that has not applied `revision` yet.
    pub fn behind(revision: Revision) -> Problem {
        let detail = format!("this member has not reached revision {revision} yet; try again, or use another member");
        Problem::new(BEHIND, detail)
    }

    /// Returns the 503 readiness error for a member that cannot serve requests or is stuck.
    pub fn unhealthy(reason: String) -> Problem {
        Problem::new(UNHEALTHY, reason)
    }

    /// Returns whether this is a `no-leader` error, which guarantees that the request was not executed.
    pub fn is_no_leader(&self) -> bool {
        self.code() == NO_LEADER.name
    }

    /// Returns the 409 error for a rejected membership change or leadership transfer.
    pub fn members_unchanged(why: String) -> Problem {
        Problem::new(MEMBERS_UNCHANGED, why)
    }

    /// Returns the 503 error for a failed journal write.
    pub fn journal_failed(reason: String) -> Problem {
        Problem::new(JOURNAL_FAILED, reason)
    }

    /// Returns the 503 error for a failed snapshot.
    pub fn no_snapshot(reason: String) -> Problem {
        Problem::new(NO_SNAPSHOT, reason)
    }

    /// Returns the 503 readiness error for a full disk, which blocks writes. `reason` says how much space is needed, if
    /// known.
    pub fn no_room(reason: Option<String>) -> Problem {
        let detail = reason.map_or("not enough disk space for the journal; free some space".into(), Cow::Owned);
        Problem::new(DISK_FULL_NOT_READY, detail)
    }

    /// Returns the 503 readiness error for a journal that cannot be written for lack of file descriptors or memory.
    pub fn shortage(reason: String) -> Problem {
        Problem::new(BUSY, reason)
    }

    /// Returns the 503 error for a write whose outcome is unknown because the disk failed before it was acknowledged.
    pub fn outcome_unknown() -> Problem {
        Problem::new(OUTCOME_UNKNOWN, kvd_types::Error::OutcomeUnknown.to_string())
    }

    /// Returns the 409 error for concurrent requests in one transaction.
    pub fn transaction_busy() -> Problem {
        Problem::new(TX_BUSY, "the transaction is executing another request; send one request at a time")
    }

    /// Returns the 410 error for a transaction that is unknown or has ended.
    pub fn transaction_ended() -> Problem {
        let detail = "no open transaction has this ID: it was not started on this server, has ended, was idle for \
             too long, or was open for too long; begin a new transaction";
        Problem::new(TRANSACTION_ENDED, detail)
    }

    /// Returns the 429 error for open transactions that have reached their memory limit.
    pub fn transactions_full(exceeded: LimitExceeded) -> Problem {
        let detail = format!(
            "{exceeded}: open transactions use too much memory; commit or abort one, or try again \
             later"
        );
        let limit = Problem::from(exceeded).0.limit.take();
        let mut problem = Problem::new(TOO_MANY_TRANSACTIONS, detail);
        problem.0.limit = limit;
        problem
    }

    /// Prefixes the detail with the work that was completed before the error.
    pub fn after(mut self, what_was_done: &str) -> Problem {
        self.0.detail = format!("after {what_was_done}: {}", self.0.detail).into();
        self
    }

    /// Records how many items an import processed before the error, and how to resume it.
    pub fn after_items(mut self, items: u64) -> Problem {
        if items > 0 {
            let detail = std::mem::take(&mut self.0.detail);
            self.0.detail =
                format!("{detail}; items processed before the error: {items}; resume with skip={items}").into();
        }
        self.0.items_done = Some(items);
        self
    }

    /// Returns the 400 error for a request that needs a data directory on an in-memory server.
    pub fn in_memory() -> Problem {
        Problem::new(UNSUPPORTED, "this server keeps its data in memory only: it has no data directory to write to")
    }

    /// Returns the 422 error for a reload that found an invalid configuration.
    pub fn bad_configuration(why: String) -> Problem {
        Problem::new(BAD_CONFIGURATION, why)
    }

    /// Returns the 503 error for a server that is shutting down.
    pub fn stopping() -> Problem {
        Problem::new(CLOSED, "the server is stopping")
    }

    /// Returns the 500 error for a bug in the server.
    pub fn internal() -> Problem {
        Problem::new(INTERNAL, "the server failed to process this request; see its log for details")
    }

    /// Returns the HTTP status.
    pub fn status(&self) -> StatusCode {
        self.0.status
    }

    /// Returns the stable error code, such as `not-found`.
    pub fn code(&self) -> &str {
        &self.0.code
    }

    /// Returns the human-readable error message.
    pub fn detail(&self) -> &str {
        &self.0.detail
    }

    /// Returns whether the same request may succeed if it is retried later.
    pub fn is_retryable(&self) -> bool {
        self.0.retryable
    }

    /// Returns the unique ID of the request. It is set only on a problem decoded from a response.
    pub fn request_id(&self) -> Option<&str> {
        self.0.request_id.as_deref()
    }

    /// Returns the limit that was exceeded, if any.
    pub fn limit(&self) -> Option<&LimitHit> {
        self.0.limit.as_ref()
    }

    /// Returns the number of items that a failed import processed.
    pub fn items_done(&self) -> Option<u64> {
        self.0.items_done
    }

    /// Returns the parts of the request that caused the error, if they are known.
    pub fn errors(&self) -> &[ItemProblem] {
        &self.0.errors
    }
}

impl From<LimitExceeded> for Problem {
    /// Converts to a 413 error, or to 400 if the limit is the page size of a list.
    fn from(exceeded: LimitExceeded) -> Problem {
        let code = if exceeded.limit == Limit::ListItems { PAGE_LIMIT_EXCEEDED } else { LIMIT_EXCEEDED };
        let mut problem = Problem::new(code, format!("{exceeded}; {}", exceeded.limit.advice()));
        let LimitExceeded { limit, max, actual, item: _ } = exceeded;
        problem.0.limit = Some(LimitHit { name: Cow::Borrowed(limit.name()), max, actual });
        problem
    }
}
