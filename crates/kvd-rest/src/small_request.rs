//! Reads a small request that has arrived completely, and writes the head of its response, as hyper would.
//!
//! The only framing that this module accepts is a single `Content-Length` of digits. It reports no errors: whatever is invalid,
//! large, streamed or merely unusual is left to hyper.

use std::mem::MaybeUninit;

use http::{Method, StatusCode, Version};
use httparse::Status;
use kvd_types::LARGE_BYTES;
use kvd_types::output::Output;

use super::headers::{Header, Headers};
use super::request::head::{LINES_MAX, RequestHead, Source};
use super::response::HeaderLines;

/// The longest head of a small request, in bytes. It is within the limits of every server configuration.
pub(crate) const HEAD_BYTES_MAX: usize = 8 << 10;

/// The result of parsing the start of a connection's input.
#[derive(Debug)]
pub enum Parsed<'a> {
    Complete(SmallRequest<'a>),
    /// More input may complete a small request.
    Incomplete,
    /// The input is for hyper.
    Other,
}

/// A request that is borrowed from a connection's input.
#[derive(Debug)]
pub struct SmallRequest<'a> {
    pub head: RequestHead<'a>,
    pub body: &'a [u8],
    /// The length of the head and the body.
    pub length: usize,
    /// Whether the input continues after the request.
    pub is_followed: bool,
    pub framing: Framing,
}

/// The properties of a request that determine how its response is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Framing {
    is_head: bool,
    is_http_10: bool,
    /// Whether the connection ends after the response.
    pub is_last: bool,
}

/// Parses the request at the start of `input`.
pub fn parse(input: &[u8]) -> Parsed<'_> {
    let mut lines = [const { MaybeUninit::uninit() }; LINES_MAX];
    let mut request = httparse::Request::new(&mut []);
    let head_len = match request.parse_with_uninit_headers(input, &mut lines) {
        Ok(Status::Complete(length)) if length <= HEAD_BYTES_MAX => length,
        Ok(Status::Partial) if input.len() < HEAD_BYTES_MAX => return Parsed::Incomplete,
        _ => return Parsed::Other,
    };

    let method = match request.method {
        Some("GET") => &Method::GET,
        Some("PUT") => &Method::PUT,
        Some("POST") => &Method::POST,
        Some("DELETE") => &Method::DELETE,
        Some("HEAD") => &Method::HEAD,
        _ => return Parsed::Other,
    };
    let Some((path, query)) = request.path.and_then(split_target) else { return Parsed::Other };

    let is_http_10 = request.version == Some(0);
    let headers = Headers::new(request.headers.len(), request.headers.iter().map(|line| (line.name, line.value)));
    let (Some(body_len), Some(is_last)) = (body_length(&headers), is_last(&headers, is_http_10)) else {
        return Parsed::Other;
    };

    let version = if is_http_10 { Version::HTTP_10 } else { Version::HTTP_11 };
    let head =
        RequestHead::routed(method, path, query, headers, Source::Bytes(&input[..head_len])).with_version(version);
    if head.endpoint.is_some_and(|endpoint| endpoint.is_streamed) || head.requested_wait().is_some() {
        return Parsed::Other;
    }

    let length = head_len + body_len;
    let Some(body) = input.get(head_len..length) else { return Parsed::Incomplete };
    let framing = Framing { is_head: matches!(*method, Method::HEAD), is_http_10, is_last };
    Parsed::Complete(SmallRequest { head, body, length, is_followed: length < input.len(), framing })
}

/// Splits a target into its path and query. A query with a `+` is unusual, because it must be rewritten.
fn split_target(target: &str) -> Option<(&str, Option<&str>)> {
    if !target.starts_with('/') {
        return None;
    }

    let (path, rest) = target.split_at(path_length(target.as_bytes()));
    if rest.is_empty() {
        return Some((path, None));
    }

    let query = rest.strip_prefix('?')?;
    query.bytes().all(|byte| in_path(byte) && byte != b'+').then_some((path, Some(query)))
}

