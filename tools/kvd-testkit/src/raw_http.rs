//! A raw HTTP/1.1 client for malformed or byte-exact requests that an HTTP library would not send.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};

use crate::socket::Socket;

/// The maximum number of headers in a response.
const HEADERS_MAX: usize = 64;

/// A [`Socket`] that parses HTTP responses.
#[derive(Debug)]
pub struct RawConnection(Socket);

impl Deref for RawConnection {
    type Target = Socket;

    fn deref(&self) -> &Socket {
        &self.0
    }
}

impl DerefMut for RawConnection {
    fn deref_mut(&mut self) -> &mut Socket {
        &mut self.0
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawResponse {
    pub status: u16,
    /// The headers in order, with the original case of their names.
    pub headers: Vec<(String, Vec<u8>)>,
    pub body: Vec<u8>,
}

impl RawConnection {
    pub fn open(address: SocketAddr) -> RawConnection {
        RawConnection(Socket::connect(address))
    }

    /// Reads the next response, including interim (1xx) responses. Use `read_head_response` for HEAD requests.
    ///
    /// Panics if the response is truncated or chunked, or if the server sends nothing for a minute.
    pub fn read_response(&mut self) -> RawResponse {
        self.read(false)
    }

    /// Reads the response to a HEAD request, which never has a body.
    pub fn read_head_response(&mut self) -> RawResponse {
        self.read(true)
    }

    fn read(&mut self, to_head: bool) -> RawResponse {
        let mut response = self.read_head();
        let bodyless = to_head || response.status < 200 || matches!(response.status, 204 | 304);
        assert!(
            bodyless || response.header("transfer-encoding").is_none(),
            "unexpected chunked response: \
             {response:?}"
        );

        let length = response.header("content-length").map(|length| length.parse().expect("a length is a number"));
        response.body = match length {
            _ if bodyless => Vec::new(),
            Some(length) => self.take(length),
            None => self.wait_until_closed(),
        };
        response
    }

    /// Reads the status line and headers of a response, but not its body.
    pub(crate) fn read_head(&mut self) -> RawResponse {
        loop {
            if let Some(response) = self.take_head() {
                return response;
            }
            assert!(self.receive() > 0, "the connection closed after {:?}", self.received.escape_ascii().to_string());
        }
    }

    /// Reads the next chunk of a chunked body. The last chunk is empty. Returns `None` if the connection closes first.
    pub(crate) fn read_chunk(&mut self) -> Option<Vec<u8>> {
        loop {
            let parsed = httparse::parse_chunk_size(&self.received).expect("chunks have sizes");
            if let httparse::Status::Complete((begin, size)) = parsed {
                let end = begin + usize::try_from(size).expect("a chunk fits memory");
                // Each chunk is followed by CRLF.
                if self.received.len() >= end + 2 {
                    let chunk = self.received[begin..end].to_vec();
                    self.received.drain(..end + 2);
                    return Some(chunk);
                }
            }
            if self.receive() == 0 {
                return None;
            }
        }
    }

    /// Parses the status line and headers if they have been received completely.
    fn take_head(&mut self) -> Option<RawResponse> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let parsed = head.parse(&self.received).unwrap_or_else(|error| {
            panic!("invalid HTTP response ({error}): {:?}", self.received.escape_ascii().to_string())
        });
        let httparse::Status::Complete(length) = parsed else { return None };

        let response = RawResponse {
            status: head.code.expect("a complete head has a status"),
            headers: head.headers.iter().map(|header| (header.name.to_owned(), header.value.to_vec())).collect(),
            body: Vec::new(),
        };
        self.received.drain(..length);
        Some(response)
    }

    fn take(&mut self, length: usize) -> Vec<u8> {
        while self.received.len() < length {
            let missing = length - self.received.len();
            assert!(self.receive() > 0, "the connection closed {missing} bytes before the end of the body");
        }
        self.received.drain(..length).collect()
    }
}

impl RawResponse {
    /// Returns the first header with this name. Panics if it is not UTF-8.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(header, _)| header.eq_ignore_ascii_case(name))?;
        Some(std::str::from_utf8(value).expect("our headers are text"))
    }

    /// Returns the body as text. Panics if it is not UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("the body is text")
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// Connects to a mock server that sends these bytes and closes the connection.
    fn answered(bytes: &'static [u8]) -> RawConnection {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connection = RawConnection::open(listener.local_addr().unwrap());
        thread::spawn(move || listener.accept().unwrap().0.write_all(bytes).unwrap());
        connection
    }

    #[test]
    fn consecutive_responses_are_split_by_their_framing() {
        let mut connection = answered(
            b"HTTP/1.1 100 Continue\r\n\r\n\
              HTTP/1.1 200 OK\r\nContent-Length: 3\r\nETag: \"x\"\r\n\r\nabc\
              HTTP/1.1 204 No Content\r\n\r\n\
              HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n\
              HTTP/1.1 400 Bad Request\r\n\r\nto the end",
        );

        assert_eq!(connection.read_response().status, 100);
        let whole = connection.read_response();
        assert_eq!((whole.status, whole.header("etag"), whole.text()), (200, Some("\"x\""), "abc"));
        assert_eq!(connection.read_response().status, 204);
        assert_eq!(connection.read_head_response().header("content-length"), Some("9"));
        let last = connection.read_response();
        assert_eq!((last.status, last.text()), (400, "to the end"));
        assert!(connection.is_closed());
    }

    #[test]
    #[should_panic(expected = "the connection closed 2 bytes before the end of the body")]
    fn truncated_body_panics() {
        answered(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nabc").read_response();
    }
}
