//! Encodes replies in RESP2 or RESP3.

use std::ops::{Deref, DerefMut, Range};

use bytes::Bytes;
use kvd_types::output;
use kvd_types::{Answer, Collection, Item, Items};

use crate::{double, number};

/// Values of at least this many bytes are passed to the socket by reference instead of being copied.
const SHARED_BYTES: usize = 16 << 10;

/// The RESP version that a connection uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The initial protocol of every connection.
    #[default]
    Resp2,
    /// Selected with `HELLO 3`.
    Resp3,
}

impl Protocol {
    /// Returns the version number that HELLO and CLIENT LIST report.
    pub fn number(self) -> i64 {
        match self {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

/// The buffer of encoded replies for one connection.
#[derive(Debug, Default)]
pub struct Output {
    bytes: output::Output,
    protocol: Protocol,
    /// Whether an error may have been written since the last call of `take_errors`.
    may_have_errors: bool,
}

/// A push message that is encoded once for all receivers. It omits the leading type byte, which differs between RESP2
/// and RESP3.
#[derive(Debug)]
pub struct Push(Bytes);

impl Push {
    pub fn new(strings: &[&[u8]]) -> Push {
        const FRAME_BYTES: usize = 16;
        let mut bytes = Vec::with_capacity(strings.iter().map(|string| string.len() + FRAME_BYTES).sum());
        let mut digits = itoa::Buffer::new();

        bytes.extend_from_slice(digits.format(strings.len()).as_bytes());
        for string in strings {
            for part in [b"\r\n$", digits.format(string.len()).as_bytes(), b"\r\n", string] {
                bytes.extend_from_slice(part);
            }
        }
        bytes.extend_from_slice(b"\r\n");
        Push(bytes.into())
    }

    /// Returns the strings from which the message was created.
    pub fn strings(&self) -> Vec<&[u8]> {
        let after_line =
            |bytes: &[u8]| bytes.iter().position(|byte| *byte == b'\n').expect("each header is a line") + 1;
        let mut strings = Vec::new();
        let mut rest = &self.0[after_line(&self.0)..];

        while !rest.is_empty() {
            let (header, body) = rest.split_at(after_line(rest));
            let digits = header.iter().filter(|byte| byte.is_ascii_digit());
            let length = digits.fold(0, |length, digit| 10 * length + usize::from(digit - b'0'));
            strings.push(&body[..length]);
            rest = &body[length + 2..];
        }
        strings
    }

    /// Returns the encoded length in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }
}

impl Deref for Output {
    type Target = output::Output;

    fn deref(&self) -> &output::Output {
        &self.bytes
    }
}

impl DerefMut for Output {
    fn deref_mut(&mut self) -> &mut output::Output {
        &mut self.bytes
    }
}

impl Output {
    pub fn new(protocol: Protocol) -> Output {
        Output { protocol, ..Output::default() }
    }

    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Changes the protocol for subsequent replies.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// Writes the type byte `kind`, then `text` and CRLF.
    fn line(&mut self, kind: u8, text: &[u8]) {
        self.extend(&[kind]);
        self.extend(text);
        self.extend(b"\r\n");
    }

    /// Writes a line with a number. Most numbers are short lengths, whose lines need no call to `memcpy`.
    #[inline]
    fn number(&mut self, kind: u8, number: usize) {
        let digit = |number: usize| b'0' + number as u8;
        match number {
            0..10 => self.extend(&[kind, digit(number), b'\r', b'\n']),
            10..100 => self.extend(&[kind, digit(number / 10), digit(number % 10), b'\r', b'\n']),
            _ => self.line(kind, itoa::Buffer::new().format(number).as_bytes()),
        }
    }

    /// Writes a simple string, such as `OK`.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    #[inline]
    pub fn ok(&mut self) {
        self.extend(b"+OK\r\n");
    }

    /// Writes an error whose first word is the error code. Line breaks would end the reply early, so they are replaced
    /// with spaces.
    pub fn error(&mut self, text: &str) {
        self.may_have_errors = true;
        if text.bytes().any(|byte| matches!(byte, b'\r' | b'\n')) {
            self.line(b'-', text.replace(['\r', '\n'], " ").as_bytes());
        } else {
            self.line(b'-', text.as_bytes());
        }
    }

    /// Moves the first `len` bytes of `other` to this buffer.
    pub fn take_from(&mut self, other: &mut Output, len: usize) {
        self.bytes.take_from(&mut other.bytes, len);
        self.may_have_errors |= other.may_have_errors;
        other.may_have_errors &= !other.is_empty();
    }

    /// Notes that replies which were encoded elsewhere have been appended, and may contain errors.
    pub fn note_foreign_replies(&mut self) {
        self.may_have_errors = true;
    }

    /// Calls `visit` with the offset and the message of each error in the buffer, also inside arrays. Call this once before
    /// sending the buffer, which must start with a reply. It costs only a branch if no error has been written.
    #[inline]
    pub fn take_errors(&mut self, visit: impl FnMut(usize, &[u8])) {
        if self.may_have_errors {
            self.scan_errors(visit);
        }
    }

    #[cold]
    fn scan_errors(&mut self, mut visit: impl FnMut(usize, &[u8])) {
        self.may_have_errors = false;

        // Only the contents of a string can continue in the next chunk.
        let mut skipped = 0;
        let mut chunk_end = 0;
        for mut chunk in self.chunks() {
            chunk_end += chunk.len();
            while let Some(rest) = chunk.get(skipped..)
                && let Some(end) = rest.iter().position(|byte| *byte == b'\r')
            {
                let mut string_len = None;
                match &rest[..end] {
                    [b'-', message @ ..] => visit(chunk_end - rest.len(), message),
                    [b'$' | b'=', len @ ..] => {
                        string_len = number::integer(len).and_then(|len| usize::try_from(len).ok())
                    }
                    _ => {}
                }
                chunk = rest;
                skipped = end + 2 + string_len.map_or(0, |len| len + 2);
            }
            skipped = skipped.saturating_sub(chunk.len());
        }
    }

    pub fn integer(&mut self, number: i64) {
        match usize::try_from(number) {
            Ok(count) => self.count(count),
            Err(_) => self.line(b':', itoa::Buffer::new().format(number).as_bytes()),
        }
    }

    /// Writes an integer reply from already formatted digits.
    pub fn integer_text(&mut self, digits: &[u8]) {
        self.line(b':', digits);
    }

    /// Writes a count as an integer reply.
    pub fn count(&mut self, count: usize) {
        self.number(b':', count);
    }

    /// Writes a bulk string by copying `bytes`.
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.number(b'$', bytes.len());
        self.extend(bytes);
        self.extend(b"\r\n");
    }

    /// Works like [`Output::bulk`], for one of the many strings that a reply can have.
    #[inline]
    pub fn element(&mut self, bytes: &[u8]) {
        self.make_room(bytes.len());
        self.bulk(bytes);
    }

    /// Writes a bulk string, sharing `bytes` instead of copying if it is large.
    pub fn value(&mut self, bytes: &Bytes) {
        if bytes.len() < SHARED_BYTES {
            return self.element(bytes);
        }
        self.number(b'$', bytes.len());
        self.share(bytes.clone());
        self.extend(b"\r\n");
    }

    /// Writes a paged string as a bulk string.
    pub fn pages(&mut self, string: &Collection) {
        self.page_range(string, 0..string.len());
    }

    /// Writes a range of a paged string as a bulk string. The range must lie within the string.
    pub fn page_range(&mut self, string: &Collection, range: Range<usize>) {
        self.number(b'$', range.len());
        self.share_pages(string, range);
        self.extend(b"\r\n");
    }

    /// Writes human-readable text: a verbatim string in RESP3, or a bulk string in RESP2.
    pub fn verbatim(&mut self, text: &str) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text.as_bytes()),
            Protocol::Resp3 => {
                const FORMAT: &str = "txt:";
                self.number(b'=', FORMAT.len() + text.len());
                self.extend(FORMAT.as_bytes());
                self.extend(text.as_bytes());
                self.extend(b"\r\n");
            }
        }
    }

    /// Writes a null in place of a bulk string.
    pub fn null(&mut self) {
        self.bytes.extend(if self.protocol == Protocol::Resp2 { b"$-1\r\n" } else { b"_\r\n" });
    }

    /// Writes a null in place of an array.
    pub fn null_array(&mut self) {
        self.bytes.extend(if self.protocol == Protocol::Resp2 { b"*-1\r\n" } else { b"_\r\n" });
    }

    /// Writes the header of an array with `len` elements.
    pub fn array(&mut self, len: usize) {
        self.number(b'*', len);
    }

    /// Writes the header of a push message with `len` elements.
    pub fn push(&mut self, len: usize) {
        self.number(self.push_kind(), len);
    }

    /// Writes a pre-encoded push message, sharing it instead of copying if it is large.
    pub fn pushed(&mut self, push: &Push) {
        self.bytes.extend(&[self.push_kind()]);
        if push.bytes() < SHARED_BYTES { self.extend(&push.0) } else { self.share(push.0.clone()) }
    }

    fn push_kind(&self) -> u8 {
        if self.protocol == Protocol::Resp2 { b'*' } else { b'>' }
    }

    /// Writes the header of a set with `len` elements. RESP2 uses an array instead.
    pub fn set(&mut self, len: usize) {
        self.number(if self.protocol == Protocol::Resp2 { b'*' } else { b'~' }, len);
    }

    /// Writes the header of a map with `len` pairs. RESP2 uses a flat array instead.
    pub fn map(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp2 => self.number(b'*', 2 * len),
            Protocol::Resp3 => self.number(b'%', len),
        }
    }

    /// Writes a floating-point number. RESP2 uses a bulk string instead.
    pub fn double(&mut self, number: f64) {
        double::format(number, |text| match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => self.line(b',', text),
        });
    }

    /// Writes the result of an operation.
    pub fn answer(&mut self, answer: &Answer) {
        self.items(&mut answer.items(), 1);
    }

    /// Works like [`Output::answer`], and frees the answer meanwhile.
    pub fn large_answer(&mut self, answer: Answer) {
        self.items(&mut answer.into_items(), 1);
    }

    /// Writes the next `count` items with their contents.
    fn items(&mut self, items: &mut impl Items, mut count: usize) {
        while count > 0
            && let Some(item) = items.next_item()
        {
            count -= 1;
            match (item, self.protocol) {
                (Item::Bytes(bytes), _) => self.element(bytes),
                (Item::Integer(number), _) => self.integer(number),
                (Item::Double(number), _) => self.double(number),
                (Item::Decimal(text), Protocol::Resp2) => self.bulk(text.as_bytes()),
                (Item::Decimal(text), Protocol::Resp3) => self.line(b',', text.as_bytes()),
                (Item::Status(text), _) => self.simple(text),
                (Item::Null, _) => self.null(),
                (Item::NullArray, _) => self.null_array(),
                (Item::Array(len), _) => {
                    self.array(len);
                    count += len;
                }
                (Item::Set(len), _) => {
                    self.set(len);
                    count += len;
                }
                (Item::Map(len), _) | (Item::Pairs(len), Protocol::Resp2) | (Item::NestedMap(len), Protocol::Resp3) => {
                    self.map(len);
                    count += 2 * len;
                }
                (Item::Pairs(len), Protocol::Resp3) | (Item::NestedMap(len), Protocol::Resp2) => {
                    self.array(len);
                    for _ in 0..len {
                        self.array(2);
                        self.items(items, 2);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;

    use super::*;

    fn bytes(mut output: Output) -> Vec<u8> {
        let length = output.len();
        output.copy_to_bytes(length).to_vec()
    }

    #[test]
    fn every_reply_type_is_encoded_in_both_protocols() {
        let write = |protocol| {
            let mut output = Output { protocol, ..Output::default() };
            output.simple("OK");
            output.error("ERR a\r\nb");
            output.integer(-7);
            output.integer_text(b"42");
            output.bulk(b"a\0b");
            output.null();
            output.null_array();
            output.array(1);
            output.set(2);
            output.map(3);
            output.verbatim("hi");
            bytes(output)
        };

        let common = "+OK\r\n-ERR a  b\r\n:-7\r\n:42\r\n$3\r\na\0b\r\n";
        let resp2 = format!("{common}$-1\r\n*-1\r\n*1\r\n*2\r\n*6\r\n$2\r\nhi\r\n");
        let resp3 = format!("{common}_\r\n_\r\n*1\r\n~2\r\n%3\r\n=6\r\ntxt:hi\r\n");
        assert_eq!(write(Protocol::Resp2), resp2.as_bytes());
        assert_eq!(write(Protocol::Resp3), resp3.as_bytes());
    }

    #[test]
    fn pairs_and_maps_are_nested_as_the_protocol_requires() {
        let mut answer = Answer::default();
        let items =
            [Item::NestedMap(1), Item::Bytes(b"k"), Item::Array(2), Item::Pairs(1), Item::Null, Item::Double(0.5)];
        for item in items.into_iter().chain([Item::Map(1), Item::Status("OK"), Item::Set(0)]) {
            answer.push(item);
        }

        for (protocol, expected) in [
            (Protocol::Resp2, "*1 *2 $1 k *2 *2 $-1 $3 0.5 *2 +OK *0 "),
            (Protocol::Resp3, "%1 $1 k *2 *1 *2 _ ,0.5 %1 +OK ~0 "),
        ] {
            let mut output = Output::new(protocol);
            output.answer(&answer);
            assert_eq!(String::from_utf8(bytes(output)).unwrap().replace("\r\n", " "), expected);
        }
    }

    #[test]
    fn large_values_are_shared_and_small_ones_copied() {
        let mut output = Output::default();
        output.value(&Bytes::from_static(b"small"));
        assert_eq!(output.chunk(), b"$5\r\nsmall\r\n");

        let stored = Bytes::from(vec![7; SHARED_BYTES]);
        output.value(&stored);
        assert!(!stored.is_unique() && output.held_bytes() < SHARED_BYTES);
        assert!(bytes(output).ends_with(b"\x07\r\n"));
    }

    #[test]
    fn errors_are_found_once_and_not_inside_strings() {
        let mut output = Output::new(Protocol::Resp3);
        output.error("ERR first");
        output.bulk(b"\r\n-NOT an error\r\n");
        output.value(&Bytes::from(b"-NOT\r\n".repeat(SHARED_BYTES)));
        output.array(3);
        output.verbatim("\r\n-NOT");
        output.null();
        output.error("OOM nested");

        let mut found = Vec::new();
        for _ in 0..2 {
            output.take_errors(|_, message| found.push(message.to_vec()));
        }
        assert_eq!(found, [&b"ERR first"[..], b"OOM nested"]);
    }
}
