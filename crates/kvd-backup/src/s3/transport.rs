//! Sends HTTP requests to S3, with timeouts and retries. Every request that kvd uses is safe to repeat.

use std::error::Error as StdError;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, iter};

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use crate::storage::FILE_BYTES_MAX;

const ATTEMPTS: u32 = 5;

/// The delay before the second attempt. It doubles for each further attempt.
const BACKOFF: Duration = Duration::from_millis(250);

/// The time limit for the response to a small request, and for each chunk of a response. It lets a retry succeed before the kvd
/// server aborts the export or import that waits for it.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The slowest upload that does not time out, in bytes per millisecond.
const UPLOAD_RATE_MIN: u64 = 100;

pub(super) struct Transport {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    runtime: Runtime,
}

/// The reason why a request failed. It has no free text from the server, because S3's messages can repeat the credentials.
pub(super) enum Failure {
    Connection(String),
    Timeout,
    Status {
        status: StatusCode,
        /// S3's name for the error, or an empty string.
        code: String,
        /// The bucket's region, if the response has it.
        region: Option<String>,
    },
    NotS3,
}

impl Transport {
    /// Creates a client. With TLS, it trusts the system's certificate authorities, or those in `SSL_CERT_FILE`.
    pub(super) fn new(uses_tls: bool) -> Result<Transport, String> {
        let mut roots = RootCertStore::empty();
        if uses_tls && roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs).0 == 0 {
            return Err(
                "no trusted certificate authority was found: install ca-certificates, or set SSL_CERT_FILE".into()
            );
        }
        let tls =
            ClientConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions();
        let tls = tls.map_err(|error| error.to_string())?.with_root_certificates(roots).with_no_client_auth();
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Transport {
            client: Client::builder(TokioExecutor::new()).build(HttpsConnector::from((connector, tls))),
            runtime: runtime.map_err(|error| format!("cannot create a runtime: {error}"))?,
        })
    }

    /// Returns the body of a successful response. `url` is called for each attempt.
    pub(super) fn send(&self, method: &Method, url: impl Fn() -> String, body: &Bytes) -> Result<Bytes, Failure> {
        self.runtime.block_on(async {
            for attempt in 1..ATTEMPTS {
                match self.attempt(method, url(), body).await {
                    Err(failure) if failure.is_temporary() => sleep(BACKOFF * (1 << (attempt - 1))).await,
                    result => return result,
                }
            }
            self.attempt(method, url(), body).await
        })
    }

    async fn attempt(&self, method: &Method, url: String, body: &Bytes) -> Result<Bytes, Failure> {
        let mut request = Request::builder().method(method).uri(url);
        if method == Method::PUT {
            request = request.header(CONTENT_LENGTH, body.len());
        }
        let request = request.body(Full::new(body.clone())).map_err(Failure::connection)?;
        let limit = SILENCE_MAX + Duration::from_millis(body.len() as u64 / UPLOAD_RATE_MIN);
        let response = timeout(limit, self.client.request(request)).await.map_err(|_| Failure::Timeout)?;
        let (head, mut frames) = response.map_err(Failure::connection)?.into_parts();
        let mut body = Vec::new();
        while let Some(frame) = timeout(SILENCE_MAX, frames.frame()).await.map_err(|_| Failure::Timeout)? {
            body.extend_from_slice(frame.map_err(Failure::connection)?.data_ref().map_or(&[], |data| data));
            if body.len() > FILE_BYTES_MAX {
                return Err(Failure::NotS3);
            }
        }
        if head.status.is_success() {
            return Ok(body.into());
        }
        let body = String::from_utf8_lossy(&body);
        let code = body.split_once("<Code>").and_then(|(_, rest)| word(rest.split_once("</Code>")?.0));
        let region = head.headers.get("x-amz-bucket-region").and_then(|region| word(region.to_str().ok()?));
        Err(Failure::Status { status: head.status, code: code.unwrap_or_default(), region })
    }
}

/// Returns `text` if it is a short name that is safe to print.
fn word(text: &str) -> Option<String> {
    (text.len() <= 64 && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')).then(|| text.to_owned())
}

impl Failure {
    /// Keeps only the innermost cause, such as "Connection refused".
    fn connection(error: impl StdError + 'static) -> Failure {
        let causes = iter::successors(Some(&error as &(dyn StdError + 'static)), |&cause| cause.source());
        Failure::Connection(causes.last().map(ToString::to_string).unwrap_or_default())
    }

    pub(super) fn is_temporary(&self) -> bool {
        match self {
            Failure::Connection(_) | Failure::Timeout => true,
            // S3 reports a stalled upload with status 400.
            Failure::Status { status, code, .. } => {
                matches!(status.as_u16(), 408 | 429 | 500 | 502..=504) || code == "RequestTimeout"
            }
            Failure::NotS3 => false,
        }
    }

    /// The status alone is not sufficient. A missing bucket or a proxy's 404 must not make a backup look incomplete.
    pub(super) fn is_missing_key(&self) -> bool {
        matches!(self, Failure::Status { code, .. } if code == "NoSuchKey")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Connection(cause) if cause.contains("UnknownIssuer") => {
                write!(to, "{cause}; set SSL_CERT_FILE to a readable file with the server's certificate authority")
            }
            Failure::Connection(cause) => to.write_str(cause),
            Failure::Timeout => to.write_str("the request timed out"),
            Failure::Status { status, code, .. } if code.is_empty() => write!(to, "{status}"),
            Failure::Status { status, code, .. } => write!(to, "{status} ({code})"),
            Failure::NotS3 => to.write_str("expected an S3 response"),
        }
    }
}
