//! A connection as bytes: sends exactly what it is given, keeps what has come. Knows no protocol; the raw clients have theirs on
//! top.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

/// Longer than any answer of a test takes; a server that is silent for so long hangs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to a server, on which every test ends, whatever that does.
#[derive(Debug)]
pub struct Socket {
    stream: TcpStream,
    /// Not yet part of an answer that was given out.
    pub(crate) received: Vec<u8>,
}

impl Socket {
    pub(crate) fn connect(address: SocketAddr) -> Socket {
        let stream = TcpStream::connect(address).unwrap_or_else(|error| panic!("can't connect to {address}: {error}"));
        stream.set_nodelay(true).expect("a TCP option can be set");
        stream.set_read_timeout(Some(ANSWER_TIMEOUT)).expect("a timeout can be set");
        stream.set_write_timeout(Some(ANSWER_TIMEOUT)).expect("a timeout can be set");
        Socket { stream, received: Vec::new() }
    }

    /// Another end of the same connection, to send by while this one reads.
    ///
    /// # Panics
    /// The system gives no handle.
    pub fn clone_writer(&self) -> Socket {
        Socket { stream: self.stream.try_clone().expect("a socket can be shared"), received: Vec::new() }
    }

    /// Sends these bytes and nothing else.
    ///
    /// # Panics
    /// When the connection is closed.
    pub fn send(&mut self, bytes: &[u8]) {
        self.try_send(bytes).expect("the server takes the bytes");
    }

    /// Sends these bytes to a server that may close the connection while they are on their way.
    ///
    /// # Errors
    /// The connection is closed.
    pub fn try_send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Says that nothing more will be sent; answers can still be read.
    ///
    /// # Panics
    /// When the connection is closed.
    pub fn finish_sending(&mut self) {
        self.stream.shutdown(Shutdown::Write).expect("the connection is open");
    }

    /// Whether the server closes the connection without another byte.
    ///
    /// # Panics
    /// When the server is silent for a minute.
    pub fn is_closed(&mut self) -> bool {
        self.received.is_empty() && self.receive() == 0
    }

    /// Waits until the server closes the connection, and returns what it sent before, answer or not.
    ///
    /// # Panics
    /// When the server is silent for a minute.
    pub fn wait_until_closed(&mut self) -> Vec<u8> {
        while self.receive() > 0 {}
        std::mem::take(&mut self.received)
    }

    /// Waits for further bytes; 0 when there will be none.
    pub(crate) fn receive(&mut self) -> usize {
        let mut buffer = [0; 64 << 10];
        let count = match self.stream.read(&mut buffer) {
            Ok(count) => count,
            // A server that closes with our bytes unread resets the connection.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => 0,
            Err(error) => panic!("no answer: {error}"),
        };
        self.received.extend_from_slice(&buffer[..count]);
        count
    }
}
