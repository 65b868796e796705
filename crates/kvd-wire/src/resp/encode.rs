//! Answers as bytes, in the shapes of RESP2 and RESP3. Knows nothing of commands.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;

use crate::output;

/// From this length on, in bytes, a value is handed to the socket as it lies in the store.
const SHARED_BYTES: usize = 16 << 10;

/// Which shapes a client understands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// Every connection begins with it.
    #[default]
    Resp2,
    /// Asked for by HELLO 3.
    Resp3,
}

impl Protocol {
    /// As HELLO and CLIENT LIST have it.
    pub fn number(self) -> i64 {
        match self {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

/// Answers that are to be sent on one connection.
#[derive(Debug, Default)]
pub struct Output {
    bytes: output::Output,
    protocol: Protocol,
}

/// A push of strings, encoded once for all receivers. It lacks the first byte, in which the protocols differ.
#[derive(Debug)]
pub struct Push(Bytes);

impl Push {
    /// Encodes these strings.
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

    /// Its length.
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
    /// Nothing yet, to be written in these shapes.
    pub fn new(protocol: Protocol) -> Output {
        Output { protocol, ..Output::default() }
    }

    /// The shapes in which it is written.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Writes what follows in other shapes.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// A line: what kind it is, and its text.
    fn line(&mut self, kind: u8, text: &[u8]) {
        self.extend(&[kind]);
        self.extend(text);
        self.extend(b"\r\n");
    }

    fn number(&mut self, kind: u8, number: usize) {
        self.line(kind, itoa::Buffer::new().format(number).as_bytes());
    }

    /// A word such as OK.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    /// What went wrong; the first word is a code. Line breaks would end it early: they become spaces.
    pub fn error(&mut self, text: &str) {
        if text.bytes().any(|byte| matches!(byte, b'\r' | b'\n')) {
            self.line(b'-', text.replace(['\r', '\n'], " ").as_bytes());
        } else {
            self.line(b'-', text.as_bytes());
        }
    }

    /// A number.
    pub fn integer(&mut self, number: i64) {
        self.line(b':', itoa::Buffer::new().format(number).as_bytes());
    }

    /// A number that is spelt already.
    pub fn integer_text(&mut self, digits: &[u8]) {
        self.line(b':', digits);
    }

    /// How much there is of something.
    pub fn count(&mut self, count: usize) {
        self.number(b':', count);
    }

    /// Bytes, copied.
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.number(b'$', bytes.len());
        self.extend(bytes);
        self.extend(b"\r\n");
    }

    /// Bytes, shared if they are many.
    pub fn value(&mut self, bytes: &Bytes) {
        if bytes.len() < SHARED_BYTES {
            return self.bulk(bytes);
        }
        self.number(b'$', bytes.len());
        self.share(bytes.clone());
        self.extend(b"\r\n");
    }

    /// Text that people read.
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

    /// Nothing, where a string is asked for.
    pub fn null(&mut self) {
        self.bytes.extend(if self.protocol == Protocol::Resp2 { b"$-1\r\n" } else { b"_\r\n" });
    }

    /// Nothing, where an array is asked for.
    pub fn null_array(&mut self) {
        self.bytes.extend(if self.protocol == Protocol::Resp2 { b"*-1\r\n" } else { b"_\r\n" });
    }

    /// So many things follow.
    pub fn array(&mut self, len: usize) {
        self.number(b'*', len);
    }

    /// So many things follow that answer no request.
    pub fn push(&mut self, len: usize) {
        self.number(self.push_kind(), len);
    }

    /// A whole push, shared if it is long.
    pub fn pushed(&mut self, push: &Push) {
        self.bytes.extend(&[self.push_kind()]);
        if push.bytes() < SHARED_BYTES { self.extend(&push.0) } else { self.share(push.0.clone()) }
    }

    fn push_kind(&self) -> u8 {
        if self.protocol == Protocol::Resp2 { b'*' } else { b'>' }
    }

    /// So many different things follow, in no order.
    pub fn set(&mut self, len: usize) {
        self.number(if self.protocol == Protocol::Resp2 { b'*' } else { b'~' }, len);
    }

    /// So many pairs follow.
    pub fn map(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp2 => self.number(b'*', 2 * len),
            Protocol::Resp3 => self.number(b'%', len),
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
    fn each_shape_in_each_protocol() {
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
        let same = "+OK\r\n-ERR a  b\r\n:-7\r\n:42\r\n$3\r\na\0b\r\n";
        let resp2 = format!("{same}$-1\r\n*-1\r\n*1\r\n*2\r\n*6\r\n$2\r\nhi\r\n");
        let resp3 = format!("{same}_\r\n_\r\n*1\r\n~2\r\n%3\r\n=6\r\ntxt:hi\r\n");
        assert_eq!(write(Protocol::Resp2), resp2.as_bytes());
        assert_eq!(write(Protocol::Resp3), resp3.as_bytes());
    }

    #[test]
    fn large_values_are_shared_and_small_ones_copied() {
        let mut output = Output::default();
        output.value(&Bytes::from_static(b"small"));
        assert_eq!(output.own_len(), output.len());
        output.value(&Bytes::from(vec![7; SHARED_BYTES]));
        assert_eq!(output.own_len(), output.len() - SHARED_BYTES);
        assert!(bytes(output).ends_with(b"\x07\r\n"));
    }
}
