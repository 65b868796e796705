//! The fast path for GET requests that ask only for a key's value. It parses the request and writes the response as raw
//! bytes, without building header maps. Any other request falls back to `request` and `response`, which produce
//! equivalent responses.

use std::mem::MaybeUninit;
use std::ops::Range;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, DATE, ETAG};
use http::{HeaderValue, Response};
use httparse::Status;
use kvd_types::{ContentType, Epoch, Key, Revision};

use super::caching::NO_CACHE;
use super::etag::epoch_text;
use super::origin::HostAllowlist;
use super::path::{PATH_PREFIX, unescape};
use super::problem::Problem;
use super::response::VALUE_HEADERS;
use super::store::KVD_REVISION;
use super::ttl;
use kvd_types::output::Output;

/// The longest request head that the fast path accepts, in bytes. It is within the limits of every server
/// configuration.
pub(super) const HEAD_BYTES_MAX: usize = 8 << 10;

/// The maximum number of headers, small enough to keep them on the stack.
pub(super) const HEADERS_MAX: usize = 32;

/// The maximum size of the cached headers, which stay allocated while a connection is idle.
const REMEMBERED_BYTES_MAX: usize = 512;

/// The parts of the request line before and after the key.
const BEGIN: &[u8] = b"GET /v1/keys/";
const LINE_END: &[u8] = b" HTTP/1.1\r\n";

/// Headers that force the slow path, because they affect the meaning, access checks or framing of a GET. `Host`,
/// `Connection` and `Authorization` are handled separately. A test checks that `request` ignores all other headers.
const SLOW_PATH_HEADERS: [&str; 14] = [
    "content-length",
    "content-type",
    "expect",
    "if-match",
    "if-none-match",
    "if-range",
    "kvd-ttl",
    "kvd-tx",
    "kvd-writer",
    "origin",
    "range",
    "sec-fetch-site",
    "transfer-encoding",
    "upgrade",
];

/// The result of parsing the start of a connection's input.
#[derive(Debug)]
pub enum Next<'b> {
    /// A plain GET: its key, its length in bytes, and its `Authorization` header.
    Get(Key<'b>, usize, Option<&'b [u8]>),
    /// The request is incomplete.
    Incomplete,
    /// The input is not a plain GET.
    Other,
}

/// A parser for the plain GETs of one connection. Clients usually repeat the same headers, so they are parsed once and
/// then only compared.
#[derive(Debug, Default)]
pub struct Reader {
    /// The raw headers of the previous GET, including the final empty line.
    headers: Vec<u8>,
    /// The position of the `Authorization` value in `headers`.
    authorization: Option<Range<usize>>,
}

impl Reader {
    /// Parses one request. `access` must be the same as in the previous call.
    pub fn read<'b>(&mut self, input: &'b [u8], access: &HostAllowlist) -> Next<'b> {
        if let Some(next) = self.read_again(input) {
            return next;
        }

        let next = parse(input, access);
        if let Next::Get(_, length, authorization) = next {
            self.remember(&input[..length], authorization);
        }
        next
    }

    /// Parses a GET whose headers are identical to the cached headers.
    fn read_again<'b>(&self, input: &'b [u8]) -> Option<Next<'b>> {
        let after = input.strip_prefix(BEGIN)?;
        let (path, after) = after.split_at(after.iter().position(|&byte| !in_path(byte))?);
        let headers = after.strip_prefix(LINE_END)?.get(..self.headers.len())?;
        let length = BEGIN.len() + path.len() + LINE_END.len() + headers.len();
        if headers.is_empty() || length > HEAD_BYTES_MAX || !constant_time_eq(headers, &self.headers) {
            return None;
        }

        let authorization = self.authorization.clone().map(|range| &headers[range]);
        Some(Next::Get(key_in(path)?, length, authorization))
    }

    fn remember(&mut self, head: &[u8], authorization: Option<&[u8]>) {
        let line = head.iter().position(|&byte| byte == b'\n').map_or(head.len(), |end| end + 1);
        let headers = &head[line..];
        self.headers.clear();
        if headers.len() > REMEMBERED_BYTES_MAX {
            return;
        }

        self.headers.reserve_exact(headers.len());
        self.headers.extend_from_slice(headers);
        self.authorization = authorization.map(|authorization| {
            let start = authorization.as_ptr().addr() - headers.as_ptr().addr();
            start..start + authorization.len()
        });
    }
}

