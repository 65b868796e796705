//! A blocking reader of server-sent events. It reads only on demand, so tests can simulate slow clients.

use std::net::SocketAddr;

use crate::raw_http::{RawConnection, RawResponse};

/// An HTTP response that streams server-sent events.
#[derive(Debug)]
pub struct EventStream {
    connection: RawConnection,
    head: RawResponse,
    /// The received bytes that have not been returned in a block yet.
    text: Vec<u8>,
    /// The length of the prefix of `text` that is known to contain no block terminator.
    searched: usize,
    /// `Some(true)` after a clean end of the stream, and `Some(false)` after a broken connection.
    ended: Option<bool>,
}

/// A group of lines in an event stream, terminated by an empty line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Block {
    /// All comment lines, concatenated.
    pub comment: String,
    /// The revision in the event ID, unless the watch covers several partitions.
    pub id: Option<u64>,
    /// The complete event ID, from which a client can resume.
    pub ids: Option<String>,
    pub event: Option<String>,
    /// The payload. A block without data is not an event.
    pub data: Option<String>,
}

impl EventStream {
    /// Requests an event stream. Each line of `headers` must end with a newline. Panics on any other kind of response.
    pub fn open(address: SocketAddr, target: &str, headers: &str) -> EventStream {
        let mut connection = RawConnection::open(address);
        let headers = headers.replace('\n', "\r\n");
        connection.send(format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n").as_bytes());

        let head = connection.read_head();
        assert_eq!(
            (head.status, head.header("content-type")),
            (200, Some("text/event-stream; charset=utf-8")),
            "{head:?}"
        );
        assert_eq!(
            head.header("transfer-encoding"),
            Some("chunked"),
            "chunked encoding distinguishes a clean end \
             from a broken connection"
        );
        EventStream { connection, head, text: Vec::new(), searched: 0, ended: None }
    }

    /// Returns the status and headers of the response.
    pub fn head(&self) -> &RawResponse {
        &self.head
    }

    /// Returns the next complete block, or `None` at the end of the stream. Panics if the block is malformed or the
    /// server sends nothing for a minute.
    pub fn next_block(&mut self) -> Option<Block> {
        loop {
            let end = self.text[self.searched..].windows(2).position(|pair| pair == b"\n\n");
            if let Some(end) = end.map(|end| self.searched + end) {
                self.searched = 0;
                let block = std::str::from_utf8(&self.text[..end])
                    .expect("a stream is text")
                    .lines()
                    .fold(Block::default(), |block, line| block.with_line(line));
                self.text.drain(..end + 2);
                return Some(block);
            }

            if self.ended.is_some() {
                return None;
            }
            // The terminator may start at the last byte received.
            self.searched = self.text.len().saturating_sub(1);
            match self.connection.read_chunk() {
                Some(chunk) if chunk.is_empty() => self.ended = Some(true),
                Some(chunk) => self.text.extend(chunk),
                None => self.ended = Some(false),
            }
        }
    }

    /// Returns the next block that has data. Panics if the stream ends first.
    pub fn next_event(&mut self) -> Block {
        loop {
            let block = self.next_block().expect("an event follows");
            if block.data.is_some() {
                return block;
            }
        }
    }

    /// Returns whether the stream ended cleanly, without a partial block. Panics if it has not ended.
    pub fn ended_cleanly(&self) -> bool {
        self.ended.expect("the end was reached") && self.text.is_empty()
    }
}

impl Block {
    fn with_line(mut self, line: &str) -> Block {
        match line.split_once(": ").expect("a name, a colon and a space, or a comment") {
            ("", comment) => self.comment.push_str(comment),
            ("id", ids) => {
                let revision = ids.split_once('.').map_or(ids, |(revision, _)| revision);
                self.id = (!ids.contains('-')).then(|| revision.parse().expect("an id starts with a revision"));
                self.ids = Some(ids.to_owned());
            }
            ("event", event) => self.event = Some(event.to_owned()),
            ("data", data) => assert!(self.data.replace(data.to_owned()).is_none(), "data is one line"),
            (name, _) => panic!("no such field: {name}"),
        }
        self
    }
}
