//! Decodes HTTP responses into the client's result types. The `client` module adds the server's address to a
//! [`ResponseError`] and converts it into an [`crate::Error`].

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use http::{HeaderMap, HeaderName, StatusCode};
use kvd_rest::body::{
    Format, Found, IncrementAnswer, ItemMeta, Message, MultiDeleteAnswer, MultiGetAnswer, MultiSetAnswer, OpResult,
    TransactionAnswer,
};
use kvd_rest::problem::Problem;
use kvd_types::{ContentType, Etag, Revision};

use crate::exchange::Incoming;

const KVD_REVISION: HeaderName = HeaderName::from_static("kvd-revision");
const KVD_STORE: HeaderName = HeaderName::from_static("kvd-store");
const KVD_TTL: HeaderName = HeaderName::from_static("kvd-ttl");

/// A stored value and its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Value {
    /// The value's ETag, size, TTL and content type.
    pub meta: ItemMeta,
    /// The contents of the value.
    pub bytes: Bytes,
}

/// The result of setting a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The ETag of the new value. `None` inside a transaction, because the write has no revision until it commits.
    pub etag: Option<Etag>,
    /// Whether the write created the key.
    pub created: bool,
}

/// The result of deleting a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// The revision of the delete or, if the key did not exist, the revision at which it was looked up.
    pub revision: Revision,
    /// Whether the key existed.
    pub found: bool,
}

/// The reason why a response did not yield a result.
#[derive(Debug)]
pub(crate) enum ResponseError {
    /// The server returned an error status.
    Refused { status: StatusCode, problem: Option<Problem> },
    /// The response does not follow kvd's protocol.
    NotUnderstood(String),
}

/// Decodes the response to a GET of a key.
pub(crate) fn value(answer: Incoming) -> Result<Option<Value>, ResponseError> {
    if is_missing(&answer) {
        return Ok(None);
    }
    let answer = successful(answer)?;
    let meta = meta(&answer.headers, answer.body.len() as u64)?;
    Ok(Some(Value { meta, bytes: answer.body }))
}

/// Decodes the response to a HEAD of a key.
pub(crate) fn head(answer: Incoming) -> Result<Option<ItemMeta>, ResponseError> {
    if is_missing(&answer) {
        return Ok(None);
    }
    let answer = successful(answer)?;
    let size = number(&answer.headers, CONTENT_LENGTH)?;
    meta(&answer.headers, size).map(Some)
}

/// Decodes the response to a PUT of a key.
pub(crate) fn written(answer: Incoming) -> Result<Written, ResponseError> {
    let answer = successful(answer)?;
    Ok(Written { etag: etag(&answer.headers)?, created: answer.status == StatusCode::CREATED })
}

/// Decodes the response to a DELETE of a key.
pub(crate) fn deleted(answer: Incoming) -> Result<Deleted, ResponseError> {
    let found = !is_missing(&answer);
    let headers = if found { successful(answer)?.headers } else { answer.headers };
    Ok(Deleted { revision: Revision(number(&headers, KVD_REVISION)?), found })
}

/// Decodes a response whose body is a JSON or CBOR document.
pub(crate) fn document<M: Message>(answer: Incoming) -> Result<M, ResponseError> {
    let answer = successful(answer)?;
    let format = format_of(&answer.headers).ok_or_else(|| no_kvd_answer("the body is neither JSON nor CBOR"))?;
    M::decode(format, &answer.body).map_err(|error| ResponseError::NotUnderstood(error.to_string()))
}

/// Decodes the body of a successful response from a route that offers only JSON.
pub(crate) fn json<T: serde::de::DeserializeOwned>(answer: Incoming) -> Result<T, ResponseError> {
    serde_json::from_slice(&successful(answer)?.body).map_err(|error| ResponseError::NotUnderstood(error.to_string()))
}

