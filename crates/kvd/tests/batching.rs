//! Tests that the batching of socket calls keeps every connection's responses complete and in order, over both protocols and all
//! transports. The server is stopped while the clients send, so that their requests arrive in the same turn.

use std::collections::VecDeque;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use kvd_testkit::{Faults, Launch, RespConnection, Server, resp_request};
use rustix::process::Signal;
use serde_json::Value;

use crate::secure::tls;

/// The lengths of the stored values. The batch holds all responses but the longest.
const VALUE_BYTES: [usize; 6] = [1, 100, 3_000, 9_000, 15_000, 40_000];

/// A client that does not read has filled its socket after about half of these turns.
const TURNS: usize = 60;

const WARNING: &str = "cannot batch socket calls";

trait Duplex: Read + Write {}

impl<T: Read + Write> Duplex for T {}

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Rest,
    Resp,
}

#[derive(Clone, Copy, Debug)]
enum Transport {
    Tcp,
    Tls,
    Unix,
}

/// A server with one worker, which serves both protocols on all transports.
struct Fixture {
    server: Server,
    certificates: tempfile::TempDir,
}

struct Client {
    protocol: Protocol,
    stream: BufReader<Box<dyn Duplex>>,
    /// The key of the client's counter, and its value after the requests that have been sent.
    counter_key: String,
    counter: usize,
    /// The bodies of the responses that have not been read.
    expected: VecDeque<Vec<u8>>,
}

fn value(len: usize) -> Vec<u8> {
    (0..len).map(|index| (index * 7 + index / 251 + len) as u8).collect()
}

/// Makes a lost response fail the test instead of blocking it.
fn with_timeout<S: AsFd>(socket: S) -> S {
    // The option belongs to the socket, and is the same for TCP and Unix sockets.
    let duplicate = UnixStream::from(socket.as_fd().try_clone_to_owned().unwrap());
    duplicate.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    socket
}

impl Fixture {
    fn start(launch: impl FnOnce(&[&str]) -> Launch) -> Fixture {
        let certificates = tempfile::tempdir().unwrap();
        let dir = certificates.path().to_str().unwrap();
        let output = Launch::default().command("kvd").args(["cert", "new", dir, "--host", "db.example"]).output();
        assert!(output.unwrap().status.success());

        let args = format!(
            "--workers 1 --listen tls:127.0.0.1:0 --listen unix:rest.sock --set tls.cert={dir}/server.pem \
             --set tls.key={dir}/server.key --set resp.listen=127.0.0.1:0,tls:127.0.0.1:0,unix:resp.sock"
        );
        let server = Server::launched(launch(&args.split(' ').collect::<Vec<_>>()));

        let mut writer = RespConnection::open(server.resp_address());
        for len in VALUE_BYTES {
            writer.command(&[b"SET", len.to_string().as_bytes(), &value(len)]);
        }
        Fixture { server, certificates }
    }

    fn connect(&self, protocol: Protocol, transport: Transport, counter_key: String) -> Client {
        let (address, field, socket_name) = match protocol {
            Protocol::Rest => (self.server.address(), "listen", "rest.sock"),
            Protocol::Resp => (self.server.resp_address(), "resp", "resp.sock"),
        };
        let stream: Box<dyn Duplex> = match transport {
            Transport::Tcp => Box::new(with_timeout(TcpStream::connect(address).unwrap())),
            Transport::Unix => {
                let path = self.server.data_dir().with_file_name(socket_name);
                Box::new(with_timeout(UnixStream::connect(path).unwrap()))
            }
            Transport::Tls => {
                let address = self.tls_address(field);
                let stream = tls::connect(address, self.certificates.path(), &rustls::version::TLS13, None);
                with_timeout(&stream.sock);
                Box::new(stream)
            }
        };

        // The first request completes the handshake, which needs a running server.
        let mut client =
            Client { protocol, stream: BufReader::new(stream), counter_key, counter: 0, expected: VecDeque::new() };
        client.send(1);
        client.check_responses();
        client
    }

    fn tls_address(&self, field: &str) -> SocketAddr {
        let ready: Value =
            serde_json::from_slice(&fs::read(self.server.data_dir().join("kvd.ready")).unwrap()).unwrap();
        ready[field][1].as_str().unwrap().strip_prefix("tls:").unwrap().parse().unwrap()
    }

    /// Returns whether the server has a context for `io_submit`.
    fn has_submission_queue(&self) -> bool {
        fs::read_to_string(format!("/proc/{}/maps", self.server.pid())).unwrap().contains("[aio]")
    }

