//! Bytes to requests: arrays of bulk strings, and lines that people type. Owns how far it has come in a request of which part
//! has arrived, so that no byte is looked at twice; knows nothing of sockets or of what a request means.
//!
//! | what comes | where it goes |
//! |---|---|
//! | a short argument | stays in the read buffer, and is named by its place there |
//! | one of [`LARGE_BYTES`] or more | into memory of its own, which the store shares: most of it straight from the socket |
//! | a line with quotes | its arguments are copied |
//! | the rest of a request for which there is no memory | is passed over |

use std::ops::Range;

use bytes::buf::Limit;
use bytes::{BufMut, Bytes, BytesMut};
use kvd_types::{KEY_BYTES_CEILING, Limits};

use super::inline;
use super::number;
use super::requests::{Argument, KEPT_ARGUMENTS};

pub use super::requests::{Request, Requests};

/// From this length on, in bytes, an argument gets memory of its own: what the store shares instead of copying must not hold a
/// whole read buffer.
pub const LARGE_BYTES: usize = 16 << 10;

/// Memory for a large argument, in bytes, before anything of it has come.
const FIRST_BYTES: usize = 64 << 10;

/// After that it may take so many times what has come. Each step copies what has come, so there are at most two.
const GROWTH_MAX: usize = 16;

/// The system may back so many bytes of a large area at once.
const PAGE_BYTES_MAX: usize = 2 << 20;

/// Most keys of a command, a transaction or a script, unless the user has set a limit.
pub const KEYS_MAX_DEFAULT: usize = 1 << 21;

/// Most arguments of a request: that many keys with their values, the command's name, and options.
const ARGUMENTS_MAX: usize = 2 * KEYS_MAX_DEFAULT + 16;

/// The same from a client that is not known, which has to say who it is and nothing else.
const STRANGER_ARGUMENTS_MAX: usize = 10;

/// Longest argument of such a client, in bytes.
const STRANGER_BULK_BYTES_MAX: usize = 16 << 10;

/// Longest line, in bytes, as in Redis: a request that was typed, or a length.
const LINE_BYTES_MAX: usize = 64 << 10;

/// What a command on one value has beside it, in bytes: its name, two keys, and options.
const BESIDE_VALUE_BYTES_MAX: usize = 2 * KEY_BYTES_CEILING + 1024;

/// What can't be a request. The connection has no way to go on: it is answered, where there is an answer, and closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// In Redis' words.
    #[error("ERR Protocol error: {0}")]
    Malformed(String),
    /// HTTP or TLS: someone was led here who means another protocol. Not answered.
    #[error("this is no Redis protocol")]
    OtherProtocol,
}

fn malformed(what: impl Into<String>) -> ProtocolError {
    ProtocolError::Malformed(what.into())
}

/// Reads the requests of one connection.
pub struct Parser {
    /// Most arguments of a request.
    arguments_max: usize,
    /// Longest argument, in bytes.
    bulk_bytes_max: usize,
    /// Most bytes of one request.
    request_bytes_max: usize,
    /// The place in the input of the next byte.
    at: usize,
    /// How far the end of the line that begins at `at` was looked for.
    searched: usize,
    /// Arguments that the request under way still lacks; 0 between requests.
    missing: usize,
    /// The length of the argument under way, once it is known.
    bulk: Option<usize>,
    /// The argument under way, if it is a large one.
    large: Option<Vec<u8>>,
    /// The request under way is passed over.
    is_skipping: bool,
    /// Bytes of the arguments that the request under way has announced so far.
    announced: usize,
    /// Bytes of its large arguments that are whole.
    kept: usize,
    /// Bytes of its large arguments that the input still has, too.
    copied: usize,
    /// The end of the last whole request in the input.
    consumed: usize,
    /// Of whole requests, then of the one under way.
    arguments: Vec<Argument>,
    /// Where each whole request ends in `arguments`.
    ends: Vec<usize>,
}

