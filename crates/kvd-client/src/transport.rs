//! Sends HTTP requests to one server over pooled keep-alive connections, and classifies transport failures. Requests
//! and responses can be buffered or streamed.

use std::error::Error as StdError;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response, Uri};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Either, Full};
use hyper::body;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use tokio::time::Instant;

use crate::address::Address;
use crate::connector::Connector;
use crate::error::{Cause, ConfigMismatch};
use crate::exchange::{Incoming, Outgoing};
use crate::progress::{Progress, TrackedBody};
use crate::server_version::{self, INFO_PATH, ServerVersion};
use crate::{Error, request, tls};

/// The idle time after which the client closes a pooled connection. It is well below the server's 5-minute keep-alive
/// timeout, so a request rarely picks a closed connection.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit for asking a server for its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RequestTimeout {
    /// Limits the whole call, including its attempts on other servers.
    Total(Duration),
    /// Limits the time in which no data is transferred.
    Idle(Duration),
}

/// A streamed request body.
pub(crate) type Upload = UnsyncBoxBody<Bytes, Cause>;

#[derive(Clone, Debug)]
pub(crate) struct Transport {
    http: HttpClient<Connector, Either<TrackedBody<Full<Bytes>>, Upload>>,
    connector: Connector,
    address: Address,
    request_timeout: RequestTimeout,
    /// The `Authorization` header that is sent with every request.
    authorization: Option<HeaderValue>,
    version: ServerVersion,
}

