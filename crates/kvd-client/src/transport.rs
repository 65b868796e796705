//! One request out, one answer in, over kept-alive connections; or an answer that comes bit by bit, as long as
//! it lasts. Tells what kind of failure a failure is. Knows HTTP, not keys and values.

use std::error::Error as StdError;
use std::time::Duration;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Either, Full};
use hyper::body;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use tokio::time::Instant;

use crate::Error;
use crate::address::Address;
use crate::connector::Connector;
use crate::error::{Cause, Disagreement};
use crate::tls;

/// Idle connections are dropped well before the server drops them (5 minutes), so that a request seldom meets a closed one.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A request, and whether it is to change anything.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub(crate) request: Request<Bytes>,
    pub(crate) is_write: bool,
}

/// An answer, read to its end.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// A body that is read while it is sent.
pub(crate) type Upload = UnsyncBoxBody<Bytes, Cause>;

#[derive(Clone, Debug)]
pub(crate) struct Transport {
    http: HttpClient<Connector, Either<Full<Bytes>, Upload>>,
    address: Address,
    request_timeout: Duration,
    /// Says with each request who asks.
    authorization: Option<HeaderValue>,
}

impl Transport {
    pub(crate) fn new(
        address: Address,
        connector: Connector,
        request_timeout: Duration,
        authorization: Option<HeaderValue>,
    ) -> Self {
        // hyper-util repeats a request by itself only when a kept-alive connection turns out closed before the first byte of it
        // was written, so that a write is never sent twice.
        let http = HttpClient::builder(TokioExecutor::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .retry_canceled_requests(true)
            .build(connector);
        Transport { http, address, request_timeout, authorization }
    }

    pub(crate) fn address(&self) -> &Address {
        &self.address
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// The whole answer to a call that began then.
    pub(crate) async fn send(&self, outgoing: Outgoing, began: Instant) -> Result<Incoming, Error> {
        let is_write = outgoing.is_write;
        self.in_time(is_write, began, async {
            let answer = self.begin(outgoing, None).await?;
            self.finish(answer, is_write).await
        })
        .await
    }

    /// The whole answer to a request with this body, however long that takes.
    pub(crate) async fn upload(&self, outgoing: Outgoing, body: Upload) -> Result<Incoming, Error> {
        let is_write = outgoing.is_write;
        let answer = self.begin(outgoing, Some(body)).await?;
        self.finish(answer, is_write).await
    }

    /// The answer with its body still to come, where that is for the caller to read; the whole answer where it is no success.
    pub(crate) async fn open(
        &self,
        outgoing: Outgoing,
        began: Instant,
    ) -> Result<Result<Response<body::Incoming>, Incoming>, Error> {
        let is_write = outgoing.is_write;
        self.in_time(is_write, began, async {
            let answer = self.begin(outgoing, None).await?;
            if answer.status().is_success() {
                return Ok(Ok(answer));
            }
            self.finish(answer, is_write).await.map(Err)
        })
        .await
    }

    async fn in_time<T>(
        &self,
        is_write: bool,
        began: Instant,
        exchange: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        // Other servers may have taken a part of the time.
        match tokio::time::timeout(self.request_timeout.saturating_sub(began.elapsed()), exchange).await {
            Ok(outcome) => outcome,
            Err(_) => {
                let (address, timeout) = (self.address.to_string(), self.request_timeout);
                Err(Error::Timeout { address, timeout, is_write })
            }
        }
    }

    async fn begin(&self, outgoing: Outgoing, upload: Option<Upload>) -> Result<Response<body::Incoming>, Error> {
        let Outgoing { request, is_write } = outgoing;
        let (mut parts, body) = request.into_parts();
        let path = parts.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/"));
        parts.uri = self.address.uri(path);
        if let Some(authorization) = &self.authorization {
            parts.headers.insert(AUTHORIZATION, authorization.clone());
        }
        let body = upload.map_or_else(|| Either::Left(Full::new(body)), Either::Right);
        self.http.request(Request::from_parts(parts, body)).await.map_err(|error| {
            let of_http = error.source().and_then(|source| source.downcast_ref::<hyper::Error>());
            // Canceled: the connection closed before the first byte of the request was written.
            if error.is_connect() || of_http.is_some_and(hyper::Error::is_canceled) {
                Error::NotReachable { address: self.address.to_string(), source: root_cause(error) }
            } else if of_http.is_some_and(hyper::Error::is_user) {
                Error::Unreadable { source: root_cause(error) }
            } else if of_http.is_some_and(hyper::Error::is_parse) {
                let reason = format!("no HTTP: {}", root_cause(error));
                Error::BadAnswer { address: self.address.to_string(), is_write, reason }
            } else {
                let source = root_cause(error);
                let address = self.address.to_string();
                match source.downcast_ref::<Disagreement>() {
                    Some(Disagreement { is_refusal: true, .. }) => Error::NotReachable { address, source },
                    _ => Error::ConnectionLost { address, is_write, source },
                }
            }
        })
    }

    async fn finish(&self, answer: Response<body::Incoming>, is_write: bool) -> Result<Incoming, Error> {
        let (parts, body) = answer.into_parts();
        let body = body.collect().await.map_err(|error| self.lost(is_write, error))?.to_bytes();
        Ok(Incoming { status: parts.status, headers: parts.headers, body })
    }

    fn lost(&self, is_write: bool, error: impl StdError + Send + Sync + 'static) -> Error {
        Error::ConnectionLost { address: self.address.to_string(), is_write, source: root_cause(error) }
    }
}

/// The innermost cause says what happened ("Connection refused"); the layers around it only where.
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
