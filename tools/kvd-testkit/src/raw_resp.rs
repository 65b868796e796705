//! A raw Redis protocol client for requests that a client library would not send, and a runner for scripts of commands
//! and expected replies.

use std::fmt;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};

use crate::socket::Socket;

/// A [`Socket`] that parses RESP replies.
#[derive(Debug)]
pub struct RespConnection(Socket);

impl Deref for RespConnection {
    type Target = Socket;

    fn deref(&self) -> &Socket {
        &self.0
    }
}

impl DerefMut for RespConnection {
    fn deref_mut(&mut self) -> &mut Socket {
        &mut self.0
    }
}

/// A RESP2 or RESP3 reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RespReply {
    Simple(String),
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    /// A verbatim string, including its format prefix.
    Verbatim(Vec<u8>),
    Null,
    Array(Vec<RespReply>),
    /// An out-of-band push message.
    Push(Vec<RespReply>),
    Set(Vec<RespReply>),
    /// A map, stored as alternating keys and values.
    Map(Vec<RespReply>),
}

impl fmt::Display for RespReply {
    /// Formats the reply on one line: `OK`, `(error) ERR ..`, `(integer) 1`, `"text"`, `(nil)`, `[..]`, `{..}`,
    /// `~[..]`, `>[..]` or `=".."`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = |open: &str, items: &[RespReply], close: &str| {
            let items: Vec<_> = items.iter().map(ToString::to_string).collect();
            write!(f, "{open}{}{close}", items.join(", "))
        };
        match self {
            RespReply::Array(items) => all("[", items, "]"),
            RespReply::Push(items) => all(">[", items, "]"),
            RespReply::Set(items) => all("~[", items, "]"),
            RespReply::Map(items) => all("{", items, "}"),
            RespReply::Simple(text) => f.write_str(text),
            RespReply::Error(text) => write!(f, "(error) {text}"),
            RespReply::Integer(number) => write!(f, "(integer) {number}"),
            RespReply::Bulk(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            RespReply::Verbatim(bytes) => write!(f, "=\"{}\"", bytes.escape_ascii()),
            RespReply::Null => f.write_str("(nil)"),
        }
    }
}

impl RespConnection {
    pub fn open(address: SocketAddr) -> RespConnection {
        RespConnection(Socket::connect(address))
    }

    /// Sends one command and reads its reply.
    pub fn command<A: AsRef<[u8]>>(&mut self, arguments: &[A]) -> RespReply {
        self.send(&request(arguments));
        self.read()
    }

    /// Splits a line into arguments, sends them as a command, and returns the formatted reply.
    pub fn run_line(&mut self, line: &str) -> String {
        self.command(&words(line)).to_string()
    }

    /// Reads one reply. Panics if it is invalid or truncated, or if the server sends nothing for a minute.
    pub fn read(&mut self) -> RespReply {
        let answer = self.try_read();
        answer.unwrap_or_else(|| panic!("the connection closed after {:?}", self.received.escape_ascii().to_string()))
    }

    /// Reads one reply, or returns `None` if the server closes the connection.
    pub fn try_read(&mut self) -> Option<RespReply> {
        loop {
            if let Some((answer, len)) = parse(&self.received) {
                self.received.drain(..len);
                return Some(answer);
            }
            if self.receive() == 0 {
                return None;
            }
        }
    }
}

