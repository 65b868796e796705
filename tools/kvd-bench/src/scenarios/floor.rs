//! `kvd-bench floor` is a single-threaded GET server for HTTP and RESP that has no parser and no store. It copies the
//! key's digits from a fixed position in the request into a fixed response.
//!
//! Its cost is that of the system calls alone, for a server that reads and writes each socket with its own call.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};

use anyhow::Context;
use memchr::memmem;
use rustix::event::epoll;

use crate::args::FloorOptions;
use crate::keys::KEY_BYTES;
use crate::load::{DIGITS, KEY_PREFIX, digits};

const READ_BYTES: usize = 64 << 10;

/// The fixed bytes around the key in a request and around the value in a response.
struct Protocol {
    /// Request bytes before the key.
    prefix: &'static [u8],
    /// The terminator that ends the request after the key.
    end: &'static [u8],
    /// Response bytes before the value.
    head: String,
    /// Response bytes after the digits with which the value begins.
    tail: String,
}

struct Connection {
    stream: TcpStream,
    /// Index of the connection's protocol.
    protocol_index: usize,
    /// An incomplete request from the previous read.
    partial: Vec<u8>,
    /// Response bytes not yet written to the socket.
    out: Vec<u8>,
}

/// Serves requests until the process is killed.
pub(crate) fn floor(options: &FloorOptions) -> anyhow::Result<()> {
    let first_missing = digits(options.keys as u32);
    let protocols = protocols(options.value_bytes);
    let listen = |_| TcpListener::bind("127.0.0.1:0").context("cannot bind a port");
    let listeners = (0..protocols.len()).map(listen).collect::<anyhow::Result<Vec<_>>>()?;
    let [http, resp] = [listeners[0].local_addr()?, listeners[1].local_addr()?];
    anstream::println!("{}", serde_json::json!({ "listen": [http], "resp": [resp] }));

    let ready = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    for (protocol_index, listener) in listeners.iter().enumerate() {
        epoll::add(&ready, listener, epoll::EventData::new_u64(protocol_index as u64), epoll::EventFlags::IN)?;
    }

    // Event IDs number the listeners first, then the connections.
    let mut connections: Vec<Option<Connection>> = Vec::new();
    let mut events = Vec::with_capacity(1024);
    let mut buffer = vec![0; READ_BYTES];
    loop {
        events.clear();
        // The wait is interrupted when a benchmark suspends this process and resumes it.
        rustix::io::retry_on_intr(|| epoll::wait(&ready, rustix::buffer::spare_capacity(&mut events), None))?;
        for event in &events {
            let id = event.data.u64() as usize;
            if let Some(listener) = listeners.get(id) {
                let (stream, _) = listener.accept()?;
                stream.set_nodelay(true)?;
                stream.set_nonblocking(true)?;
                let changes = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::ET;
                let connection_id = (listeners.len() + connections.len()) as u64;
                epoll::add(&ready, &stream, epoll::EventData::new_u64(connection_id), changes)?;
                connections.push(Some(Connection { stream, protocol_index: id, partial: Vec::new(), out: Vec::new() }));
                continue;
            }

            let slot = &mut connections[id - listeners.len()];
            if let Some(connection) = slot
                && !connection.serve(&first_missing, &protocols[connection.protocol_index], &mut buffer)
            {
                *slot = None;
            }
        }
    }
}

fn protocols(value_bytes: usize) -> [Protocol; 2] {
    // Use the same headers as kvd, so that responses have the same size.
    let head = format!(
        "HTTP/1.1 200 OK\r\netag: \"e1b2c3d4-1000000\"\r\nkvd-revision: 1000000\r\ncontent-type: application/octet-stream\r\n\
         accept-ranges: bytes\r\nx-content-type-options: nosniff\r\ncontent-security-policy: default-src 'none'; sandbox\r\n\
         cross-origin-resource-policy: same-origin\r\ncache-control: no-cache\r\ncontent-length: {value_bytes}\r\n\
         date: Thu, 01 Jan 1970 00:00:00 GMT\r\n\r\n"
    );
    let padding = "v".repeat(value_bytes.saturating_sub(DIGITS));
    [
        Protocol { prefix: b"GET /v1/keys/", end: b"\r\n\r\n", head, tail: padding.clone() },
        Protocol {
            prefix: b"*2\r\n$3\r\nGET\r\n$16\r\n",
            end: b"\r\n",
            head: format!("${value_bytes}\r\n"),
            tail: format!("{padding}\r\n"),
        },
    ]
}

impl Connection {
    /// Serves pending requests. Returns false if the connection must close, including after any request other than a
    /// GET of a key whose digits are below `first_missing`.
    fn serve(&mut self, first_missing: &[u8], protocol: &Protocol, buffer: &mut [u8]) -> bool {
        let key_at = protocol.prefix.len();
        loop {
            let partial = self.partial.len();
            buffer[..partial].copy_from_slice(&self.partial);
            let read = match self.stream.read(&mut buffer[partial..]) {
                Ok(0) => return false,
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => return false,
            };

            let mut requests = &buffer[..partial + read];
            while let Some((start, rest)) = requests.split_at_checked(key_at + KEY_BYTES)
                && let Some(end) = memmem::find(rest, protocol.end)
            {
                let key_digits = &start[key_at + KEY_PREFIX.len()..];
                if !start.starts_with(protocol.prefix) || key_digits >= first_missing {
                    return false;
                }

                self.out.extend_from_slice(protocol.head.as_bytes());
                self.out.extend_from_slice(key_digits);
                self.out.extend_from_slice(protocol.tail.as_bytes());
                requests = &rest[end + protocol.end.len()..];
            }

            self.partial.clear();
            self.partial.extend_from_slice(requests);
            if partial + read < buffer.len() {
                break;
            }
        }
        self.write()
    }

    fn write(&mut self) -> bool {
        let mut written = 0;
        while written < self.out.len() {
            match self.stream.write(&self.out[written..]) {
                Ok(count) => written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => return false,
            }
        }
        self.out.drain(..written);
        true
    }
}
