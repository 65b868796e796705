//! The fast path for PUT requests that only store a small value, optionally with a content type and a TTL. It parses a request
//! without building a header map. Any other request falls back to `request`, and so does one that has not arrived completely.

use std::mem::MaybeUninit;

use bytes::Bytes;
use httparse::Status;
use kvd_types::{ContentType, Set};

use super::origin::HostAllowlist;
use super::plain_get::{HEAD_BYTES_MAX, HEADERS_MAX, credentials, key_of};
use super::ttl;
use kvd_types::LARGE_BYTES;

/// Headers that force the slow path, because they affect the meaning, access checks or framing of a PUT. A test checks that
/// `request` ignores all headers that are neither listed here nor interpreted by this module.
const SLOW_PATH_HEADERS: [&str; 14] = [
    "content-encoding",
    "content-range",
    "expect",
    "if-match",
    "if-none-match",
    "if-range",
    "kvd-tx",
    "kvd-writer",
    "origin",
    "prefer",
    "range",
    "sec-fetch-site",
    "transfer-encoding",
    "upgrade",
];

/// A complete plain PUT.
#[derive(Debug)]
pub struct PlainPut<'b> {
    pub set: Set<'b>,
    /// The length of the request in bytes, including its body.
    pub length: usize,
    /// The value of the `Authorization` header.
    pub authorization: Option<&'b [u8]>,
}

/// Returns the request at the start of `input`, if it is a complete plain PUT.
pub fn read<'b>(input: &'b [u8], hosts: &HostAllowlist) -> Option<PlainPut<'b>> {
    if !input.starts_with(b"PUT /v1/keys/") {
        return None;
    }

    let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut []);
    let head_len = match request.parse_with_uninit_headers(input, &mut headers) {
        Ok(Status::Complete(length)) if length <= HEAD_BYTES_MAX => length,
        _ => return None,
    };
    let authorization = credentials(request.headers, &SLOW_PATH_HEADERS, hosts)?;

    let mut values = [None; 3];
    for header in request.headers.iter() {
        let is = |name: &&str| header.name.eq_ignore_ascii_case(name);
        if let Some(index) = ["content-length", "content-type", "kvd-ttl"].iter().position(is)
            && values[index].replace(header.value).is_some()
        {
            return None;
        }
    }
    let [body_len, content_type, ttl] = values;

    let body = input[head_len..].get(..small_length(body_len?)?)?;
    let mut set = Set::new(key_of(&request)?, Bytes::copy_from_slice(body));
    if let Some(text) = content_type.filter(|text| *text != ContentType::DEFAULT.as_bytes()) {
        set.content_type = Some(ContentType::new(text).ok()?);
    }
    if let Some(text) = ttl {
        set.ttl = ttl::parse(str::from_utf8(text).ok()?).ok()?;
    }
    Some(PlainPut { set, length: head_len + body.len(), authorization })
}

/// Parses a `Content-Length` that consists of digits only and is below the size of a large value.
fn small_length(text: &[u8]) -> Option<usize> {
    let add_digit = |length: usize, digit: &u8| {
        Some(length * 10 + char::from(*digit).to_digit(10)? as usize).filter(|length| *length < LARGE_BYTES)
    };
    if text.is_empty() { None } else { text.iter().try_fold(0, add_digit) }
}