/// Compares in constant time, because the headers may contain a secret.
fn constant_time_eq(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len() && left.iter().zip(right).fold(0, |differ, (left, right)| differ | (left ^ right)) == 0
}

/// Parses one request without using the cached headers.
fn parse<'b>(input: &'b [u8], access: &HostAllowlist) -> Next<'b> {
    if !input.starts_with(&BEGIN[..BEGIN.len().min(input.len())]) {
        return Next::Other;
    }
    // This is the usual case at the end of a pipeline, where the input is empty.
    if input.len() < BEGIN.len() {
        return Next::Incomplete;
    }

    let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut []);
    let length = match request.parse_with_uninit_headers(input, &mut headers) {
        Ok(Status::Complete(length)) if length <= HEAD_BYTES_MAX => length,
        Ok(Status::Partial) if input.len() < HEAD_BYTES_MAX => return Next::Incomplete,
        _ => return Next::Other,
    };

    match (key_of(&request), credentials(request.headers, &SLOW_PATH_HEADERS, access)) {
        (Some(key), Some(authorization)) => Next::Get(key, length, authorization),
        _ => Next::Other,
    }
}

/// Returns the key of an HTTP/1.1 request whose target is only the path of a key.
pub(super) fn key_of<'b>(request: &httparse::Request<'_, 'b>) -> Option<Key<'b>> {
    let path = request.path?.strip_prefix(PATH_PREFIX)?.as_bytes();
    if request.version == Some(1) && path.iter().copied().all(in_path) { key_in(path) } else { None }
}

fn key_in(path: &[u8]) -> Option<Key<'_>> {
    unescape(path).ok().and_then(|key| Key::new(key).ok())
}

/// Returns whether RFC 3986 allows `byte` in a path. Queries and other characters are left to the slow path.
fn in_path(byte: u8) -> bool {
    const IN_PATH: [bool; 256] = {
        let mut table = [false; 256];
        let mut byte = 0;
        while byte < 256 {
            table[byte] = (byte as u8).is_ascii_alphanumeric();
            byte += 1;
        }

        let others = b"-._~!$&'()*+,;=:@%/";
        let mut index = 0;
        while index < others.len() {
            table[others[index] as usize] = true;
            index += 1;
        }
        table
    };
    IN_PATH[byte as usize]
}

/// Returns the optional `Authorization` value, or `None` if the headers require the slow path.
// Inlining makes `slow_path_headers` constant, so that most names are ruled out by their length.
#[inline(always)]
pub(super) fn credentials<'b>(
    headers: &[httparse::Header<'b>],
    slow_path_headers: &[&str],
    access: &HostAllowlist,
) -> Option<Option<&'b [u8]>> {
    let mut host = None;
    let mut authorization = None;
    for header in headers {
        let is = |name: &str| header.name.eq_ignore_ascii_case(name);
        if is("host") {
            if host.replace(header.value).is_some() {
                return None;
            }
        } else if is("connection") {
            if !header.value.eq_ignore_ascii_case(b"keep-alive") {
                return None;
            }
        } else if is("authorization") {
            if authorization.replace(header.value).is_some() {
                return None;
            }
        } else if slow_path_headers.iter().copied().any(is) {
            return None;
        }
    }

    let host = host.and_then(|host| std::str::from_utf8(host).ok());
    host.filter(|host| access.is_allowed(host)).map(|_| authorization)
}

/// The metadata of a value that was found.
#[derive(Clone, Debug)]
pub struct Value<'v> {
    /// The revision of the commit that wrote the value.
    pub revision: Revision,
    pub len: usize,
    /// The remaining TTL in milliseconds, or `None` if the key does not expire.
    pub ttl_ms: Option<u64>,
    /// The stored content type, or `None` for the default.
    pub content_type: Option<&'v [u8]>,
}

/// A writer of response heads. It includes the `Date` header, so it is valid for one second.
#[derive(Debug)]
pub struct HeadWriter {
    /// The constant start of a 200 response, up to the revision in the ETag.
    value: Vec<u8>,
    /// The constant part of the response to a PUT, from the `Date` header up to the revision in the ETag.
    stored: Vec<u8>,
    date: HeaderValue,
}

