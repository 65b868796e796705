//! The steps of a REST request that belong to the server to which the client is connected: the encoding of the query, empty
//! chunked bodies, CORS, and the charset of a watch. This server's settings decide, even if another node executes the request.
//!
//! The fast paths need none of these steps, because they serve no request with a query, a chunked body or an `Origin` header.

use std::rc::Rc;

use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use kvd_rest::query_encoding::{self, QueryEncoding};
use kvd_rest::{cors, watch};

use super::body::{self, Outgoing};
use super::client::HttpClientState;
use super::dispatch;
use super::service::Service;
use super::socket::Socket;
use crate::net::timeouts::ConnectionTimer;

/// Serves a request that no fast path serves. Also returns whether its body was read to the end.
pub(super) async fn serve(
    service: &Service,
    mut request: Request<Incoming>,
    socket: &Socket,
    client: &HttpClientState,
    timer: &Rc<ConnectionTimer>,
) -> (Response<Outgoing>, bool) {
    // A follower has already applied its own setting. One of an earlier version only passes on `Kvd-Query-Encoding`.
    let is_forwarded = client.info.is_forwarded;
    let default = if is_forwarded { QueryEncoding::Literal } else { service.server.config.query_encoding };
    let plus_reading = query_encoding::make_literal(&mut request, default);
    let origin = if is_forwarded { None } else { listed_origin(service, &request) };
    // A follower of an earlier version recognizes a watch only by the exact media type.
    let declares_charset = !is_forwarded && request.uri().path() == "/v1/watch";

    let inspected = body::inspect(&mut request, &service.server.config.limits).await;
    let is_read = inspected.is_read(request.body());

    let (mut response, is_read) = if origin.is_some() && is_read && is_valid_preflight(service, &request) {
        (service.buffered(cors::preflight(request.headers())), true)
    } else if let Err(problem) = &plus_reading {
        (service.buffered(problem.respond(&service.worker.next_problem_id())), is_read)
    } else {
        dispatch::serve(service, request, inspected, socket, client, timer).await
    };

    if let Ok(Some(plus_reading)) = plus_reading {
        plus_reading.add_headers(response.headers_mut());
    }
    if let Some(origin) = origin {
        cors::add_headers(origin, response.headers_mut());
    }
    if declares_charset {
        watch::declare_charset(response.headers_mut());
    }
    (response, is_read)
}

/// Returns the request's origin if it is in `http.allowed_origins`.
fn listed_origin(service: &Service, request: &Request<Incoming>) -> Option<HeaderValue> {
    service.worker.auth.read(|authenticator| authenticator.hosts.listed_origin(request.headers()).cloned())
}

/// Returns whether a request is a preflight that passes the host check. A preflight never has a token.
/// `dispatch` reports the error for an invalid preflight.
fn is_valid_preflight(service: &Service, request: &Request<Incoming>) -> bool {
    cors::is_preflight(request.method(), request.headers())
        && service.worker.auth.read(|authenticator| {
            authenticator.hosts.check(request.version(), request.method(), request.uri(), request.headers()).is_ok()
        })
}