/// Checks that the response is that of a ready server. A web server that answers every path, as with a login page, is not.
pub(crate) fn readiness(answer: Incoming) -> Result<(), ResponseError> {
    let document = serde_json::from_slice::<serde_json::Value>(&successful(answer)?.body);
    if document.is_ok_and(|document| document["status"] == "ok") {
        return Ok(());
    }
    Err(no_kvd_answer("/readyz returned another page than a readiness report"))
}

/// Checks that the response has a success status, and discards its body.
pub(crate) fn success(answer: Incoming) -> Result<(), ResponseError> {
    successful(answer).map(drop)
}

/// Returns the revision in the `Kvd-Revision` header of a successful response.
pub(crate) fn of_revision(answer: Incoming) -> Result<Revision, ResponseError> {
    let headers = successful(answer)?.headers;
    revision(&headers).ok_or_else(|| no_kvd_answer("the Kvd-Revision header is missing or invalid"))
}

/// Decodes the response body, or returns `None` if the key does not exist.
pub(crate) fn document_if_found<M: Message>(answer: Incoming) -> Result<Option<M>, ResponseError> {
    if is_missing(&answer) { Ok(None) } else { document(answer).map(Some) }
}

/// Returns whether the requested key existed.
pub(crate) fn found(answer: Incoming) -> Result<bool, ResponseError> {
    if is_missing(&answer) { Ok(false) } else { successful(answer).map(|_| true) }
}

/// Returns the result of a transaction that has a single operation.
pub(crate) fn only_result(answer: Incoming) -> Result<OpResult<'static>, ResponseError> {
    let answer: TransactionAnswer<'static> = document(answer)?;
    answer.results.into_iter().next().ok_or_else(|| no_kvd_answer("the transaction result is missing"))
}

/// Decodes the result of an increment that was sent as a single-operation transaction.
pub(crate) fn incremented_of_batch(answer: Incoming) -> Result<IncrementAnswer<'static>, ResponseError> {
    match only_result(answer)? {
        OpResult::Incremented(answer) => Ok(answer),
        _ => Err(no_kvd_answer("expected the result of an increment")),
    }
}

/// Decodes the result of an append that was sent as a single-operation transaction.
pub(crate) fn appended_of_batch(answer: Incoming) -> Result<u64, ResponseError> {
    match only_result(answer)? {
        OpResult::Appended { size, .. } => Ok(size),
        _ => Err(no_kvd_answer("expected the result of an append")),
    }
}

/// Decodes the result of a TTL change that was sent as a single-operation transaction.
pub(crate) fn found_of_batch(answer: Incoming) -> Result<bool, ResponseError> {
    match only_result(answer)? {
        OpResult::Expired { found, .. } => Ok(found),
        _ => Err(no_kvd_answer("expected the result of a TTL change")),
    }
}

/// Returns the `Kvd-Revision` header. For a streamed response, this is the revision at which the stream starts.
pub(crate) fn revision(headers: &HeaderMap) -> Option<Revision> {
    number(headers, KVD_REVISION).ok().map(Revision)
}

/// Returns the epoch of the store that sent the response.
pub(crate) fn store(headers: &HeaderMap) -> Result<String, ResponseError> {
    let text = headers.get(KVD_STORE).and_then(|value| value.to_str().ok());
    text.map(str::to_owned).ok_or_else(|| no_kvd_answer("the Kvd-Store header is missing or invalid"))
}

/// Decodes the response to a multi-get of a single key.
pub(crate) fn value_of_batch(answer: Incoming) -> Result<Option<Value>, ResponseError> {
    let answer: MultiGetAnswer<'static> = document(answer)?;
    let item = answer.items.into_iter().next().ok_or_else(|| no_kvd_answer("the mget result has no items"))?;
    Ok(item.found.map(|Found { meta, value }| Value { meta, bytes: value }))
}

/// Decodes the response to a multi-set of a single key.
pub(crate) fn written_of_batch(answer: Incoming) -> Result<Written, ResponseError> {
    let answer: MultiSetAnswer<'static> = document(answer)?;
    let item = answer.items.first().ok_or_else(|| no_kvd_answer("the mset result has no items"))?;
    Ok(Written { etag: item.etag, created: answer.created == 1 })
}