impl HeadWriter {
    /// Creates a writer for the store with `epoch`. `date` is the value of the `Date` header.
    pub fn new(epoch: Epoch, date: HeaderValue) -> HeadWriter {
        let mut value = b"HTTP/1.1 200 OK\r\n".to_vec();
        let varying = [CONTENT_TYPE, ETAG, KVD_REVISION];
        for (name, constant) in VALUE_HEADERS.iter().filter(|(name, _)| !varying.contains(name)) {
            write_header(name.as_str(), constant.as_bytes(), &mut value);
        }
        write_header(CACHE_CONTROL.as_str(), NO_CACHE.as_bytes(), &mut value);

        let mut stored = Vec::new();
        write_header(DATE.as_str(), date.as_bytes(), &mut stored);
        stored.extend_from_slice(b"etag: \"");
        stored.extend_from_slice(&epoch_text(epoch));

        value.extend_from_slice(&stored);
        HeadWriter { value, stored, date }
    }

    /// Writes the head of a 200 response. The caller appends the value.
    #[inline(always)]
    pub fn value(&self, value: &Value<'_>, output: &mut Output) {
        let mut revision_digits = itoa::Buffer::new();
        let mut len_digits = itoa::Buffer::new();
        let revision = revision_digits.format(value.revision.0).as_bytes();

        output.extend(&self.value);
        output.extend(revision);
        output.extend(b"\"\r\nkvd-revision: ");
        output.extend(revision);
        output.extend(b"\r\ncontent-length: ");
        output.extend(len_digits.format(value.len).as_bytes());
        output.extend(b"\r\ncontent-type: ");
        output.extend(value.content_type.unwrap_or(ContentType::DEFAULT.as_bytes()));
        if let Some(ttl_ms) = value.ttl_ms {
            output.extend(b"\r\nkvd-ttl: ");
            output.extend(ttl::remaining_header(ttl_ms).as_bytes());
        }
        output.extend(b"\r\n\r\n");
    }

    /// Writes the complete 404 response for a key that does not exist at `revision`.
    pub fn missing(&self, revision: Revision, request_id: &str, output: &mut Output) {
        self.failed_get(&Problem::missing_key(revision), request_id, output);
    }

    /// Writes the complete response to a GET that has failed.
    pub fn failed_get(&self, problem: &Problem, request_id: &str, output: &mut Output) {
        let mut response = problem.respond(request_id);
        response.headers_mut().insert(CACHE_CONTROL, NO_CACHE);
        self.whole(&response, output);
    }

    /// Writes the complete response to a PUT that has created or replaced a key.
    pub fn stored(&self, revision: Revision, created: bool, output: &mut Output) {
        let mut digits = itoa::Buffer::new();
        let revision = digits.format(revision.0).as_bytes();

        output.extend(if created {
            b"HTTP/1.1 201 Created\r\ncontent-length: 0\r\n"
        } else {
            b"HTTP/1.1 204 No Content\r\n"
        });
        output.extend(&self.stored);
        output.extend(revision);
        output.extend(b"\"\r\nkvd-revision: ");
        output.extend(revision);
        output.extend(b"\r\n\r\n");
    }

    /// Writes the complete response to a PUT that has failed.
    pub fn rejected(&self, problem: &Problem, request_id: &str, output: &mut Output) {
        self.whole(&problem.respond(request_id), output);
    }

    fn whole(&self, response: &Response<Bytes>, output: &mut Output) {
        let status = response.status();
        let body = response.body();

        let mut head =
            format!("HTTP/1.1 {} {}\r\n", status.as_str(), status.canonical_reason().unwrap_or_default()).into_bytes();
        for (name, value) in response.headers() {
            write_header(name.as_str(), value.as_bytes(), &mut head);
        }
        write_header(CONTENT_LENGTH.as_str(), body.len().to_string().as_bytes(), &mut head);
        write_header(DATE.as_str(), self.date.as_bytes(), &mut head);
        head.extend_from_slice(b"\r\n");

        output.extend(&head);
        output.extend(body);
    }
}

fn write_header(name: &str, value: &[u8], to: &mut Vec<u8>) {
    for part in [name.as_bytes(), b": ", value, b"\r\n"] {
        to.extend_from_slice(part);
    }
}
