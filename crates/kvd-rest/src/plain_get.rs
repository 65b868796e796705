//! The fast path for GET requests that ask only for a key's value. It recognizes repeated headers without parsing them, and
//! writes the response from a template. `request` and `response` produce equivalent responses.

use std::ops::Range;

use http::HeaderValue;
use kvd_types::output::Output;
use kvd_types::{ContentType, Epoch, Key, Revision};

use super::caching::NO_CACHE_LINE;
use super::etag::epoch_text;
use super::headers::{FieldValue, Header};
use super::origin::HostAllowlist;
use super::path::{PATH_PREFIX, unescape};
use super::problem::Problem;
use super::response::{RANGES_LINE, SANDBOX_LINES};
use super::small_request::{self, Framing, HEAD_BYTES_MAX, Parsed, SmallRequest, path_length};

/// The maximum size of the cached headers, which stay allocated while a connection is idle.
const REMEMBERED_BYTES_MAX: usize = 512;

/// The parts of the request line before and after the key.
const BEGIN: &[u8] = b"GET /v1/keys/";
const LINE_END: &[u8] = b" HTTP/1.1\r\n";

/// The headers that affect the meaning of a GET or its response. A test checks that `request` ignores all others.
const MEANINGFUL_HEADERS: [Header; 9] = [
    Header::ContentLength,
    Header::IfMatch,
    Header::IfNoneMatch,
    Header::IfRange,
    Header::KvdTtl,
    Header::KvdTx,
    Header::KvdWriter,
    Header::Origin,
    Header::Range,
];

/// The result of parsing the start of a connection's input.
#[derive(Debug)]
pub enum Next<'b> {
    /// A plain GET: its key, its length in bytes, and its `Authorization` header.
    Get(Key<'b>, usize, Option<&'b [u8]>),
    /// The input is not a complete plain GET.
    Other(Parsed<'b>),
}

/// Returns whether `input` starts like a plain GET.
#[inline]
pub fn may_be_plain(input: &[u8]) -> bool {
    input.starts_with(BEGIN)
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

        let parsed = small_request::parse(input);
        if let Parsed::Complete(request) = &parsed
            && may_be_plain(input)
            && let Some(key) = plain_key(request, access)
        {
            let authorization = request.head.headers.get(Header::Authorization).map(FieldValue::as_bytes);
            self.remember(&input[..request.length], authorization);
            return Next::Get(key, request.length, authorization);
        }
        Next::Other(parsed)
    }

    /// Parses a GET whose headers are identical to the cached headers.
    fn read_again<'b>(&self, input: &'b [u8]) -> Option<Next<'b>> {
        let after = input.strip_prefix(BEGIN).filter(|_| !self.headers.is_empty())?;
        let (path, after) = after.split_at(path_length(after));
        let headers = after.strip_prefix(LINE_END)?.get(..self.headers.len())?;
        let length = BEGIN.len() + path.len() + LINE_END.len() + headers.len();
        if length > HEAD_BYTES_MAX || !constant_time_eq(headers, &self.headers) {
            return None;
        }

        let authorization = self.authorization.clone().map(|range| &headers[range]);
        Some(Next::Get(key_in(path)?, length, authorization))
    }

    fn remember(&mut self, head: &[u8], authorization: Option<&[u8]>) {
        let line = memchr::memchr(b'\n', head).map_or(head.len(), |end| end + 1);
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

/// Returns the key of a GET if the request is plain.
fn plain_key<'b>(request: &SmallRequest<'b>, access: &HostAllowlist) -> Option<Key<'b>> {
    let head = &request.head;
    let is_plain = head.query.is_none()
        && !head.headers.contains_any(&MEANINGFUL_HEADERS)
        && request.framing == Framing::default()
        && access.check(head).is_ok();
    if is_plain { key_in(head.path.strip_prefix(PATH_PREFIX)?.as_bytes()) } else { None }
}

fn key_in(path: &[u8]) -> Option<Key<'_>> {
    unescape(path).ok().and_then(|key| Key::new(key).ok())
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
    date_line: Vec<u8>,
}

impl HeadWriter {
    /// Creates a writer for the store with `epoch`. `date` is the value of the `Date` header.
    pub fn new(epoch: Epoch, date: HeaderValue) -> HeadWriter {
        let date_line = [b"date: ", date.as_bytes(), b"\r\n"].concat();
        let constant = ["HTTP/1.1 200 OK\r\n", RANGES_LINE, SANDBOX_LINES].concat();
        let value = [constant.as_bytes(), &date_line, b"etag: \"", &epoch_text(epoch)].concat();
        HeadWriter { value, date_line }
    }

    #[inline]
    pub fn date_line(&self) -> &[u8] {
        &self.date_line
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
            output.extend(itoa::Buffer::new().format(ttl_ms).as_bytes());
            output.extend(b"ms\r\ncache-control: no-store\r\n\r\n");
        } else {
            output.extend(b"\r\ncache-control: no-cache\r\n\r\n");
        }
    }

    /// Writes the complete 404 response for a key that does not exist at `revision`.
    pub fn missing(&self, revision: Revision, request_id: &str, output: &mut Output) {
        self.failed_get(&Problem::missing_key(revision), request_id, output);
    }

    /// Writes the complete response to a GET that has failed.
    pub fn failed_get(&self, problem: &Problem, request_id: &str, output: &mut Output) {
        let mut response = problem.to_response(request_id);
        response.headers.push_lines(NO_CACHE_LINE);

        let body_len = response.body.len() as u64;
        Framing::default().write_head(response.status, &response.headers, body_len, &self.date_line, output);
        output.extend(&response.body);
    }
}