/// Decodes the response to a multi-delete of a single key.
pub(crate) fn deleted_of_batch(answer: Incoming) -> Result<Deleted, ResponseError> {
    let answer: MultiDeleteAnswer = document(answer)?;
    Ok(Deleted { revision: answer.revision, found: answer.deleted == 1 })
}

/// Returns whether the response reports a missing key. A 404 without `Kvd-Revision` means an unknown route or a server
/// other than kvd.
pub(crate) fn is_missing(answer: &Incoming) -> bool {
    answer.status == StatusCode::NOT_FOUND && answer.headers.contains_key(KVD_REVISION)
}

pub(crate) fn successful(answer: Incoming) -> Result<Incoming, ResponseError> {
    if answer.status.is_success() {
        return Ok(answer);
    }

    let problem = problem(&answer);
    if problem.is_none() && answer.status == StatusCode::NOT_FOUND {
        // A 404 without problem details does not come from kvd, so it does not mean that the key is missing.
        return Err(no_kvd_answer("404 Not Found without problem details"));
    }
    Err(ResponseError::Refused { status: answer.status, problem })
}

/// Returns the problem details in an error response, if it has any.
pub(crate) fn problem(answer: &Incoming) -> Option<Problem> {
    format_of(&answer.headers).and_then(|format| Problem::decode(format, &answer.body).ok())
}

pub(crate) fn format_of(headers: &HeaderMap) -> Option<Format> {
    let media_type = headers.get(CONTENT_TYPE)?.to_str().ok()?.split(';').next()?.trim_ascii();
    match media_type {
        "application/json" | "application/problem+json" => Some(Format::Json),
        "application/cbor" => Some(Format::Cbor),
        _ => None,
    }
}

fn meta(headers: &HeaderMap, size: u64) -> Result<ItemMeta, ResponseError> {
    let content_type = match headers.get(CONTENT_TYPE).map(|value| value.as_bytes()) {
        None => None,
        Some(text) if text == ContentType::DEFAULT.as_bytes() => None,
        Some(text) => Some(ContentType::new(text).map_err(|error| ResponseError::NotUnderstood(error.to_string()))?),
    };
    Ok(ItemMeta { etag: etag(headers)?, size, ttl_ms: ttl_ms(headers)?, content_type })
}

/// Returns the remaining TTL in milliseconds, or `None` if the value does not expire.
fn ttl_ms(headers: &HeaderMap) -> Result<Option<u64>, ResponseError> {
    let Some(header) = headers.get(KVD_TTL) else { return Ok(None) };
    let ms = header.to_str().ok().and_then(|text| text.strip_suffix("ms")).and_then(|text| text.parse().ok());
    ms.map(Some).ok_or_else(|| no_kvd_answer("the Kvd-TTL header is invalid"))
}

/// Returns the ETag. Only a transaction's own uncommitted write lacks an ETag, and its revision is then 0.
fn etag(headers: &HeaderMap) -> Result<Option<Etag>, ResponseError> {
    let header = headers.get(ETAG);
    if header.is_none() && number(headers, KVD_REVISION).is_ok_and(|revision| revision == 0) {
        return Ok(None);
    }

    let text = header.and_then(|value| value.to_str().ok()).unwrap_or_default();
    let tag = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).and_then(|text| text.parse().ok());
    tag.map(Some).ok_or_else(|| no_kvd_answer("the ETag header is missing or invalid"))
}

fn number(headers: &HeaderMap, name: HeaderName) -> Result<u64, ResponseError> {
    let text = headers.get(&name).and_then(|value| value.to_str().ok());
    text.and_then(|text| text.parse().ok()).ok_or_else(|| {
        no_kvd_answer(&format!(
            "the {name} header is missing or \
         invalid"
        ))
    })
}

fn no_kvd_answer(reason: &str) -> ResponseError {
    ResponseError::NotUnderstood(reason.to_owned())
}
