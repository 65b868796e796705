//! An incremental parser for RESP requests, both arrays of bulk strings and inline commands. It keeps its position in a
//! partially received request, so it never scans a byte twice.
//!
//! | Input | Handling |
//! |---|---|
//! | A short argument | Stays in the read buffer and is referenced by its range |
//! | An argument of at least [`LARGE_BYTES`] | Is read, mostly straight from the socket, into a buffer that the store shares |
//! | An inline command | Its arguments are copied |
//! | A request that exceeds a limit, or does not fit in memory | Is discarded |

use std::ops::Range;

use bytes::buf::Limit;
use bytes::{BufMut, Bytes, BytesMut};
use kvd_types::{KEY_BYTES_CEILING, Limits};

use crate::inline;
use crate::number;
use crate::requests::{Argument, KEPT_ARGUMENTS};

pub use crate::requests::{Request, Requests};
pub use kvd_types::LARGE_BYTES;

/// The maximum capacity of the argument list of an idle connection.
const IDLE_ARGUMENTS_MAX: usize = 64;

/// The maximum number of keys in a command, transaction or script, unless the user configures a limit.
pub const KEYS_MAX_DEFAULT: usize = 1 << 21;

/// The maximum number of arguments in a request. It allows for the maximum number of key-value pairs, the command name
/// and options.
const ARGUMENTS_MAX: usize = 2 * KEYS_MAX_DEFAULT + 16;

/// The maximum number of arguments from an unauthenticated client, which only needs to authenticate.
const UNAUTHENTICATED_ARGUMENTS_MAX: usize = 10;

/// The maximum argument length for an unauthenticated client, in bytes.
const UNAUTHENTICATED_BULK_BYTES_MAX: usize = 16 << 10;

/// The maximum length of an inline command or length line, in bytes, as in Redis.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The size allowance for everything in a single-value command except the value: the command name, two keys and
/// options.
const BESIDE_VALUE_BYTES_MAX: usize = 2 * KEY_BYTES_CEILING + 1024;

/// A request above the limits is skipped, unless it also exceeds one of these sizes and is probably not a request at all. Redis
/// has the same limit on an argument.
const SKIPPED_BULK_BYTES_MAX: usize = 512 << 20;
const SKIPPED_ARGUMENTS_MAX: usize = 1 << 26;

/// A parse error. The server sends the error reply, if there is one, and closes the connection unless it can skip the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// Invalid RESP. The message follows Redis's wording.
    #[error("ERR Protocol error: {0}")]
    Malformed(String),
    /// A request of an authenticated client exceeds a limit. [`Parser::skip`] continues with the next request.
    #[error("ERR {0}")]
    TooLarge(String),
    /// The client is speaking HTTP or TLS. No reply is sent.
    #[error("the client is not using the Redis protocol")]
    OtherProtocol,
}

fn malformed(what: impl Into<String>) -> ProtocolError {
    ProtocolError::Malformed(what.into())
}

/// The request parser for one connection.
pub struct Parser {
    arguments_max: usize,
    bulk_bytes_max: usize,
    request_bytes_max: usize,
    /// The offset in the input of the next byte to parse.
    at: usize,
    /// The offset up to which the current line has been searched for a newline.
    searched: usize,
    /// The number of arguments that the current request still needs. 0 between requests.
    missing: usize,
    /// The length of the current argument, once its length line has been parsed.
    bulk: Option<usize>,
    /// The buffer of the current argument, if that argument is large.
    large: Option<Vec<u8>>,
    /// Whether the current request is being discarded.
    is_skipping: bool,
    /// The sum of the argument lengths that the current request has declared so far.
    announced: usize,
    /// The total size of the current request's complete large arguments.
    kept: usize,
    /// The total size of the large arguments that have not been taken yet, including `kept`.
    large_bytes: usize,
    /// The number of bytes in the input buffer that have already been copied to the buffers of large arguments.
    copied: usize,
    /// The offset in the input at which the last complete request ends.
    consumed: usize,
    /// The arguments of the complete requests, followed by those of the current request.
    arguments: Vec<Argument>,
    /// The index in `arguments` at which each complete request ends.
    ends: Vec<usize>,
}

/// Returns the range of the bulk string whose length line starts at `at`, if it is complete and has at most 999 bytes.
#[inline]
fn short_argument(input: &[u8], at: usize) -> Option<Range<usize>> {
    let (len, line_len) = number::short_line(input[at..].strip_prefix(b"$")?)?;
    let range = at + 1 + line_len..at + 1 + line_len + len as usize;
    (input.get(range.end..range.end + 2)? == b"\r\n").then_some(range)
}