    /// Runs clients that read every response, clients that read only at the end, and clients that reset their connections.
    fn serve_clients(&self) {
        let mut readers = Vec::new();
        let mut stalled = Vec::new();
        for protocol in [Protocol::Rest, Protocol::Resp] {
            for transport in [Transport::Tcp, Transport::Tls, Transport::Unix] {
                readers.push(self.connect(protocol, transport, format!("reader-{protocol:?}-{transport:?}")));
                stalled.push(self.connect(protocol, transport, format!("stalled-{protocol:?}-{transport:?}")));
            }
        }

        let mut random = fastrand::Rng::with_seed(1);
        for turn in 0..TURNS {
            let protocol = random.choice([Protocol::Rest, Protocol::Resp]).unwrap();
            let transport = random.choice([Transport::Tcp, Transport::Tls, Transport::Unix]).unwrap();
            let mut leaver = self.connect(protocol, transport, format!("leaver-{turn}"));
            // Closing a socket with an unread response resets the connection.
            leaver.send(1);
            leaver.stream.get_mut().read_exact(&mut [0]).unwrap();

            self.server.signal(Signal::STOP);
            leaver.send(100);
            drop(leaver);
            for client in &mut readers {
                client.send(random.choice(VALUE_BYTES).unwrap());
            }
            for client in &mut stalled {
                client.send(random.choice([9_000, 15_000]).unwrap());
            }
            self.server.signal(Signal::CONT);

            for client in &mut readers {
                client.check_responses();
            }
        }

        for client in &mut stalled {
            client.check_responses();
        }
    }
}

impl Client {
    /// Sends a request that increments the counter, and one that reads the value with this length.
    fn send(&mut self, value_bytes: usize) {
        let key = &self.counter_key;
        self.counter += 1;
        let counter = self.counter.to_string();

        let requests = match self.protocol {
            Protocol::Resp => [resp_request(&["INCR", key]), resp_request(&["GET", &value_bytes.to_string()])].concat(),
            Protocol::Rest => {
                self.expected.push_back(Vec::new());
                let version = "HTTP/1.1\r\nHost: localhost\r\n";
                let put = format!("PUT /v1/keys/{key} {version}Content-Length: {}\r\n\r\n{counter}", counter.len());
                format!("{put}GET /v1/keys/{key} {version}\r\nGET /v1/keys/{value_bytes} {version}\r\n").into_bytes()
            }
        };
        self.expected.extend([counter.into_bytes(), value(value_bytes)]);

        self.stream.get_mut().write_all(&requests).unwrap();
        self.stream.get_mut().flush().unwrap();
    }

    fn check_responses(&mut self) {
        while let Some(expected) = self.expected.pop_front() {
            let body = match self.protocol {
                Protocol::Rest => self.read_http_body(),
                Protocol::Resp => self.read_resp_value(),
            };
            assert!(body == expected, "{} got a wrong response", self.counter_key);
        }
    }

    fn read_http_body(&mut self) -> Vec<u8> {
        let status_line = self.read_line();
        assert!(status_line.starts_with("HTTP/1.1 20"), "{status_line}");

        let mut len = 0;
        loop {
            match self.read_line().split_once(": ") {
                Some(("content-length", value)) => len = value.parse().unwrap(),
                Some(_) => {}
                None => return self.read_bytes(len),
            }
        }
    }

    fn read_resp_value(&mut self) -> Vec<u8> {
        match self.read_line().split_at(1) {
            (":", number) => number.into(),
            ("$", len) => {
                let value = self.read_bytes(len.parse().unwrap());
                assert_eq!(self.read_line(), "");
                value
            }
            reply => panic!("unexpected reply: {reply:?}"),
        }
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.stream.read_line(&mut line).unwrap();
        line.strip_suffix("\r\n").expect("the server keeps the connection open").to_owned()
    }

    fn read_bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes).unwrap();
        bytes
    }
}

#[test]
fn responses_survive_full_sockets_and_resets() {
    let mut fixture = Fixture::start(Launch::with);
    fixture.serve_clients();
    assert!(fixture.server.stop().success());
}

#[test]
fn responses_survive_short_writes_of_the_submission_queue() {
    let faults = Faults::build();
    let fixture = Fixture::start(|args| faults.of_short_submissions(args));
    fixture.serve_clients();
    assert!(fixture.has_submission_queue(), "{}", fixture.server.log());
}

#[test]
fn a_refused_submission_queue_is_logged_once_and_replaced_by_plain_calls() {
    let faults = Faults::build();
    let advice = ["seccomp", "fs.aio-max-nr", "gVisor"];
    for (call, expected) in [
        ("io_setup", "seccomp"),
        ("io_submit", "seccomp"),
        ("io_getevents", "seccomp"),
        ("limit", "fs.aio-max-nr"),
        ("sandbox", "gVisor"),
    ] {
        let mut fixture = Fixture::start(|args| faults.of_refused_calls(call, args));
        fixture.serve_clients();

        assert!(fixture.server.stop().success());
        let log = fixture.server.log();
        assert_eq!(log.matches(WARNING).count(), 1, "{call}: {log}");
        assert_eq!(Vec::from_iter(advice.into_iter().filter(|word| log.contains(word))), [expected], "{call}: {log}");
    }
}

#[test]
fn a_server_without_socket_batching_survives_a_seccomp_filter_that_kills() {
    let faults = Faults::build();
    let setting = ["--set", "server.socket_batching=false"];
    let mut fixture = Fixture::start(|args| faults.of_refused_calls("fatal", &[args, &setting].concat()));
    fixture.serve_clients();

    assert!(fixture.server.stop().success());
    assert!(!fixture.server.log().contains(WARNING), "{}", fixture.server.log());
}

#[test]
fn the_submission_queue_works_under_the_seccomp_filter_of_a_container() {
    let faults = Faults::build();
    let fixture = Fixture::start(|args| faults.of_refused_calls("container", args));
    fixture.serve_clients();
    assert!(fixture.has_submission_queue() && !fixture.server.log().contains(WARNING), "{}", fixture.server.log());
}
