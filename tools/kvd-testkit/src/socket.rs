//! A buffered TCP connection on which the raw HTTP and RESP clients are built.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

/// The time after which a silent server is considered to hang.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// A TCP connection with read and write timeouts, so that a stuck server cannot hang a test.
#[derive(Debug)]
pub struct Socket {
    stream: TcpStream,
    /// The received bytes that have not been consumed yet.
    pub(crate) received: Vec<u8>,
}

impl Socket {
    pub(crate) fn connect(address: SocketAddr) -> Socket {
        let stream = TcpStream::connect(address).unwrap_or_else(|error| panic!("cannot connect to {address}: {error}"));
        stream.set_nodelay(true).expect("a TCP option can be set");
        stream.set_read_timeout(Some(ANSWER_TIMEOUT)).expect("a timeout can be set");
        stream.set_write_timeout(Some(ANSWER_TIMEOUT)).expect("a timeout can be set");
        Socket { stream, received: Vec::new() }
    }

    /// Returns a second handle to the connection, for sending while this handle reads.
    pub fn clone_writer(&self) -> Socket {
        Socket { stream: self.stream.try_clone().expect("a socket can be shared"), received: Vec::new() }
    }

    /// Sends the bytes unchanged. Panics if the connection is closed.
    pub fn send(&mut self, bytes: &[u8]) {
        self.try_send(bytes).expect("the server accepts the bytes");
    }

    /// Sends the bytes, and returns an error if the server closes the connection meanwhile.
    pub fn try_send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Shuts down the write side of the connection. Responses can still be read.
    pub fn finish_sending(&mut self) {
        self.stream.shutdown(Shutdown::Write).expect("the connection is open");
    }

    /// Returns whether the server has sent nothing that is still unread. Does not wait.
    pub fn is_silent(&self) -> bool {
        self.stream.set_nonblocking(true).expect("a socket option can be set");
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false).expect("a socket option can be set");

        self.received.is_empty() && peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Returns whether the server closes the connection without sending more data. Panics after a minute of silence.
    pub fn is_closed(&mut self) -> bool {
        self.received.is_empty() && self.receive() == 0
    }

    /// Waits until the server closes the connection, and returns all unread bytes. Panics after a minute of silence.
    pub fn wait_until_closed(&mut self) -> Vec<u8> {
        while self.receive() > 0 {}
        std::mem::take(&mut self.received)
    }

    /// Waits for more data and returns the number of bytes received, or 0 if the connection is closed.
    pub(crate) fn receive(&mut self) -> usize {
        let mut buffer = [0; 64 << 10];
        let count = match self.stream.read(&mut buffer) {
            Ok(count) => count,
            // The connection is reset if the server closes it with unread data.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => 0,
            Err(error) => panic!("no response: {error}"),
        };
        self.received.extend_from_slice(&buffer[..count]);
        count
    }
}