/// Encodes a command as a RESP array.
pub fn request<A: AsRef<[u8]>>(arguments: &[A]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments {
        let argument = argument.as_ref();
        bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
        bytes.extend_from_slice(argument);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Parses a reply and returns it with its length in bytes, or `None` if it is incomplete.
fn parse(bytes: &[u8]) -> Option<(RespReply, usize)> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let text = String::from_utf8_lossy(&bytes[1..end]).into_owned();
    let mut at = end + 2;
    let number = || text.parse::<i64>().unwrap_or_else(|_| panic!("expected a number in the reply, found {text:?}"));

    let answer = match bytes[0] {
        b'+' => RespReply::Simple(text),
        b'-' => RespReply::Error(text),
        b':' => RespReply::Integer(number()),
        b'_' => RespReply::Null,
        kind @ (b'$' | b'=') => match usize::try_from(number()) {
            Err(_) => RespReply::Null,
            Ok(len) => {
                let content = bytes.get(at..at + len)?.to_vec();
                assert_eq!(bytes.get(at + len..at + len + 2)?, b"\r\n", "a string exceeds its declared length");
                at += len + 2;
                if kind == b'$' { RespReply::Bulk(content) } else { RespReply::Verbatim(content) }
            }
        },
        kind @ (b'*' | b'~' | b'%' | b'>') => match usize::try_from(number()) {
            Err(_) => RespReply::Null,
            Ok(len) => {
                let mut items = Vec::new();
                for _ in 0..if kind == b'%' { 2 * len } else { len } {
                    let (item, len) = parse(&bytes[at..])?;
                    items.push(item);
                    at += len;
                }
                match kind {
                    b'*' => RespReply::Array(items),
                    b'~' => RespReply::Set(items),
                    b'>' => RespReply::Push(items),
                    _ => RespReply::Map(items),
                }
            }
        },
        other => panic!("unknown RESP type {:?}", char::from(other)),
    };

    Some((answer, at))
}

/// Splits a line at spaces. Double-quoted strings support the escapes `\xHH`, `\n`, `\r`, `\"` and `\\`.
fn words(line: &str) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    let mut word = None::<Vec<u8>>;
    let mut is_quoted = false;
    let mut rest = line.bytes();

    while let Some(byte) = rest.next() {
        match byte {
            b'"' => {
                is_quoted = !is_quoted;
                word.get_or_insert_default();
            }
            b' ' if !is_quoted => words.extend(word.take()),
            b'\\' if is_quoted => {
                let mut next = || rest.next().expect("a character follows the backslash");
                let escaped = match next() {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b'x' => {
                        let digits = [next(), next()];
                        let digits = std::str::from_utf8(&digits).expect("digits are ASCII");
                        u8::from_str_radix(digits, 16).expect("two hexadecimal digits follow \\x")
                    }
                    other => other,
                };
                word.get_or_insert_default().push(escaped);
            }
            other => word.get_or_insert_default().push(other),
        }
    }

    assert!(!is_quoted, "a quote is not closed: {line}");
    words.extend(word);
    words
}

/// Runs a script against a server, and panics with a list of all unexpected replies.
///
/// A line `NAME> COMMAND` sends a command on the named connection. The next line is the expected reply, or `...` to
/// accept any reply. The command `...` sends nothing and reads a push message. Lines that start with `#` are comments.
///
/// An uppercase letter in `NAME` marks a command where kvd differs from Redis. Such commands are skipped if `is_redis`
/// is set.
pub fn run_script(address: SocketAddr, script: &str, is_redis: bool) {
    let mut connections = std::collections::BTreeMap::new();
    let mut wrong = String::new();
    let mut lines = (1..).zip(script.lines()).filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
    while let Some((number, line)) = lines.next() {
        let (name, command) = line.split_once("> ").unwrap_or_else(|| panic!("line {number} is not a command: {line}"));
        let (_, expected) = lines.next().unwrap_or_else(|| panic!("line {number} has no expected reply"));
        if is_redis && name.contains(|c: char| c.is_ascii_uppercase()) {
            continue;
        }

        let name = name.to_ascii_lowercase();
        let connection = connections.entry(name).or_insert_with(|| RespConnection::open(address));
        let shown = if command == "..." { connection.read().to_string() } else { connection.run_line(command) };
        if shown != expected && expected != "..." {
            wrong += &format!("line {number}: {command}\n  expected {expected}\n  received {shown}\n");
        }
    }
    assert!(wrong.is_empty(), "\n{wrong}");
}