/// Returns the number of bytes at the start of `text` that can be part of a path.
#[inline]
pub(crate) fn path_length(text: &[u8]) -> usize {
    // A fold has no branch for each byte.
    let is_valid = |chunk: &&[u8; 8]| chunk.iter().fold(true, |is_valid, byte| is_valid & in_path(*byte));
    let length = 8 * text.as_chunks().0.iter().take_while(is_valid).count();
    length + text[length..].iter().take_while(|byte| in_path(**byte)).count()
}

/// Returns whether RFC 3986 allows `byte` in a path, or it is one of the few others that clients leave unescaped.
#[inline]
fn in_path(byte: u8) -> bool {
    const IN_PATH: [bool; 256] = {
        let mut table = [false; 256];
        let mut byte = 0;
        while byte < 256 {
            table[byte] = (byte as u8).is_ascii_alphanumeric();
            byte += 1;
        }

        let others = b"-._~!$&'()*+,;=:@%/{}[]|";
        let mut index = 0;
        while index < others.len() {
            table[others[index] as usize] = true;
            index += 1;
        }
        table
    };
    IN_PATH[byte as usize]
}

/// Returns the length of the body, or `None` unless the headers are ordinary and the body is smaller than a large value.
fn body_length(headers: &Headers<'_>) -> Option<usize> {
    let unusual = [Header::TransferEncoding, Header::Expect, Header::Upgrade, Header::KvdQuery];
    if headers.contains_any(&unusual) || headers.has_repeated() {
        return None;
    }

    let Some(text) = headers.get(Header::ContentLength) else { return Some(0) };
    let add_digit = |length: usize, digit: &u8| {
        Some(length * 10 + char::from(*digit).to_digit(10)? as usize).filter(|length| *length < LARGE_BYTES)
    };
    if text == "" { None } else { text.as_bytes().iter().try_fold(0, add_digit) }
}

/// Returns whether the connection ends after the request, or `None` for an unusual `Connection` header.
fn is_last(headers: &Headers<'_>, is_http_10: bool) -> Option<bool> {
    match headers.get(Header::Connection) {
        None => Some(is_http_10),
        Some(option) if option == "keep-alive" || option == "Keep-Alive" => Some(false),
        Some(option) => option.as_bytes().eq_ignore_ascii_case(b"close").then_some(true),
    }
}

impl Framing {
    /// Writes the head of a response, and returns whether its body must follow. The response can make itself the last one.
    pub fn write_head(
        &mut self,
        status: StatusCode,
        headers: &HeaderLines,
        body_len: u64,
        date_line: &[u8],
        output: &mut Output,
    ) -> bool {
        match status {
            StatusCode::OK if !self.is_http_10 => output.extend(b"HTTP/1.1 200 OK\r\n"),
            StatusCode::NO_CONTENT if !self.is_http_10 => output.extend(b"HTTP/1.1 204 No Content\r\n"),
            StatusCode::CREATED if !self.is_http_10 => output.extend(b"HTTP/1.1 201 Created\r\n"),
            StatusCode::NOT_MODIFIED if !self.is_http_10 => output.extend(b"HTTP/1.1 304 Not Modified\r\n"),
            _ => {
                output.extend(if self.is_http_10 { b"HTTP/1.0 " } else { b"HTTP/1.1 " });
                output.extend(status.as_str().as_bytes());
                output.extend(b" ");
                output.extend(status.canonical_reason().unwrap_or_default().as_bytes());
                output.extend(b"\r\n");
            }
        }
        output.extend(headers.as_bytes());

        if headers.noted.closes {
            self.is_last = true;
        } else if self.is_last && !self.is_http_10 {
            output.extend(b"connection: close\r\n");
        } else if !self.is_last && self.is_http_10 {
            output.extend(b"connection: keep-alive\r\n");
        }

        let is_bodiless = matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        if !is_bodiless && !headers.noted.has_length && (body_len > 0 || !self.is_head) {
            output.extend(b"content-length: ");
            output.extend(itoa::Buffer::new().format(body_len).as_bytes());
            output.extend(b"\r\n");
        }
        if !headers.noted.has_date {
            output.extend(date_line);
        }

        output.extend(b"\r\n");
        !is_bodiless && !self.is_head
    }
}
