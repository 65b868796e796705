//! The body of an error response (RFC 9457). Clients always receive it as JSON, regardless of the request's format.

use std::borrow::Cow;

use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{HeaderValue, StatusCode};
use kvd_types::Key;
use serde::{Deserialize, Serialize};

use super::codec::{InvalidMessage, decode_untracked, encode};
use super::field::{Base64, EtagText, Plain, pair, present, unpair};
use super::{Format, Message};
use crate::database::shown;
use crate::header_lines::Response;
use crate::problem::{ItemProblem, LimitHit, Parts, Problem};

/// The prefix that turns an error code into a problem type URI.
const TYPE_PREFIX: &str = "urn:kvd:problem:";

/// The `Retry-After` value of 503 responses, in seconds.
const RETRY_AFTER_S: HeaderValue = HeaderValue::from_static("1");

#[derive(Serialize, Deserialize)]
struct ProblemWire<'a> {
    r#type: String,
    title: Cow<'a, str>,
    status: u16,
    code: Cow<'a, str>,
    retryable: bool,
    detail: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_id: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit_name: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    actual: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    items_done: Option<u64>,
    #[serde(borrow, default, skip_serializing_if = "Vec::is_empty")]
    errors: Vec<ItemWire<'a>>,
}

#[derive(Serialize, Deserialize)]
struct ItemWire<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pointer: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    db: Option<u8>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Plain<'a>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key_b64: Option<Base64<'a>>,
    /// The key's current entity tag, or `null` if the key does not exist.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    have: Option<Option<EtagText>>,
}

/// Encodes an error body.
fn encode_problem(problem: &Parts, format: Format, request_id: Option<&str>) -> Vec<u8> {
    encode(
        format,
        &ProblemWire {
            r#type: [TYPE_PREFIX, &problem.code].concat(),
            title: Cow::Borrowed(&problem.title),
            status: problem.status.as_u16(),
            code: Cow::Borrowed(&problem.code),
            retryable: problem.retryable,
            detail: Cow::Borrowed(&problem.detail),
            error: problem.has_error_field.then_some(Cow::Borrowed(&*problem.detail)),
            request_id: request_id.map(Cow::Borrowed),
            limit_name: problem.limit.as_ref().map(|limit| Cow::Borrowed(&*limit.name)),
            limit: problem.limit.as_ref().map(|limit| limit.max),
            actual: problem.limit.as_ref().and_then(|limit| limit.actual),
            items_done: problem.items_done,
            errors: problem.errors.iter().map(|item| ItemWire::new(item, format)).collect(),
        },
    )
}

impl Problem {
    /// Builds the HTTP response. It also works for HEAD, because the HTTP server drops the body and keeps its length.
    pub fn respond(&self, request_id: &str) -> http::Response<Bytes> {
        self.to_response(request_id).into()
    }

    /// Works like [`Problem::respond`], with the server's type for responses.
    #[doc(hidden)]
    pub fn to_response(&self, request_id: &str) -> Response {
        let parts = self.parts();
        let mut response = Response::new(parts.status, encode_problem(parts, Format::Json, Some(request_id)).into());

        response.headers.push_lines("content-type: application/problem+json\r\nx-content-type-options: nosniff\r\n");
        if parts.status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers.append(&RETRY_AFTER, &RETRY_AFTER_S);
        }
        for (name, value) in &parts.headers {
            response.headers.append(name, value);
        }
        response
    }
}

impl Message for Problem {
    fn encode(&self, format: Format, _base64: bool) -> Vec<u8> {
        encode_problem(self.parts(), format, self.request_id())
    }

    #[inline]
    fn decode(format: Format, body: &[u8]) -> Result<Self, InvalidMessage> {
        let wire: ProblemWire<'_> = decode_untracked(format, body)?;
        let status =
            StatusCode::from_u16(wire.status).map_err(|why| InvalidMessage::invalid("#/status", why.to_string()))?;
        let into_owned = |text: Cow<'_, str>| Cow::Owned(text.into_owned());
        let limit = match (wire.limit_name, wire.limit) {
            (Some(name), Some(max)) => Some(LimitHit { name: into_owned(name), max, actual: wire.actual }),
            _ => None,
        };

        Ok(Problem::from_parts(Parts {
            status,
            code: into_owned(wire.code),
            title: into_owned(wire.title),
            retryable: wire.retryable,
            detail: into_owned(wire.detail),
            request_id: wire.request_id.map(Cow::into_owned),
            limit,
            items_done: wire.items_done,
            errors: wire.errors.into_iter().map(ItemWire::into_problem).collect::<Result<_, _>>()?,
            has_error_field: wire.error.is_some(),
            headers: Vec::new(),
        }))
    }
}

impl<'a> ItemWire<'a> {
    fn new(item: &'a ItemProblem, format: Format) -> ItemWire<'a> {
        let (key, key_b64) = item.key.as_ref().map(|key| pair(key.as_bytes(), format, false)).unwrap_or_default();
        ItemWire {
            pointer: item.pointer.as_deref().map(Cow::Borrowed),
            detail: item.detail.as_deref().map(Cow::Borrowed),
            db: item.key.as_ref().map(Key::database).and_then(shown),
            key,
            key_b64,
            have: item.have.map(|have| have.map(EtagText)),
        }
    }

    fn into_problem(self) -> Result<ItemProblem, InvalidMessage> {
        let key = unpair((self.key, self.key_b64)).map(|bytes| Key::new(bytes.into_owned())).transpose();
        Ok(ItemProblem {
            pointer: self.pointer.map(Cow::into_owned),
            detail: self.detail.map(Cow::into_owned),
            key: key.map_err(|why| InvalidMessage::invalid("#/errors", why.to_string()))?,
            have: self.have.map(|have| have.map(|EtagText(tag)| tag)),
        })
    }
}
