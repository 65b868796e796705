//! A mock HTTP server that sends scripted responses and records the requests that it receives.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use kvd_client::InfoAnswer;

/// Returns a new URL that refuses connections. Its port stays bound, so that no other server can take it.
pub(crate) fn unreachable_url() -> String {
    let socket = Box::leak(Box::new(tokio::net::TcpSocket::new_v4().unwrap()));
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    format!("http://{}", socket.local_addr().unwrap())
}

/// The mock server's reaction to the next request on a connection.
#[derive(Clone, Debug)]
pub(crate) enum Reaction {
    /// Responds with these bytes.
    Answer(Vec<u8>),
    /// Closes the connection without responding.
    Close,
    /// Never responds.
    Hang,
}

/// A recorded request.
#[derive(Debug)]
pub(crate) struct RecordedRequest {
    /// The zero-based index of the connection on which the request arrived.
    pub(crate) connection: usize,
    /// The request line, such as `GET /v1/keys/a HTTP/1.1`.
    pub(crate) line: String,
    /// The header lines in lower case, formatted as `name: value`.
    pub(crate) headers: Vec<String>,
    pub(crate) body: Vec<u8>,
}

/// The mock server. Its thread exits with the test process at the latest.
#[derive(Debug)]
pub(crate) struct MockServer {
    /// The server's URL, in the form `http://127.0.0.1:port`.
    pub(crate) url: String,
    /// The recorded requests in arrival order.
    pub(crate) seen: Receiver<RecordedRequest>,
    /// Receives one message for each connection that the server closes.
    pub(crate) closed: Receiver<()>,
}

impl MockServer {
    /// Starts a server that accepts one connection at a time, runs that connection's script and closes it. It stops
    /// listening after the last script. It responds to `GET /v1/info` outside of the script and without recording it.
    pub(crate) fn start(connections: Vec<Vec<Reaction>>) -> MockServer {
        MockServer::launch(connections, vec![("GET /v1/info ", info("0.6.0", ""))])
    }

    /// Like `start`, but also responds to `GET /readyz` with 200.
    pub(crate) fn ready(connections: Vec<Vec<Reaction>>) -> MockServer {
        MockServer::launch(
            connections,
            vec![("GET /v1/info ", info("0.6.0", "")), ("GET /readyz ", answer("200 OK", "", ""))],
        )
    }

    /// Starts a server that sends the `unscripted` responses to the requests whose lines start with their texts.
    pub(crate) fn launch(connections: Vec<Vec<Reaction>>, unscripted: Vec<(&'static str, Reaction)>) -> MockServer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (sender, seen) = channel();
        let (closes, closed) = channel();

        thread::spawn(move || {
            for (connection, script) in connections.into_iter().enumerate() {
                serve(&listener.accept().unwrap().0, connection, script, &unscripted, &sender);
                let _ = closes.send(());
            }
        });
        MockServer { url, seen, closed }
    }
}

fn serve(
    stream: &TcpStream,
    connection: usize,
    script: Vec<Reaction>,
    unscripted: &[(&str, Reaction)],
    sender: &Sender<RecordedRequest>,
) {
    let mut reader = BufReader::new(stream);
    let mut writer = stream;
    for reaction in script {
        let seen = loop {
            let Some(seen) = read(&mut reader, connection) else { return };
            match unscripted.iter().find(|(start, _)| seen.line.starts_with(start)) {
                Some((_, Reaction::Answer(response))) => writer.write_all(response).unwrap(),
                _ => break seen,
            }
        };

        // The test may already have dropped the receiver.
        let _ = sender.send(seen);
        match reaction {
            Reaction::Answer(bytes) => writer.write_all(&bytes).unwrap(),
            Reaction::Close => return,
            Reaction::Hang => thread::park(),
        }
    }
}

fn read(reader: &mut BufReader<&TcpStream>, connection: usize) -> Option<RecordedRequest> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).ok()? == 0 {
            return None;
        }
        match line.trim_end() {
            "" => break,
            line => lines.push(line.to_owned()),
        }
    }

    let headers: Vec<String> = lines[1..].iter().map(|line| line.to_lowercase()).collect();
    let length = headers.iter().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;
    Some(RecordedRequest { connection, line: lines.remove(0), headers, body })
}

/// Builds a response with the given status, headers and body.
pub(crate) fn answer(status: &str, headers: &str, body: &str) -> Reaction {
    let head = format!("HTTP/1.1 {status}\r\n{headers}content-length: {}\r\n\r\n", body.len());
    Reaction::Answer([head.as_bytes(), body.as_bytes()].concat())
}

/// Builds the response to `GET /v1/info`.
pub(crate) fn info(version: &'static str, headers: &str) -> Reaction {
    let mut info = InfoAnswer::default();
    info.version = version.into();
    answer("200 OK", &format!("content-type: application/json\r\n{headers}"), &serde_json::to_string(&info).unwrap())
}

/// Builds the response to a GET of a value at revision 42.
pub(crate) fn value(body: &str) -> Reaction {
    answer("200 OK", "etag: \"e1b2c3d4-42\"\r\nkvd-revision: 42\r\n", body)
}

/// Builds the response to a PUT that created a key at revision 42.
pub(crate) fn created() -> Reaction {
    answer("201 Created", "etag: \"e1b2c3d4-42\"\r\nkvd-revision: 42\r\n", "")
}