impl Parser {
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
            large_bytes: 0,
            copied: 0,
            consumed: 0,
            arguments: Vec::new(),
            ends: Vec::new(),
        };
        parser.trust(limits);
        parser
    }

    /// Applies the size limits for an authenticated client, starting with the next request.
    #[inline]
    pub fn trust(&mut self, limits: &Limits) {
        if self.is_trusted() {
            return;
        }

        self.arguments_max = ARGUMENTS_MAX;
        // Always accept the longest possible key, so that stored keys stay accessible after the limits are lowered.
        self.bulk_bytes_max = limits.value_bytes_max.max(KEY_BYTES_CEILING);
        let with_value = limits.value_bytes_max.saturating_add(BESIDE_VALUE_BYTES_MAX);
        self.request_bytes_max = limits.batch_bytes_max.max(with_value);
    }

    fn is_trusted(&self) -> bool {
        self.arguments_max == ARGUMENTS_MAX
    }

    /// Applies the small size limits for an unauthenticated client, starting with the next request.
    pub fn distrust(&mut self) {
        self.arguments_max = UNAUTHENTICATED_ARGUMENTS_MAX;
        self.bulk_bytes_max = UNAUTHENTICATED_BULK_BYTES_MAX;
        self.request_bytes_max = UNAUTHENTICATED_ARGUMENTS_MAX * UNAUTHENTICATED_BULK_BYTES_MAX;
    }

    /// Returns whether a request has been partially received.
    pub fn is_amid_request(&self, input: &[u8]) -> bool {
        self.missing > 0 || self.at < input.len()
    }

    /// Returns the buffer for the rest of the current large argument, and allocates it. The caller must fill it before reading
    /// any other input.
    pub fn large(&mut self) -> Option<Limit<&mut Vec<u8>>> {
        let large = self.large.as_mut()?;
        let len = self.bulk?;
        let missing = len - large.len();
        large.reserve_exact(missing);
        (missing > 0).then(|| large.limit(missing))
    }

    /// Returns whether the rest of a request is being discarded.
    pub fn is_skipping(&self) -> bool {
        self.is_skipping
    }

    /// Returns whether a request has begun that [`skip`](Parser::skip) can discard.
    pub fn can_skip(&self) -> bool {
        self.missing > 0 && !self.is_skipping
    }

    /// Returns all received bytes after the requests that have been taken, so that another parser can continue with them. This
    /// parser must not be skipping a request.
    pub fn into_unparsed(self, input: &[u8]) -> Vec<u8> {
        debug_assert!(self.ends.is_empty() && !self.is_skipping);
        if self.kept == 0 && self.large.is_none() {
            return input.to_vec();
        }

        // The input lacks the parts of large arguments that were read straight from the socket.
        let mut unparsed = Vec::with_capacity(input.len() + self.kept_bytes());
        unparsed.extend(format!("*{}\r\n", self.arguments.len() + self.missing).bytes());
        for argument in self.arguments {
            let bytes = match &argument {
                Argument::Here(range) => &input[range.clone()],
                Argument::Own(bytes) => &bytes[..],
            };
            unparsed.extend(format!("${}\r\n", bytes.len()).bytes());
            unparsed.extend_from_slice(bytes);
            unparsed.extend_from_slice(b"\r\n");
        }

        if let Some(len) = self.bulk {
            unparsed.extend(format!("${len}\r\n").bytes());
            unparsed.extend(self.large.unwrap_or_default());
        }
        unparsed.extend_from_slice(&input[self.at..]);
        unparsed
    }

    /// Returns the memory that the current request uses outside the input buffer.
    #[inline]
    pub fn kept_bytes(&self) -> usize {
        self.kept + self.large.as_ref().map_or(0, Vec::len) + self.arguments.len() * size_of::<Argument>() - self.copied
    }

    /// Returns the number of complete arguments of the current request.
    pub fn arguments(&self) -> usize {
        self.arguments.len()
    }

    /// Returns the command name of the current request, once it has arrived. The complete requests must have been taken.
    pub fn name<'i>(&self, input: &'i [u8]) -> Option<&'i [u8]> {
        let Argument::Here(range) = self.arguments.first()? else { return None };
        input.get(range.clone())
    }

    /// Returns the memory of the list of arguments.
    pub fn list_bytes(&self) -> usize {
        self.arguments.capacity() * size_of::<Argument>()
    }

    /// Returns the total length of the current request's large arguments, including the whole of an incomplete one.
    pub fn announced_large_bytes(&self) -> usize {
        self.kept + self.large.as_ref().and(self.bulk).unwrap_or(0)
    }

    /// Frees what a connection does not need between requests.
    #[inline]
    pub fn shrink(&mut self) {
        if self.arguments.capacity() > IDLE_ARGUMENTS_MAX && self.arguments.is_empty() {
            self.arguments = Vec::new();
            self.ends = Vec::new();
        }
    }

    /// Returns the total argument length that the current request has declared, and the length of its current argument.
    /// Returns `None` while the request is being discarded.
    pub fn announced(&self) -> Option<(usize, usize)> {
        (!self.is_skipping).then(|| (self.announced, self.bulk.unwrap_or(0)))
    }

    /// Discards the current request, including the part that has not arrived yet. Call [`take`](Parser::take) first to
    /// remove the complete requests before it.
    pub fn skip(&mut self) {
        let received = self.large.take().map_or(0, |large| large.len());
        self.bulk = self.bulk.map(|len| len - received);
        self.is_skipping = true;
        self.kept = 0;
        self.large_bytes = 0;
        self.copied = 0;
        self.arguments = Vec::new();
    }

    /// Resumes parsing until `requests_max` requests are complete. Returns `true` if it stopped because it needs more
    /// input.
    ///
    /// `input` must be the previous input followed by any new bytes. After an error, the requests that were already
    /// complete remain valid.
    pub fn parse(&mut self, input: &[u8], requests_max: usize) -> Result<bool, ProtocolError> {
        while self.ends.len() < requests_max {
            if !self.request(input)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Moves the complete requests, and their part of `input`, into `requests`.
    pub fn take(&mut self, input: &mut BytesMut, requests: &mut Requests) {
        requests.input = input.split_to(self.consumed).freeze();
        requests.arguments.clear();
        let complete_arguments = self.ends.last().copied().unwrap_or(0);
        if complete_arguments == self.arguments.len() {
            std::mem::swap(&mut self.arguments, &mut requests.arguments);
        } else {
            requests.arguments.extend(self.arguments.drain(..complete_arguments));
        }
        requests.large_bytes = std::mem::replace(&mut self.large_bytes, self.kept) - self.kept;
        requests.ends.clear();
        std::mem::swap(&mut self.ends, &mut requests.ends);

        // The remaining arguments belong to an incomplete request. Adjust their offsets only if input was consumed,
        // because doing so after every read would take quadratic time.
        let moved = if self.consumed > 0 { &mut self.arguments[..] } else { &mut [] };
        for argument in moved {
            if let Argument::Here(range) = argument {
                *range = range.start - self.consumed..range.end - self.consumed;
            }
        }
        if self.arguments.is_empty() && self.arguments.capacity() > KEPT_ARGUMENTS {
            self.arguments = Vec::new();
        }
        // Copying a long list as it grows would stall the thread. The spare capacity is for the requests that follow.
        if self.arguments.len() > KEPT_ARGUMENTS && self.arguments.capacity() < self.arguments.len() + self.missing {
            self.arguments.reserve_exact(self.missing + KEPT_ARGUMENTS);
        }

        self.at -= self.consumed;
        self.searched = self.searched.saturating_sub(self.consumed);
        self.consumed = 0;
    }

    /// Parses one request. Returns whether it consumed a complete request or an empty line.
    fn request(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        if self.missing == 0 {
            match input.get(self.at) {
                None => return Ok(false),
                Some(b'*') if self.short_request(input) => return Ok(true),
                Some(b'*') => {
                    let Some(count) = self.number(input, "too big mbulk count string")? else { return Ok(false) };
                    let count_max = if self.is_trusted() { SKIPPED_ARGUMENTS_MAX } else { self.arguments_max };
                    let count = count.filter(|count| *count <= count_max as i64);
                    let count = count.ok_or_else(|| malformed("invalid multibulk length"))?;
                    // As in Redis, ignore an array with a zero or negative length.
                    self.missing = usize::try_from(count).unwrap_or(0);
                    if self.missing == 0 {
                        self.consumed = self.at;
                        return Ok(true);
                    }
                    if self.missing > self.arguments_max {
                        return Err(ProtocolError::TooLarge(format!(
                            "a request can have {ARGUMENTS_MAX} arguments, but this one has {count}; nothing was changed. \
                             Split the request"
                        )));
                    }
                }
                // The first byte of a TLS handshake.
                Some(0x16) => return Err(ProtocolError::OtherProtocol),
                Some(_) => return self.inline_request(input),
            }
        } else if self.is_skipping {
            return self.discard_request(input);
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

    /// Parses a complete request of short arguments without recording any intermediate state. If the input holds anything else,
    /// this returns `false` and changes nothing.
    #[inline]
    fn short_request(&mut self, input: &[u8]) -> bool {
        let first_argument = self.arguments.len();
        let mut at = self.at + 1;
        let Some((count @ 1.., line_len)) = number::short_line(&input[at..]) else { return false };
        at += line_len;

        for _ in 0..count {
            let Some(range) = short_argument(input, at) else { break };
            at = range.end + 2;
            self.arguments.push(Argument::Here(range));
        }

        let count = count as usize;
        if self.arguments.len() - first_argument < count
            || count > self.arguments_max
            || at - self.at > self.request_bytes_max
        {
            self.arguments.truncate(first_argument);
            return false;
        }

        self.at = at;
        self.end_request();
        true
    }

    fn end_request(&mut self) {
        self.ends.push(self.arguments.len());
        self.consumed = self.at;
        self.announced = 0;
        self.kept = 0;
        self.copied = 0;
    }

    /// Parses the length line of the next argument, or returns `None` if the line is incomplete.
    #[inline(always)]
    fn bulk_len(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        match input.get(self.at) {
            None => return Ok(None),
            Some(b'$') => {}
            Some(other) => return Err(malformed(format!("expected '$', got '{}'", other.escape_ascii()))),
        }

        let line_at = self.at;
        let Some(len) = self.number(input, "too big bulk count string")? else { return Ok(None) };
        let is_plausible =
            |len: &usize| *len <= self.bulk_bytes_max || self.is_trusted() && *len <= SKIPPED_BULK_BYTES_MAX;
        let Some(len) = len.and_then(|len| usize::try_from(len).ok()).filter(is_plausible) else {
            // `into_unparsed` must pass the invalid line on.
            self.at = line_at;
            return Err(malformed("invalid bulk length"));
        };

        self.announced += len;
        if (len > self.bulk_bytes_max || self.announced > self.request_bytes_max) && !self.is_skipping {
            self.bulk = Some(len);
            return Err(self.too_large(len));
        }
        Ok(Some(len))
    }

    /// Returns the error for a request whose next argument, of `len` bytes, takes it above a limit.
    #[cold]
    fn too_large(&self, len: usize) -> ProtocolError {
        let excess = if len > self.bulk_bytes_max {
            format!(
                "an argument of {len} bytes exceeds limits.value_bytes_max, which can be at most limits.batch_bytes_max"
            )
        } else {
            format!("a request of at least {} bytes exceeds limits.batch_bytes_max", self.announced)
        };
        ProtocolError::TooLarge(format!("{excess}; nothing was changed. Send less data, or raise the limit"))
    }

    fn argument(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        let len = match self.bulk {
            Some(len) => len,
            None => {
                let Some(len) = self.bulk_len(input)? else { return Ok(false) };
                self.bulk = Some(len);
                self.large = (len >= LARGE_BYTES).then(Vec::new);
                len
            }
        };

        let end = match &mut self.large {
            Some(large) => {
                // The rest is allocated only once the caller has reserved its memory.
                let available = (len - large.len()).min(input.len() - self.at);
                large.reserve_exact(available);
                large.extend_from_slice(&input[self.at..self.at + available]);
                self.at += available;
                self.copied += available;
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
                self.large_bytes += large.len();
                Argument::Own(Bytes::from(large))
            }
            None => Argument::Here(self.at..end),
        });
        self.bulk = None;
        self.at = end + 2;
        Ok(true)
    }

    /// Discards the available bytes of a skipped request. Returns whether the request has ended.
    #[cold]
    fn discard_request(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        self.consumed = self.at;
        while self.missing > 0 {
            let len = match self.bulk {
                Some(len) => len,
                None => match self.bulk_len(input)? {
                    Some(len) => len,
                    None => return Ok(false),
                },
            };

            let skipped = len.min(input.len() - self.at);
            self.at += skipped;
            self.consumed = self.at;
            self.bulk = Some(len - skipped);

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

        self.is_skipping = false;
        self.announced = 0;
        Ok(true)
    }

    /// Parses an inline command, such as one typed into telnet.
    fn inline_request(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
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

    /// Consumes a length line and parses the number after its type byte. Returns `None` if the line is incomplete, and
    /// `Some(None)` if the number is invalid.
    fn number(&mut self, input: &[u8], too_long: &str) -> Result<Option<Option<i64>>, ProtocolError> {
        if let Some((number, len)) = number::short_line(&input[self.at + 1..]) {
            self.at += 1 + len;
            return Ok(Some(Some(number)));
        }
        Ok(self.line(input, too_long)?.map(|line| number::integer(&input[line])))
    }

    /// Consumes a line and returns the range of its text after the type byte.
    fn line(&mut self, input: &[u8], too_long: &str) -> Result<Option<Range<usize>>, ProtocolError> {
        let Some(end) = self.line_end(input, too_long)? else { return Ok(None) };
        let text = self.at + 1..end;
        self.at = end + 1;
        // If the carriage return is missing, return an empty range so that the number is rejected.
        Ok(Some(if input[text.clone()].ends_with(b"\r") { text.start..text.end - 1 } else { text.start..text.start }))
    }

    /// Returns the offset of the newline that ends the line starting at `at`.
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
