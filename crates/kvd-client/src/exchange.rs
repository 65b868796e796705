//! The buffered request and response of one HTTP exchange.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use kvd_rest::queue;
use kvd_rest::request::RequestHead;

/// An HTTP request, with a flag that marks writes.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub(crate) request: Request<Bytes>,
    pub(crate) is_write: bool,
}

impl Outgoing {
    /// Returns how long the request asks the server to wait, if it is a pop that does.
    pub(crate) fn wait(&self) -> Option<Duration> {
        RequestHead::of_request(&self.request).requested_wait()
    }

    /// Returns a copy of a pop that waits only for `remaining`.
    pub(crate) fn with_wait(&self, remaining: Duration) -> Outgoing {
        let (mut head, body) = self.request.clone().into_parts();
        queue::shorten_wait(&mut head.uri, &mut head.headers, remaining);
        Outgoing { request: Request::from_parts(head, body), is_write: self.is_write }
    }
}

/// A fully buffered HTTP response.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}