/// How many bytes a large argument of `len` bytes can take now. Only when much of it has come is there memory for all of it.
fn room(large: &mut Vec<u8>, len: usize) -> usize {
    if large.len() == large.capacity() && large.len() < len {
        // Of a large area the system backs one page at a time.
        let is_earned = large.len() * GROWTH_MAX >= len.min(PAGE_BYTES_MAX);
        let wanted = if is_earned { len } else { PAGE_BYTES_MAX / GROWTH_MAX };
        large.reserve_exact(wanted - large.len());
    }
    large.capacity().min(len) - large.len()
}

impl Parser {
    /// For a connection that begins.
    pub fn new(limits: &Limits) -> Parser {
        let mut parser = Parser {
            arguments_max: 0,
            bulk_bytes_max: 0,
            request_bytes_max: 0,
            at: 0,
            searched: 0,
            missing: 0,
            bulk: None,
            large: None,
            is_skipping: false,
            announced: 0,
            kept: 0,
            copied: 0,
            consumed: 0,
            arguments: Vec::new(),
            ends: Vec::new(),
        };
        parser.trust(limits);
        parser
    }

    /// From the next request on the client may send what any may.
    #[inline]
    pub fn trust(&mut self, limits: &Limits) {
        if self.arguments_max == ARGUMENTS_MAX {
            return;
        }
        self.arguments_max = ARGUMENTS_MAX;
        // What is stored can be asked for, whatever the limits are by now.
        self.bulk_bytes_max = limits.value_bytes_max.max(KEY_BYTES_CEILING);
        let with_value = limits.value_bytes_max.saturating_add(BESIDE_VALUE_BYTES_MAX);
        self.request_bytes_max = limits.batch_bytes_max.max(with_value);
    }

    /// From the next request on the client may send as much as it takes to say who it is.
    pub fn distrust(&mut self) {
        self.arguments_max = STRANGER_ARGUMENTS_MAX;
        self.bulk_bytes_max = STRANGER_BULK_BYTES_MAX;
        self.request_bytes_max = STRANGER_ARGUMENTS_MAX * STRANGER_BULK_BYTES_MAX;
    }

    /// Whether part of a request has come.
    pub fn is_amid_request(&self, input: &[u8]) -> bool {
        self.missing > 0 || self.at < input.len()
    }

    /// Room for the rest of a large argument, to be filled before anything else is read.
    pub fn large(&mut self) -> Option<Limit<&mut Vec<u8>>> {
        let (large, len) = (self.large.as_mut()?, self.bulk?);
        let missing = room(large, len);
        (missing > 0).then(|| large.limit(missing))
    }

    /// Bytes that the request under way takes beside the input: what may be backed by memory, not what has come.
    pub fn kept_bytes(&self) -> usize {
        let backed = |large: &Vec<u8>| large.len().next_multiple_of(PAGE_BYTES_MAX).min(large.capacity());
        self.kept + self.large.as_ref().map_or(0, backed) + self.arguments.len() * size_of::<Argument>() - self.copied
    }

    /// Bytes of the arguments that the request under way has announced so far, and of the last one among them; none once it is
    /// passed over.
    pub fn announced(&self) -> Option<(usize, usize)> {
        (!self.is_skipping).then(|| (self.announced, self.bulk.unwrap_or(0)))
    }

    /// Passes over the request under way, what has come of it and the rest. Not before [`take`](Parser::take), which hands over
    /// those before it.
    pub fn skip(&mut self) {
        let come = self.large.take().map_or(0, |large| large.len());
        self.bulk = self.bulk.map(|len| len - come);
        (self.is_skipping, self.kept, self.copied) = (true, 0, 0);
        self.arguments = Vec::new();
    }

