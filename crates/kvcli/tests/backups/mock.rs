//! HTTP servers on loopback that imitate S3 and the services that issue its credentials.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use aws_lc_rs::digest::{SHA256, digest};
use kvd_testkit::{Launch, Server};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::Operator;

/// Google Cloud Storage's namespace, which differs from Amazon's.
const NAMESPACE: &str = "http://doc.s3.amazonaws.com/2006-03-01";

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) method: String,
    /// The path and the query.
    pub(super) target: String,
    headers: BTreeMap<String, String>,
    pub(super) body: Vec<u8>,
}

/// A status and a body.
pub(super) type Response = (u16, Vec<u8>);

pub(super) fn s3_error(status: u16, code: &str) -> Response {
    (status, format!("<Error><Code>{code}</Code></Error>").into_bytes())
}

impl Request {
    fn read(stream: impl Read) -> io::Result<Request> {
        let mut stream = BufReader::new(stream);
        let mut lines = stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());

        let first_line = lines.next().ok_or(io::ErrorKind::UnexpectedEof)?;
        let words: Vec<_> = first_line.split(' ').collect();
        let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
        let headers: BTreeMap<_, _> = lines.filter_map(header).collect();

        let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body)?;
        Ok(Request { method: words[0].to_owned(), target: words[1].to_owned(), headers, body })
    }

    /// Returns a header's value, or an empty string.
    pub(super) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// Returns a query parameter in which only slashes are decoded.
    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.target.split_once('?')?.1.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|(found, _)| *found == name).map(|(_, value)| value.replace("%2F", "/"))
    }

    /// Returns whether the request's signature covers the checksum of its body.
    fn has_valid_checksum(&self) -> bool {
        let checksum: String = digest(&SHA256, &self.body).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        self.header("x-amz-content-sha256") == checksum && self.header("authorization").contains("x-amz-content-sha256")
    }
}

/// A self-signed certificate for 127.0.0.1.
pub(super) struct Identity {
    pub(super) pem: String,
    config: Arc<ServerConfig>,
}

impl Identity {
    pub(super) fn new() -> Identity {
        let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());

        let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = builder.with_single_cert(vec![certified.cert.der().clone()], key).unwrap();
        Identity { pem: certified.cert.pem(), config: Arc::new(config) }
    }
}

/// A server that records its requests.
pub(super) struct Mock {
    pub(super) address: SocketAddr,
    pub(super) url: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Mock {
    /// Starts a server, which uses TLS if it has an identity.
    pub(super) fn start(
        identity: Option<&Identity>,
        respond: impl Fn(&Request) -> Response + Send + Sync + 'static,
    ) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let scheme = if identity.is_some() { "https" } else { "http" };
        let mock = Mock { address, url: format!("{scheme}://{address}"), requests: Arc::default() };

        let requests = Arc::clone(&mock.requests);
        let respond = Arc::new(move |request: &Request| {
            requests.lock().unwrap().push(request.clone());
            respond(request)
        });
        let tls = identity.map(|identity| Arc::clone(&identity.config));

        thread::spawn(move || {
            for socket in listener.incoming().map(Result::unwrap) {
                let respond = Arc::clone(&respond);
                // An error closes the connection, which the client under test reports.
                match tls.clone().map(|config| ServerConnection::new(config).unwrap()) {
                    Some(connection) => {
                        thread::spawn(move || exchange(StreamOwned::new(connection, socket), &*respond))
                    }
                    None => thread::spawn(move || exchange(socket, &*respond)),
                };
            }
        });
        mock
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    /// Returns an operator who has keys, and this server as the endpoint of S3.
    pub(super) fn operator(&self) -> Operator {
        let mut operator = Operator::new();
        operator.set("AWS_ENDPOINT_URL_S3", &self.url);
        operator.set("AWS_ACCESS_KEY_ID", "STATICKEY");
        operator.set("AWS_SECRET_ACCESS_KEY", "static-secret");
        operator
    }

    /// Starts a kvd server that backs up to `s3://backups/kvd` on this server.
    pub(super) fn scheduled_server(&self, args: &[&str]) -> Server {
        let launch = Launch::with(&[&["--set=backup.to=s3://backups/kvd"], args].concat());
        Server::launched(Launch { env: self.operator().launch.env, ..launch })
    }
}

/// Serves one request. The response has no `ETag` and no `Content-Length`, because a gateway can remove them.
fn exchange(mut stream: impl Read + Write, respond: &dyn Fn(&Request) -> Response) -> io::Result<()> {
    let (status, body) = respond(&Request::read(&mut stream)?);

    write!(stream, "HTTP/1.1 {status} Mock\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n")?;
    if !body.is_empty() {
        stream.write_all(&[format!("{:x}\r\n", body.len()).as_bytes(), &body, b"\r\n"].concat())?;
    }
    stream.write_all(b"0\r\n\r\n")?;
    stream.flush()
}

/// The objects of the bucket `backups`. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Bucket(Arc<Mutex<BTreeMap<String, Vec<u8>>>>);

impl Bucket {
    pub(super) fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Vec<u8>>> {
        self.0.lock().unwrap()
    }

    pub(super) fn serve(&self, identity: Option<&Identity>) -> Mock {
        let bucket = self.clone();
        Mock::start(identity, move |request| bucket.respond(request))
    }

    /// Starts a server on which `intercept` can delay a request or replace its response.
    pub(super) fn serve_with(&self, intercept: impl Fn(&Request) -> Option<Response> + Send + Sync + 'static) -> Mock {
        let bucket = self.clone();
        Mock::start(None, move |request| intercept(request).unwrap_or_else(|| bucket.respond(request)))
    }

    /// Responds like S3, but refuses every upload without a valid checksum.
    pub(super) fn respond(&self, request: &Request) -> Response {
        if request.parameter("list-type").is_some() {
            return (200, self.list(request).into_bytes());
        }

        let key = request.target.split_once("/backups/").unwrap().1;
        match request.method.as_str() {
            "GET" => self.objects().get(key).map_or(s3_error(404, "NoSuchKey"), |contents| (200, contents.clone())),
            "PUT" if request.has_valid_checksum() => {
                self.objects().insert(key.to_owned(), request.body.clone());
                (200, Vec::new())
            }
            "PUT" => s3_error(400, "XAmzContentSHA256Mismatch"),
            "DELETE" => {
                self.objects().remove(key);
                (200, Vec::new())
            }
            _ => s3_error(405, "MethodNotAllowed"),
        }
    }

    fn list(&self, request: &Request) -> String {
        let prefix = request.parameter("prefix").unwrap_or_default();
        let has_delimiter = request.parameter("delimiter").is_some();

        let entry = |key: &String| match key.strip_prefix(&prefix)?.split_once('/') {
            Some((directory, _)) if has_delimiter => {
                Some(format!("<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"))
            }
            _ => Some(format!(
                "<Contents><Key>{key}</Key><LastModified>2026-01-01T00:00:00Z</LastModified><Size>1</Size></Contents>"
            )),
        };
        let mut entries: Vec<_> = self.objects().keys().filter_map(entry).collect();
        entries.dedup();

        format!("<?xml version='1.0'?><ListBucketResult xmlns='{NAMESPACE}'>{}</ListBucketResult>", entries.concat())
    }
}
