//! Converts RESP2 replies to the JSON response of `/v1/redis`, in one pass and without building a tree.
//!
//! The replies must come from kvd itself. The conversion panics on incomplete or malformed RESP.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, Bytes};
use kvd_types::Limits;
use kvd_types::output::Output;

use super::{RedisRequest, Shape};
use crate::body::json_text::{ESCAPE_BYTES_MAX, escaped_len};

/// A result of up to this many bytes is sent even if the response is full, so that a client learns the result of each write.
const SHORT_RESULT_BYTES: usize = 512;

/// The most that a reply adds to a full response: a short result with its escapes and framing, or an error.
const FINAL_RESULT_BYTES_MAX: usize = 2 * SHORT_RESULT_BYTES;

/// The error that replaces a result for which the response has no capacity.
const TOO_LARGE: &str = "ERR the command was executed, but its result was dropped because the response would exceed \
     limits.batch_bytes_max; request less data at once, and read binary data with Upstash-Encoding: base64";

/// The error that replaces a result for which the server has no memory.
const NO_ROOM: &str = "OOM the command was executed, but its result was dropped because the server has too little free memory \
     for the response; request less data at once, and read binary data with Upstash-Encoding: base64";

/// The result of a whole request.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The JSON body of a successful response.
    Done(Bytes),
    /// The Redis error of a single command, or of EXEC.
    Failed(String),
    /// The Redis error of the first command that a transaction could not queue.
    Aborted(String),
}

/// Builds a response from the replies to a request's commands.
#[derive(Debug)]
pub struct ReplyEncoder {
    shape: Shape,
    is_base64: bool,
    json: Vec<u8>,
    /// The size at which the response is full. Base64 or escapes can make the last string exceed it by a third.
    bytes_max: usize,
    /// Whether a result has been dropped.
    has_overflowed: bool,
    /// The error that replaces a dropped result.
    overflow_error: &'static str,
    /// The number of replies that precede the reply to EXEC and have not arrived yet.
    queued: usize,
    /// An upper bound on the number of results that the response still lacks.
    missing_results: usize,
    failure: Option<Outcome>,
    /// The number of missing elements in each open array of the current result.
    open_arrays: Vec<usize>,
}