    /// Goes on where it stopped in `input`, which is what was there the last time and what has come since, until `requests_max`
    /// requests are whole. Returns whether more bytes are needed for one more.
    ///
    /// # Errors
    /// [`ProtocolError`]; requests before it are whole all the same.
    pub fn parse(&mut self, input: &[u8], requests_max: usize) -> Result<bool, ProtocolError> {
        while self.ends.len() < requests_max {
            if !self.request(input)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Hands the whole requests over, with their part of the input.
    pub fn take(&mut self, input: &mut BytesMut, requests: &mut Requests) {
        requests.input = input.split_to(self.consumed).freeze();
        requests.arguments.clear();
        let whole = self.ends.last().copied().unwrap_or(0);
        if whole == self.arguments.len() {
            std::mem::swap(&mut self.arguments, &mut requests.arguments);
        } else {
            requests.arguments.extend(self.arguments.drain(..whole));
        }
        requests.ends.clear();
        std::mem::swap(&mut self.ends, &mut requests.ends);
        // The remaining arguments belong to an incomplete request. Visiting them after every read would take quadratic time.
        let moved = if self.consumed > 0 { &mut self.arguments[..] } else { &mut [] };
        for argument in moved {
            if let Argument::Here(range) = argument {
                *range = range.start - self.consumed..range.end - self.consumed;
            }
        }
        if self.arguments.is_empty() && self.arguments.capacity() > KEPT_ARGUMENTS {
            self.arguments = Vec::new();
        }
        self.at -= self.consumed;
        self.searched = self.searched.saturating_sub(self.consumed);
        self.consumed = 0;
    }

    /// One request. Returns whether it, or a line without one, is whole.
    fn request(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        if self.missing == 0 {
            match input.get(self.at) {
                None => return Ok(false),
                Some(b'*') => {
                    let Some(count) = self.number(input, "too big mbulk count string")? else { return Ok(false) };
                    let count = count.filter(|count| *count <= self.arguments_max as i64);
                    let count = count.ok_or_else(|| malformed("invalid multibulk length"))?;
                    // None, or less, is no request.
                    self.missing = usize::try_from(count).unwrap_or(0);
                    if self.missing == 0 {
                        self.consumed = self.at;
                        return Ok(true);
                    }
                }
                // The first byte of a TLS handshake.
                Some(0x16) => return Err(ProtocolError::OtherProtocol),
                Some(_) => return self.typed(input),
            }
        } else if self.is_skipping {
            return self.pass_over(input);
        }
        while self.missing > 0 {
            if !self.argument(input)? {
                return Ok(false);
            }
            self.missing -= 1;
        }
        self.end_request();
        Ok(true)
    }

    fn end_request(&mut self) {
        self.ends.push(self.arguments.len());
        self.consumed = self.at;
        (self.announced, self.kept, self.copied) = (0, 0, 0);
    }

    /// How long the next argument is, once that has come.
    #[inline(always)]
    fn bulk_len(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        match input.get(self.at) {
            None => return Ok(None),
            Some(b'$') => {}
            Some(other) => return Err(malformed(format!("expected '$', got '{}'", other.escape_ascii()))),
        }
        let Some(len) = self.number(input, "too big bulk count string")? else { return Ok(None) };
        let len = len.and_then(|len| usize::try_from(len).ok());
        let len = len.filter(|len| *len <= self.bulk_bytes_max);
        let len = len.ok_or_else(|| malformed("invalid bulk length"))?;
        self.announced += len;
        if self.announced > self.request_bytes_max {
            return Err(malformed("too big request"));
        }
        Ok(Some(len))
    }

    fn argument(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        let len = match self.bulk {
            Some(len) => len,
            None => {
                let Some(len) = self.bulk_len(input)? else { return Ok(false) };
                self.bulk = Some(len);
                self.large = (len >= LARGE_BYTES).then(|| Vec::with_capacity(len.min(FIRST_BYTES)));
                len
            }
        };
        let end = match &mut self.large {
            Some(large) => {
                while self.at < input.len() {
                    let some = room(large, len).min(input.len() - self.at);
                    if some == 0 {
                        break;
                    }
                    large.extend_from_slice(&input[self.at..self.at + some]);
                    (self.at, self.copied) = (self.at + some, self.copied + some);
                }
                if large.len() < len {
                    return Ok(false);
                }
                self.at
            }
            None => self.at + len,
        };
        match input.get(end..end + 2) {
            None => return Ok(false),
            Some(b"\r\n") => {}
            Some(_) => return Err(malformed("expected CRLF after a bulk string")),
        }
        self.arguments.push(match self.large.take() {
            Some(large) => {
                self.kept += large.len();
                Argument::Own(Bytes::from(large))
            }
            None => Argument::Here(self.at..end),
        });
        self.bulk = None;
        self.at = end + 2;
        Ok(true)
    }

    /// Goes past what has come of a request that is not wanted. Returns whether that was the rest of it.
    #[cold]
    fn pass_over(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        self.consumed = self.at;
        while self.missing > 0 {
            let len = match self.bulk {
                Some(len) => len,
                None => match self.bulk_len(input)? {
                    Some(len) => len,
                    None => return Ok(false),
                },
            };
            let some = len.min(input.len() - self.at);
            self.at += some;
            self.consumed = self.at;
            self.bulk = Some(len - some);
            match input.get(self.at..self.at + 2) {
                None => return Ok(false),
                Some(b"\r\n") => {}
                Some(_) => return Err(malformed("expected CRLF after a bulk string")),
            }
            self.bulk = None;
            self.at += 2;
            self.consumed = self.at;
            self.missing -= 1;
        }
        (self.is_skipping, self.announced) = (false, 0);
        Ok(true)
    }

    /// A request typed into a line, as into telnet.
    fn typed(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        let Some(end) = self.line_end(input, "too big inline request")? else { return Ok(false) };
        let line = self.at..end - usize::from(input[..end].ends_with(b"\r") && end > self.at);
        let words = inline::words(&input[line.clone()]).ok_or_else(|| malformed("unbalanced quotes in request"))?;
        if inline::is_http(&words) {
            return Err(ProtocolError::OtherProtocol);
        }
        self.at = end + 1;
        if words.is_empty() {
            self.consumed = self.at;
            return Ok(true);
        }
        self.arguments.extend(words.into_iter().map(|word| Argument::Own(word.into())));
        self.end_request();
        Ok(true)
    }

    /// The number behind the first byte of a line, once that is whole; the inner None is that it is none. Goes past the line.
    fn number(&mut self, input: &[u8], too_long: &str) -> Result<Option<Option<i64>>, ProtocolError> {
        if let Some((number, len)) = number::short_line(&input[self.at + 1..]) {
            self.at += 1 + len;
            return Ok(Some(Some(number)));
        }
        Ok(self.line(input, too_long)?.map(|line| number::integer(&input[line])))
    }

    /// What stands behind the first byte of a line, and goes past the line.
    fn line(&mut self, input: &[u8], too_long: &str) -> Result<Option<Range<usize>>, ProtocolError> {
        let Some(end) = self.line_end(input, too_long)? else { return Ok(None) };
        let text = self.at + 1..end;
        self.at = end + 1;
        // Without its carriage return it is no number either.
        Ok(Some(if input[text.clone()].ends_with(b"\r") { text.start..text.end - 1 } else { text.start..text.start }))
    }

    /// Where the line that begins at `at` has its newline.
    fn line_end(&mut self, input: &[u8], too_long: &str) -> Result<Option<usize>, ProtocolError> {
        let from = self.searched.max(self.at);
        let found = input[from..].iter().position(|byte| *byte == b'\n').map(|offset| from + offset);
        self.searched = found.unwrap_or(input.len());
        if self.searched - self.at > LINE_BYTES_MAX {
            return Err(malformed(too_long));
        }
        Ok(found)
    }
}