impl Transport {
    pub(crate) fn new(
        address: Address,
        connector: Connector,
        request_timeout: RequestTimeout,
        authorization: Option<HeaderValue>,
    ) -> Self {
        // hyper-util retries a request only if a pooled connection closed before any of the request was written, so a
        // write is never sent twice.
        let http = HttpClient::builder(TokioExecutor::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .retry_canceled_requests(true)
            .build(connector.clone());
        Transport { http, connector, address, request_timeout, authorization, version: ServerVersion::default() }
    }

    pub(crate) fn with_own_connections(&self) -> Transport {
        Transport::new(self.address.clone(), self.connector.clone(), self.request_timeout, self.authorization.clone())
    }

    pub(crate) fn address(&self) -> &Address {
        &self.address
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        let (RequestTimeout::Total(timeout) | RequestTimeout::Idle(timeout)) = self.request_timeout;
        timeout
    }

    /// Sends a request and buffers the response. A total timeout is measured from `began`. A pop's wait extends any timeout.
    pub(crate) async fn send(&self, outgoing: Outgoing, began: Instant) -> Result<Incoming, Error> {
        let is_write = outgoing.is_write;
        let is_info = outgoing.request.uri().path() == INFO_PATH;
        let progress = Progress::default();
        let timeout = self.request_timeout().saturating_add(outgoing.wait().unwrap_or_default());
        let exchange = async {
            let answer = self.begin(outgoing, None, &progress).await?;
            self.finish(answer, is_write, &progress).await
        };
        let response = self.in_time(is_write, began, timeout, &progress, exchange).await?;

        if is_info {
            self.version.check(&self.address, &response)?;
        } else {
            self.check_rejection(&response).await?;
        }
        Ok(response)
    }

    /// Sends a request with a streamed body and buffers the response. No timeout applies.
    pub(crate) async fn upload(&self, outgoing: Outgoing, body: Upload) -> Result<Incoming, Error> {
        let is_write = outgoing.is_write;
        let progress = Progress::default();
        let answer = self.begin(outgoing, Some(body), &progress).await?;
        let response = self.finish(answer, is_write, &progress).await?;

        self.check_rejection(&response).await?;
        Ok(response)
    }

    /// Sends a request and returns a successful response with its body unread. An error response is buffered and
    /// returned as the inner `Err`.
    pub(crate) async fn open(
        &self,
        outgoing: Outgoing,
        began: Instant,
    ) -> Result<Result<Response<body::Incoming>, Incoming>, Error> {
        let is_write = outgoing.is_write;
        let progress = Progress::default();
        let exchange = async {
            let answer = self.begin(outgoing, None, &progress).await?;
            if answer.status().is_success() {
                return Ok(Ok(answer));
            }
            self.finish(answer, is_write, &progress).await.map(Err)
        };
        let outcome = self.in_time(is_write, began, self.request_timeout(), &progress, exchange).await?;

        if let Err(response) = &outcome {
            self.check_rejection(response).await?;
        }
        Ok(outcome)
    }

    /// Fails if `response` may be a rejection of an unknown request, and the server is too old.
    async fn check_rejection(&self, response: &Incoming) -> Result<(), Error> {
        if server_version::could_be_unknown(response) && !self.version.is_supported() {
            // Unless the server is too old, its rejection says more than a failure to learn the version.
            if let Ok(Err(error @ Error::OldServer { .. })) =
                tokio::time::timeout(VERSION_TIMEOUT, self.ask_version()).await
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Asks the server for its version. The future is boxed, because it is recursive and rarely needed.
    fn ask_version(&self) -> BoxFuture<'_, Result<(), Error>> {
        let info = request::report(Uri::from_static(INFO_PATH));
        Box::pin(async move { self.send(info, Instant::now()).await.map(drop) })
    }

    async fn in_time<T>(
        &self,
        is_write: bool,
        began: Instant,
        timeout: Duration,
        progress: &Progress,
        exchange: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        // Attempts on other servers may have used part of the timeout.
        let remaining = timeout.saturating_sub(began.elapsed());
        let exchange = pin!(exchange);
        let outcome = match self.request_timeout {
            RequestTimeout::Total(_) => tokio::time::timeout(remaining, exchange).await.ok(),
            RequestTimeout::Idle(_) => progress.unless_idle(timeout, exchange).await,
        };
        outcome.unwrap_or_else(|| Err(Error::Timeout { address: self.address.to_string(), timeout, is_write }))
    }

    async fn begin(
        &self,
        outgoing: Outgoing,
        upload: Option<Upload>,
        progress: &Progress,
    ) -> Result<Response<body::Incoming>, Error> {
        let Outgoing { mut request, is_write } = outgoing;
        if !self.version.is_supported() && server_version::could_be_misread(&request) {
            self.ask_version().await?;
        }

        self.address.resolve(&mut request);
        let (mut parts, body) = request.into_parts();
        if let Some(authorization) = &self.authorization {
            parts.headers.insert(AUTHORIZATION, authorization.clone());
        }
        let body = upload.map_or_else(|| Either::Left(progress.track(Full::new(body))), Either::Right);

        self.http.request(Request::from_parts(parts, body)).await.map_err(|error| {
            let http_error = error.source().and_then(|source| source.downcast_ref::<hyper::Error>());
            // hyper reports a request as canceled if the connection closed before any of the request was written.
            if error.is_connect() || http_error.is_some_and(hyper::Error::is_canceled) {
                Error::NotReachable { address: self.address.to_string(), source: root_cause(error) }
            } else if http_error.is_some_and(hyper::Error::is_user) {
                Error::Unreadable { source: root_cause(error) }
            } else if http_error.is_some_and(hyper::Error::is_parse) {
                let reason = format!("malformed HTTP: {}", root_cause(error));
                Error::BadAnswer { address: self.address.to_string(), is_write, reason }
            } else {
                let source = root_cause(error);
                let address = self.address.to_string();
                match source.downcast_ref::<ConfigMismatch>() {
                    Some(ConfigMismatch { is_refusal: true, .. }) => Error::NotReachable { address, source },
                    _ => Error::ConnectionLost { address, is_write, source },
                }
            }
        })
    }

    async fn finish(
        &self,
        answer: Response<body::Incoming>,
        is_write: bool,
        progress: &Progress,
    ) -> Result<Incoming, Error> {
        let (parts, body) = answer.into_parts();
        let body = progress.track(body).collect().await.map_err(|error| self.lost(is_write, error))?.to_bytes();
        Ok(Incoming { status: parts.status, headers: parts.headers, body })
    }

    fn lost(&self, is_write: bool, error: impl StdError + Send + Sync + 'static) -> Error {
        Error::ConnectionLost { address: self.address.to_string(), is_write, source: root_cause(error) }
    }
}

/// Returns the innermost cause of an error, such as "Connection refused". The outer layers only add where it occurred.
fn root_cause(error: impl StdError + Send + Sync + 'static) -> Cause {
    let mut cause: &(dyn StdError + 'static) = &error;
    loop {
        if let Some(explained) = tls::explain(cause) {
            return explained.into();
        }
        match cause.source() {
            Some(source) => cause = source,
            None => return cause.to_string().into(),
        }
    }
}
