//! A response whose headers are kept as the lines of HTTP/1.1. Building a header map would cost more than most requests.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use kvd_types::{Etag, Revision};

use crate::etag::{epoch_text, write_etag};

/// Enough space for the headers of a value.
const CAPACITY: usize = 384;

/// An HTTP response. The server adds `Date`, and `Content-Length` unless the response has one.
#[derive(Debug)]
pub struct Response<B = Bytes> {
    pub status: StatusCode,
    pub headers: HeaderLines,
    pub body: B,
}

/// Header lines such as `vary: accept\r\n`, with names in lower case.
pub struct HeaderLines {
    text: Vec<u8>,
    pub(crate) noted: Noted,
}

/// The headers that later steps would otherwise have to search for.
#[derive(Default)]
pub(crate) struct Noted {
    pub(crate) has_cache_control: bool,
    pub(crate) has_date: bool,
    pub(crate) has_length: bool,
    /// Whether there is a `Connection` header. Responses use it only to close the connection.
    pub(crate) closes: bool,
}

impl<B> Response<B> {
    #[inline]
    pub fn new(status: StatusCode, body: B) -> Response<B> {
        Response { status, headers: HeaderLines::default(), body }
    }

    #[inline]
    pub fn map<C>(self, convert: impl FnOnce(B) -> C) -> Response<C> {
        Response { status: self.status, headers: self.headers, body: convert(self.body) }
    }
}

impl Default for HeaderLines {
    #[inline]
    fn default() -> HeaderLines {
        HeaderLines { text: Vec::with_capacity(CAPACITY), noted: Noted::default() }
    }
}

impl HeaderLines {
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.text
    }

    /// Returns the name and the value of each line.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.text[..];
        std::iter::from_fn(move || {
            let colon = memchr::memchr(b':', rest)?;
            let end = memchr::memchr(b'\r', rest)?;
            let field = (&rest[..colon], &rest[colon + ": ".len()..end]);
            rest = &rest[end + "\r\n".len()..];
            Some(field)
        })
    }

    /// Adds a line, and keeps any others with the same name.
    pub fn append(&mut self, name: &HeaderName, value: &HeaderValue) {
        self.note(name, true);
        self.push(name.as_ref(), value.as_bytes());
    }

    /// Adds a line in place of any others with the same name.
    pub fn insert(&mut self, name: &HeaderName, value: &HeaderValue) {
        self.remove(name);
        self.append(name, value);
    }

    /// Removes the lines with this name, and returns whether there were any.
    pub fn remove(&mut self, name: &HeaderName) -> bool {
        let length = self.text.len();
        while let Some(line) = self.find(name) {
            self.text.drain(line);
        }

        self.note(name, false);
        self.text.len() < length
    }

    /// Returns the position of the first line with this name.
    fn find(&self, name: &HeaderName) -> Option<Range<usize>> {
        let mut start = 0;
        for newline in memchr::memchr_iter(b'\n', &self.text) {
            if let Some([b':', ..]) = self.text[start..].strip_prefix(name.as_str().as_bytes()) {
                return Some(start..newline + 1);
            }
            start = newline + 1;
        }
        None
    }

    fn note(&mut self, name: &HeaderName, is_present: bool) {
        match name.as_str() {
            "cache-control" => self.noted.has_cache_control = is_present,
            "connection" => self.noted.closes = is_present,
            "content-length" => self.noted.has_length = is_present,
            "date" => self.noted.has_date = is_present,
            _ => {}
        }
    }

    /// Adds a line without noting it. The value must be a valid header value.
    #[inline(always)]
    pub(crate) fn push(&mut self, name: &[u8], value: &[u8]) {
        debug_assert!(HeaderValue::from_bytes(value).is_ok());
        self.text.extend_from_slice(name);
        self.text.extend_from_slice(b": ");
        self.text.extend_from_slice(value);
        self.text.extend_from_slice(b"\r\n");
    }

    /// Adds complete lines without noting them.
    #[inline(always)]
    pub(crate) fn push_lines(&mut self, lines: &'static str) {
        self.text.extend_from_slice(lines.as_bytes());
    }

    #[inline]
    pub(crate) fn push_etag(&mut self, etag: Option<Etag>) {
        let Some(etag) = etag else { return };
        self.text.extend_from_slice(b"etag: \"");
        write_etag(etag, &mut self.text);
        self.text.extend_from_slice(b"\"\r\n");
    }

    /// Adds the entity tag, if there is one, and the revision.
    pub(crate) fn push_version(&mut self, etag: Option<Etag>, revision: Revision) {
        let Some(etag) = etag.filter(|etag| etag.revision == revision) else {
            self.push_etag(etag);
            return self.push_revision(revision);
        };

        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(revision.0).as_bytes();
        self.text.extend_from_slice(b"etag: \"");
        self.text.extend_from_slice(&epoch_text(etag.epoch));
        self.text.extend_from_slice(digits);
        self.text.extend_from_slice(b"\"\r\nkvd-revision: ");
        self.text.extend_from_slice(digits);
        self.text.extend_from_slice(b"\r\n");
    }

    #[inline]
    pub(crate) fn push_revision(&mut self, revision: Revision) {
        self.push(b"kvd-revision", itoa::Buffer::new().format(revision.0).as_bytes());
    }

    pub(crate) fn push_ttl(&mut self, remaining_ms: u64) {
        self.text.extend_from_slice(b"kvd-ttl: ");
        self.text.extend_from_slice(itoa::Buffer::new().format(remaining_ms).as_bytes());
        self.text.extend_from_slice(b"ms\r\n");
    }

    pub fn to_map(&self) -> HeaderMap {
        const VALID: &str = "only valid headers are added";
        let mut map = HeaderMap::with_capacity(12);
        for (name, value) in self.iter() {
            map.append(HeaderName::from_lowercase(name).expect(VALID), HeaderValue::from_bytes(value).expect(VALID));
        }
        map
    }
}

impl fmt::Debug for HeaderLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Headers").field(&self.to_map()).finish()
    }
}

impl From<&HeaderMap> for HeaderLines {
    fn from(map: &HeaderMap) -> HeaderLines {
        let mut lines = HeaderLines::default();
        for (name, value) in map {
            lines.append(name, value);
        }
        lines
    }
}

impl<B> From<http::Response<B>> for Response<B> {
    fn from(response: http::Response<B>) -> Response<B> {
        Response { status: response.status(), headers: response.headers().into(), body: response.into_body() }
    }
}

impl<B> From<Response<B>> for http::Response<B> {
    fn from(Response { status, headers, body }: Response<B>) -> http::Response<B> {
        let mut response = http::Response::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers.to_map();
        response
    }
}
