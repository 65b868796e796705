//! Finds response boundaries and checks responses against an expected layout, without fully parsing them.

use anyhow::{Context, bail, ensure};
use memchr::memmem;

use super::request::DIGITS;

const HEAD_BYTES_MAX: usize = 8 << 10;

/// The expected layout of a response.
#[derive(Debug)]
pub(super) struct ExpectedResponse {
    /// The fixed prefix of the response.
    pub(super) start: Vec<u8>,
    pub(super) rest: Rest,
    /// Offset of the key digits in the first value, counted from the end of the prefix or HTTP headers.
    pub(super) value_at: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Rest {
    /// A fixed number of bytes after the prefix.
    Bytes(usize),
    /// HTTP headers and a body. If the body length is `None`, it is read from `Content-Length`.
    Body(Option<usize>),
}

impl ExpectedResponse {
    /// Returns the length of the response at the start of `bytes`, or `None` if more data is needed. Fails on an
    /// unexpected response.
    ///
    /// If `digits` is set, the value must belong to that key. If `is_new` is set, `Content-Length` is checked even when
    /// the length is known.
    #[inline]
    pub(super) fn measure(
        &self,
        bytes: &[u8],
        digits: Option<[u8; DIGITS]>,
        is_new: bool,
    ) -> anyhow::Result<Option<usize>> {
        let prefix_bytes = bytes.len().min(self.start.len());
        if bytes[..prefix_bytes] != self.start[..prefix_bytes] {
            return unexpected_response(bytes);
        }
        if prefix_bytes < self.start.len() {
            return Ok(None);
        }

        let (begin, length) = match self.rest {
            Rest::Bytes(rest) => (prefix_bytes, prefix_bytes + rest),
            Rest::Body(body) => {
                let Some(end) = memmem::find(bytes, b"\r\n\r\n") else {
                    ensure!(bytes.len() <= HEAD_BYTES_MAX, "the HTTP headers exceed {HEAD_BYTES_MAX} bytes");
                    return Ok(None);
                };
                let end = end + 4;
                let declared = if is_new || body.is_none() { body_bytes(&bytes[..end])? } else { body.unwrap_or(0) };
                ensure!(body.is_none_or(|body| body == declared), "unexpected body length: {declared} bytes");
                (end, end + declared)
            }
        };

        if let (Some(at), Some(digits)) = (self.value_at, digits) {
            let Some(found) = bytes.get(begin + at..begin + at + DIGITS) else { return Ok(None) };
            ensure!(found == digits, "received the value of another key: {}", String::from_utf8_lossy(found));
        }
        Ok(Some(length))
    }
}

#[cold]
pub(super) fn unexpected_response(bytes: &[u8]) -> anyhow::Result<Option<usize>> {
    bail!("unexpected response: {:?}", String::from_utf8_lossy(&bytes[..bytes.len().min(300)]))
}

fn body_bytes(head: &[u8]) -> anyhow::Result<usize> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    ensure!(response.parse(head)?.is_complete(), "incomplete HTTP headers");

    let length = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let Some(length) = length else {
        ensure!(response.code == Some(204), "the response has no Content-Length");
        return Ok(0);
    };
    std::str::from_utf8(length.value)?.parse().context("invalid Content-Length")
}
