//! Runs SeaweedFS as an S3 server, and a proxy that injects faults into its requests.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};

use tempfile::TempDir;

use super::Operator;

pub(super) const ACCESS_KEY: &str = "EXAMPLEACCESSKEY";
pub(super) const SECRET_KEY: &str = "example/secret+key";

/// A server with the bucket `backups`, which accepts only signed requests.
pub(super) struct Seaweed {
    child: Child,
    s3: SocketAddr,
    /// The address of the file API, through which tests change objects without a signature.
    filer: SocketAddr,
    directory: TempDir,
}

/// The proxy's treatment of one request.
pub(super) enum Fault {
    None,
    /// Responds with this status and S3 error code. As in S3, the response quotes the request.
    Error(u16, &'static str),
    /// Never responds.
    Stall,
    /// Forwards the request, but closes the connection after this many bytes of the response.
    Cut(u64),
}

impl Seaweed {
    pub(super) fn start() -> Seaweed {
        static COUNT: AtomicU16 = AtomicU16::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed); // Relaxed: the counter guards no other data
        // SeaweedFS names its Unix sockets after its ports, so servers need different ports even on different addresses.
        let port = 10_000 + 12 * (std::process::id() % 800) as u16 + 4 * count;
        // A process ID has 22 bits, so this loopback address is unique among the running tests.
        let ip = Ipv4Addr::from_bits(0x7f80_0000 + std::process::id());
        let directory = tempfile::tempdir().unwrap();

        let credentials = [serde_json::json!({ "accessKey": ACCESS_KEY, "secretKey": SECRET_KEY })];
        let identity = serde_json::json!({ "name": "kvd", "credentials": credentials, "actions": ["Admin"] });
        fs::write(directory.path().join("s3.json"), serde_json::json!({ "identities": [identity] }).to_string())
            .unwrap();

        let mut command = Command::new(env::var_os("WEED").expect("WEED names the program: run make test-backups"));
        command.args([
            "server",
            "-dir=.",
            "-s3",
            "-s3.config=s3.json",
            "-s3.port.iceberg=0",
            "-master.telemetry=false",
        ]);
        command.args([&format!("-ip={ip}"), "-master.volumeSizeLimitMB=256", "-volume.max=30"]);
        let services = ["s3", "filer", "master", "volume"].iter().zip(port..);
        command.args(services.map(|(service, port)| format!("-{service}.port={port}")));

        let log = File::create(directory.path().join("log")).unwrap();
        let child = command.current_dir(&directory).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let server = Seaweed { child, s3: (ip, port).into(), filer: (ip, port + 1).into(), directory };

        let started_at = Instant::now();
        while TcpStream::connect(server.s3).is_err() || server.put("unrelated", b"1").is_err() {
            let log = || fs::read_to_string(server.directory.path().join("log")).unwrap();
            assert!(started_at.elapsed() < Duration::from_secs(120), "{}", log());
            thread::sleep(Duration::from_millis(100));
        }
        server
    }

    /// Creates or replaces an object in the bucket.
    pub(super) fn put(&self, key: &str, contents: &[u8]) -> io::Result<()> {
        let mut socket = TcpStream::connect(self.filer)?;
        write!(socket, "PUT /buckets/backups/{key} HTTP/1.0\r\nContent-Length: {}\r\n\r\n", contents.len())?;
        socket.write_all(contents)?;
        let response = io::read_to_string(socket)?;
        if response.starts_with("HTTP/1.0 201") { Ok(()) } else { Err(io::Error::other(response)) }
    }

    /// Returns an operator who connects directly.
    pub(super) fn operator(&self) -> Operator {
        operator(self.s3)
    }

    /// Returns an operator whose requests pass a proxy. `choose` gets the first line of each request.
    pub(super) fn operator_with(&self, mut choose: impl FnMut(&str) -> Fault + Send + 'static) -> Operator {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let s3 = self.s3;
        let operator = operator(listener.local_addr().unwrap());

        thread::spawn(move || {
            for client in listener.incoming() {
                let mut client = BufReader::new(client.unwrap());
                let mut line = String::new();
                if client.read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
                    let fault = choose(&line);
                    // An error closes the connection, which the client under test must handle.
                    thread::spawn(move || relay(client, &line, s3, &fault));
                }
            }
        });
        operator
    }
}

fn operator(endpoint: SocketAddr) -> Operator {
    let mut operator = Operator::new();
    operator.set("AWS_ENDPOINT_URL", &format!("http://{endpoint}"));
    operator.set("AWS_ACCESS_KEY_ID", ACCESS_KEY);
    operator.set("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    operator
}

/// Handles one request, whose first line has been read.
fn relay(mut client: BufReader<TcpStream>, line: &str, s3: SocketAddr, fault: &Fault) -> io::Result<()> {
    let mut to_client = client.get_ref().try_clone()?;
    let response_bytes = match fault {
        Fault::None => u64::MAX,
        Fault::Cut(bytes) => *bytes,
        Fault::Stall => return io::copy(&mut client, &mut io::sink()).map(drop),
        Fault::Error(status, code) => {
            let body = format!("<Error><Code>{code}</Code><Message>{line}</Message></Error>");
            write!(
                to_client,
                "HTTP/1.1 {status} Error\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )?;
            return io::copy(&mut client, &mut io::sink()).map(drop);
        }
    };

    let mut server = TcpStream::connect(s3)?;
    write!(server, "{line}Connection: close\r\n")?;
    let mut to_server = server.try_clone()?;
    thread::spawn(move || io::copy(&mut client, &mut to_server));
    io::copy(&mut server.take(response_bytes), &mut to_client)?;
    to_client.shutdown(Shutdown::Both)
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        // Ignore errors, because the server may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
