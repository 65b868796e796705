//! Adds time limits to the HTTP client of `object_store`, and keeps the text of error responses out of its errors and logs. S3's
//! messages can repeat the credentials.

use std::error::Error as StdError;
use std::time::Duration;
use std::{fmt, iter};

use async_trait::async_trait;
use http::header::{CONTENT_LENGTH, ETAG};
use http::{HeaderValue, StatusCode};
use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use tokio::time::timeout;

use crate::storage::FILE_BYTES_MAX;

/// The time limit for the response to a small request, and for each chunk of a response. It lets a retry succeed before the kvd
/// server aborts the export or import that waits for it.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The slowest upload that does not time out, in bytes per millisecond.
const UPLOAD_RATE_MIN: u64 = 100;

/// The reason why a request failed. It has no free text from the server.
#[derive(Clone, Debug)]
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

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Service(HttpClient);

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.send(request).await.map_err(|failure| {
            // `object_store` retries the first kind for every method. All requests that kvd sends are safe to repeat.
            let kind = if failure.is_temporary() { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
            HttpError::new(kind, failure)
        })
    }
}

impl Service {
    /// Reads the whole response, so that a connection that breaks in the body is retried too.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let upload_time = Duration::from_millis(request.body().content_length() as u64 / UPLOAD_RATE_MIN);
        let response =
            timeout(SILENCE_MAX + upload_time, self.0.execute(request)).await.map_err(|_| Failure::Timeout)?;
        let (mut head, mut frames) = response.map_err(Failure::connection)?.into_parts();

        let mut body = Vec::new();
        while let Some(frame) = timeout(SILENCE_MAX, frames.frame()).await.map_err(|_| Failure::Timeout)? {
            body.extend_from_slice(frame.map_err(Failure::connection)?.data_ref().map_or(&[], |data| data));
            if body.len() > FILE_BYTES_MAX {
                return Err(Failure::NotS3);
            }
        }

        if head.status.is_success() {
            // `object_store` requires these headers, which a gateway can remove. kvd does not use the ETag.
            head.headers.insert(CONTENT_LENGTH, body.len().into());
            head.headers.entry(ETAG).or_insert(HeaderValue::from_static("\"\""));
            return Ok(HttpResponse::from_parts(head, body.into()));
        }

        let body = String::from_utf8_lossy(&body);
        let code = body.split_once("<Code>").and_then(|(_, rest)| word(rest.split_once("</Code>")?.0));
        let region = head.headers.get("x-amz-bucket-region").and_then(|region| word(region.to_str().ok()?));
        Err(Failure::Status { status: head.status, code: code.unwrap_or_default(), region })
    }
}

/// Returns `text` if it is a short name that is safe to print.
fn word(text: &str) -> Option<String> {
    let is_name = text.len() <= 64 && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_name.then(|| text.to_owned())
}

fn causes<'e>(error: &'e (dyn StdError + 'static)) -> impl Iterator<Item = &'e (dyn StdError + 'static)> {
    iter::successors(Some(error), |&cause| cause.source())
}

impl Failure {
    /// Finds the cause of an error of `object_store`. An error without such a cause means that a response could not be parsed.
    pub(super) fn of(error: &object_store::Error) -> Failure {
        causes(error).find_map(|cause| cause.downcast_ref::<Failure>()).cloned().unwrap_or(Failure::NotS3)
    }

    /// Keeps only the innermost cause, such as "Connection refused".
    fn connection(error: HttpError) -> Failure {
        Failure::Connection(causes(&error).last().map(ToString::to_string).unwrap_or_default())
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

    pub(super) fn has_code(&self, expected: &str) -> bool {
        matches!(self, Failure::Status { code, .. } if code == expected)
    }

    pub(super) fn has_any_code(&self, expected: &[&str]) -> bool {
        expected.iter().any(|code| self.has_code(code))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Connection(cause) if cause.contains("UnknownIssuer") => {
                write!(
                    formatter,
                    "{cause}; set AWS_CA_BUNDLE to a readable file with the server's certificate authority"
                )
            }
            Failure::Connection(cause) => formatter.write_str(cause),
            Failure::Timeout => formatter.write_str("the request timed out"),
            Failure::Status { status, code, .. } if code.is_empty() => write!(formatter, "{status}"),
            Failure::Status { status, code, .. } => write!(formatter, "{status} ({code})"),
            Failure::NotS3 => formatter.write_str("expected an S3 response"),
        }
    }
}

impl StdError for Failure {}