/// The first line of a reply.
enum Head<'a> {
    Null,
    Integer(&'a [u8]),
    Status(&'a [u8]),
    Error(&'a [u8]),
    /// A string of this length follows, with its CRLF.
    Bulk(usize),
    Array(usize),
}

/// Returns the next line of `replies`, and its length with the CRLF. A line never continues in the next chunk.
#[inline]
fn peek(replies: &Output) -> (Head<'_>, usize) {
    let chunk = replies.chunk();
    let end = chunk.iter().position(|byte| *byte == b'\r').expect("a reply starts with a line");
    let text = &chunk[1..end];
    let count = || text.iter().fold(0, |count, digit| count * 10 + usize::from(digit - b'0'));

    let head = match chunk[0] {
        b'$' | b'*' if text == b"-1" => Head::Null,
        b'$' => Head::Bulk(count()),
        b'*' => Head::Array(count()),
        b':' => Head::Integer(text),
        b'+' => Head::Status(text),
        b'-' => Head::Error(text),
        kind => unreachable!("RESP2 has no type {kind}"),
    };
    (head, end + 2)
}

/// Discards `count` replies with their elements.
fn skip(replies: &mut Output, mut count: usize) {
    while count > 0 {
        let (head, mut len) = peek(replies);
        count -= 1;
        match head {
            Head::Bulk(bytes) => len += bytes + 2,
            Head::Array(elements) => count += elements,
            _ => {}
        }
        replies.advance(len);
    }
}

impl ReplyEncoder {
    /// Creates the encoder for `replies` replies. In a transaction, they include those to MULTI and EXEC.
    pub fn new(request: RedisRequest, replies: usize, limits: &Limits) -> ReplyEncoder {
        ReplyEncoder {
            shape: request.shape,
            is_base64: request.is_base64,
            json: Vec::with_capacity(128),
            bytes_max: limits.batch_bytes_max.max(limits.value_bytes_max.saturating_add(SHORT_RESULT_BYTES)),
            has_overflowed: false,
            overflow_error: TOO_LARGE,
            queued: if request.shape == Shape::Transaction { replies - 1 } else { 0 },
            missing_results: replies,
            failure: None,
            open_arrays: Vec::new(),
        }
    }

    /// Returns the size of the response so far.
    pub fn bytes(&self) -> usize {
        self.json.len()
    }

    /// Returns the number of bytes that the response can still take.
    pub fn spare_bytes(&self) -> usize {
        self.bytes_max.saturating_sub(self.json.len())
    }

    /// Returns whether the response has reached its limit, so that no further command should start.
    pub fn is_full(&self) -> bool {
        self.has_overflowed || self.spare_bytes() == 0
    }

    /// Estimates by how much `replies` will make the response grow. The framing of RESP counts as escaped text, which covers that
    /// of JSON.
    pub fn appended_bytes_max(&self, replies: &Output) -> usize {
        let bytes = if self.is_base64 { 3 * replies.len() / 2 } else { replies.chunks().map(escaped_len).sum() };
        bytes.min(self.spare_bytes() + self.spare_bytes() / 3) + SHORT_RESULT_BYTES
    }

    /// Returns how much memory the response uses for `bytes` more. That includes any copy that [`ReplyEncoder::reserve`] makes.
    pub fn reallocated_bytes(&self, bytes: usize) -> usize {
        let len = self.json.len();
        if self.json.capacity() - len >= self.with_end(bytes) { bytes } else { len + bytes }
    }

    /// Makes room for `bytes` more, and for the end of the response.
    pub fn reserve(&mut self, bytes: usize) {
        self.json.reserve(self.with_end(bytes));
    }

    /// Adds the space that the remaining results need once the response is full. Without that space, a response that has run out
    /// of memory would be copied to append its errors. A short response gets only its own size, because its copy is cheap.
    fn with_end(&self, bytes: usize) -> usize {
        bytes + (self.missing_results * FINAL_RESULT_BYTES_MAX).min(self.json.len() + bytes)
    }

    /// Makes the response full, for lack of memory.
    pub fn drop_large_results(&mut self) {
        self.bytes_max = self.json.len();
        self.overflow_error = NO_ROOM;
    }

    /// Consumes all of `replies`, which must be complete.
    pub fn append(&mut self, replies: &mut Output) {
        if self.json.capacity() == 0 {
            // JSON is rarely more than twice as long as RESP.
            self.json.reserve((2 * replies.len()).min(self.spare_bytes()));
        }

        while replies.has_remaining() {
            if self.shape == Shape::Pipeline {
                self.write_result(replies);
            } else {
                self.append_fallible(replies);
            }
        }
    }

    /// Consumes one reply of a request that fails as a whole if the reply is an error.
    fn append_fallible(&mut self, replies: &mut Output) {
        let is_queued = self.queued > 0;
        self.queued -= usize::from(is_queued);

        match peek(replies) {
            (Head::Error(message), len) => {
                let failure = if is_queued { Outcome::Aborted } else { Outcome::Failed };
                self.failure.get_or_insert_with(|| failure(String::from_utf8_lossy(message).into_owned()));
                replies.advance(len);
            }
            _ if is_queued => skip(replies, 1),
            (Head::Array(results), len) if self.shape == Shape::Transaction => {
                replies.advance(len);
                for _ in 0..results {
                    self.write_result(replies);
                }
            }
            _ => self.write_result(replies),
        }
    }

    /// Completes the response.
    pub fn finish(mut self) -> Outcome {
        if let Some(failure) = self.failure {
            return failure;
        }

        match self.shape {
            Shape::Single if self.has_overflowed => return Outcome::Failed(self.overflow_error.to_owned()),
            Shape::Single => {}
            _ if self.json.is_empty() => self.json.extend_from_slice(b"[]"),
            _ => self.json.push(b']'),
        }
        Outcome::Done(self.json.into())
    }

    /// Converts one reply to an object with the field `result` or `error`.
    fn write_result(&mut self, replies: &mut Output) {
        self.missing_results = self.missing_results.saturating_sub(1);
        if self.shape != Shape::Single {
            self.json.push(if self.json.is_empty() { b'[' } else { b',' });
        }
        let start = self.json.len();
        let end_max = self.bytes_max.max(start + SHORT_RESULT_BYTES);

        // An error is already an object.
        let is_error = replies.chunk()[0] == b'-';
        if !is_error {
            self.json.extend_from_slice(br#"{"result":"#);
        }

        if !self.write_value(replies, end_max) {
            self.has_overflowed = true;
            self.json.truncate(start);
            self.write_error(self.overflow_error.as_bytes());
        } else if !is_error {
            self.json.push(b'}');
        }
    }

    /// Converts one reply with its elements. If the JSON would grow beyond `end_max`, discards the rest of the reply and returns
    /// `false`.
    fn write_value(&mut self, replies: &mut Output, end_max: usize) -> bool {
        loop {
            let (head, mut len) = peek(replies);
            let bytes = if let Head::Bulk(bytes) = head { bytes } else { len };
            if self.json.len() + bytes > end_max {
                skip(replies, 1);
                self.skip_open_arrays(replies);
                return false;
            }

            match head {
                Head::Null => self.json.extend_from_slice(b"null"),
                Head::Integer(digits) => self.json.extend_from_slice(digits),
                Head::Status(b"OK") => self.json.extend_from_slice(br#""OK""#),
                Head::Status(text) => self.write_string(text),
                Head::Error(message) => self.write_error(message),
                Head::Bulk(bytes) => {
                    replies.advance(len);
                    let fits = self.write_bulk(replies, bytes, end_max - self.json.len());
                    // Only the string's CRLF remains.
                    len = 2;
                    if !fits {
                        replies.advance(len);
                        self.skip_open_arrays(replies);
                        return false;
                    }
                }
                Head::Array(0) => self.json.extend_from_slice(b"[]"),
                Head::Array(elements) => {
                    self.json.push(b'[');
                    self.open_arrays.push(elements);
                    replies.advance(len);
                    continue;
                }
            }
            replies.advance(len);

            if self.close_arrays() {
                return true;
            }
        }
    }

    /// Discards the elements that follow the current one in the open arrays.
    fn skip_open_arrays(&mut self, replies: &mut Output) {
        // Each open array counts its current element, which is the next array or the reply that was just consumed.
        let later = self.open_arrays.drain(..).map(|missing| missing - 1).sum();
        skip(replies, later);
    }

    /// Ends an element, and the arrays that it completes. Returns whether no array remains open.
    fn close_arrays(&mut self) -> bool {
        while let Some(missing) = self.open_arrays.last_mut() {
            *missing -= 1;
            if *missing > 0 {
                self.json.push(b',');
                return false;
            }
            self.open_arrays.pop();
            self.json.push(b']');
        }
        true
    }

    /// Consumes a string of `bytes` bytes, and converts it if it fits in `spare_bytes`. Returns whether it does.
    fn write_bulk(&mut self, replies: &mut Output, bytes: usize, spare_bytes: usize) -> bool {
        if let Some(string) = replies.chunk().get(..bytes) {
            let fits = self.write_string_within(string, spare_bytes);
            replies.advance(bytes);
            fits
        } else {
            // A paged string has several chunks.
            self.write_string_within(&replies.copy_to_bytes(bytes), spare_bytes)
        }
    }

    /// Writes a string, unless its escapes would exceed `spare_bytes` by more than base64 can.
    fn write_string_within(&mut self, string: &[u8], spare_bytes: usize) -> bool {
        let fits = self.is_base64
            || string.len() * ESCAPE_BYTES_MAX <= spare_bytes
            || escaped_len(string) <= spare_bytes + spare_bytes / 3;
        if fits {
            self.write_string(string);
        }
        fits
    }

    fn write_error(&mut self, message: &[u8]) {
        self.json.extend_from_slice(br#"{"error":"#);
        self.write_text(message);
        self.json.push(b'}');
    }

    fn write_string(&mut self, string: &[u8]) {
        if !self.is_base64 {
            return self.write_text(string);
        }

        self.json.push(b'"');
        let start = self.json.len();
        self.json.resize(start + string.len().div_ceil(3) * 4, 0);
        STANDARD.encode_slice(string, &mut self.json[start..]).expect("the slice has the length of padded base64");
        self.json.push(b'"');
    }

    /// Writes a JSON string. Invalid UTF-8 becomes U+FFFD.
    fn write_text(&mut self, text: &[u8]) {
        // The loop has no early exit so that the compiler can vectorize it.
        let is_special = |byte: u8| !(b' '..0x80).contains(&byte) | (byte == b'"') | (byte == b'\\');
        if text.iter().fold(false, |has_special, byte| has_special | is_special(*byte)) {
            return serde_json::to_writer(&mut self.json, &String::from_utf8_lossy(text))
                .expect("writing to a Vec cannot fail");
        }

        self.json.push(b'"');
        self.json.extend_from_slice(text);
        self.json.push(b'"');
    }
}

#[cfg(test)]
mod tests {
    use kvd_types::Database;
    use serde_json::{Value, json};

    use super::*;

    fn encode(shape: Shape, replies: &str) -> Outcome {
        let limits = Limits { batch_bytes_max: 1_000, value_bytes_max: 1, ..Limits::DEFAULT };
        let mut encoder =
            ReplyEncoder::new(RedisRequest { shape, database: Database::ZERO, is_base64: false }, 2, &limits);
        let mut output = Output::default();
        output.extend(replies.replace(' ', "\r\n").as_bytes());

        encoder.append(&mut output);
        encoder.finish()
    }

    #[test]
    fn a_result_that_does_not_fit_is_dropped_with_all_its_elements() {
        let nested = format!("*3 :1 *3 *0 *2 $1000 {} $1 a *1 $-1 :2 ", "x".repeat(1_000));
        assert_eq!(encode(Shape::Single, &nested), Outcome::Failed(TOO_LARGE.to_owned()));

        let Outcome::Done(body) = encode(Shape::Pipeline, &format!("{nested}*1 :3 ")) else {
            panic!("the pipeline failed")
        };
        assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), json!([{"error": TOO_LARGE}, {"result": [3]}]));
    }

    #[test]
    fn a_response_without_memory_ends_without_a_copy() {
        const REPLIES: usize = 100;
        let request = RedisRequest { shape: Shape::Pipeline, database: Database::ZERO, is_base64: false };
        let mut encoder = ReplyEncoder::new(request, REPLIES, &Limits::DEFAULT);
        let value = vec![b'v'; 1 << 20];
        let reply = || {
            let mut output = Output::default();
            output.extend(format!("${}\r\n", value.len()).as_bytes());
            output.extend(&value);
            output.extend(b"\r\n");
            output
        };

        encoder.reserve(encoder.appended_bytes_max(&reply()));
        encoder.append(&mut reply());
        let capacity = encoder.json.capacity();

        encoder.drop_large_results();
        for _ in 1..REPLIES {
            encoder.append(&mut reply());
        }
        assert!(encoder.bytes() < capacity);
    }

    #[test]
    fn escapes_count_towards_the_limit() {
        let zeros = format!("*2 $500 {} :1 ", "\0".repeat(500));
        let Outcome::Done(body) = encode(Shape::Pipeline, &format!("{zeros}:3 ")) else {
            panic!("the pipeline failed")
        };
        assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), json!([{"error": TOO_LARGE}, {"result": 3}]));

        let lines = format!("$900 {} ", "12345678\n".repeat(100));
        assert!(matches!(encode(Shape::Single, &lines), Outcome::Done(_)));
    }

    #[test]
    fn escaped_length_is_that_of_the_json() {
        let bytes: Vec<u8> = (0..=u8::MAX).chain("Zürich".bytes()).collect();
        let json = serde_json::to_string(&String::from_utf8_lossy(&bytes)).unwrap();
        assert_eq!(escaped_len(&bytes) + 2, json.len());
    }
}
