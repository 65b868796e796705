//! Serves a request that hyper has parsed. This module takes the steps that belong to the server to which the client is
//! connected: the encoding of the query, empty chunked bodies, CORS, and the charset of a watch. This server's settings decide,
//! even if another node executes the request.

use http::{Request, Response};
use hyper::body::Incoming;
use kvd_rest::query_encoding::{self, QueryEncoding};
use kvd_rest::request::RequestHead;
use kvd_rest::{cors, watch};

use super::body::{self, Outgoing, RequestBody, buffered};
use super::client::HttpClientState;
use super::dispatch;
use super::service::Service;
use super::socket::Socket;

/// Returns the response, and whether the request's body was read to the end.
pub(super) async fn serve(
    service: &Service,
    request: Request<Incoming>,
    socket: &Socket,
    client: &HttpClientState,
) -> (Response<Outgoing>, bool) {
    // A follower has already applied its own setting. One of an earlier version only passes on `Kvd-Query-Encoding`.
    let is_forwarded = client.info.is_forwarded;
    let default = if is_forwarded { QueryEncoding::Literal } else { service.server.config.query_encoding };
    let mut request = request.map(RequestBody::Incoming);
    let plus_reading = query_encoding::make_literal(&mut request, default);
    let inspected = body::inspect(&mut request, &service.server.config.limits).await;

    let (parts, body) = request.into_parts();
    let head = RequestHead::new(&parts.method, &parts.uri, &parts.headers).with_version(parts.version);
    let is_read = inspected.is_read(&body);
    let is_preflight = is_read && !is_forwarded && cors::is_preflight(&parts.method, &parts.headers);

    let (mut response, is_read) = if is_preflight && allows_preflight(service, &head) {
        (cors::preflight(&parts.headers).map(buffered).into(), true)
    } else if let Err(problem) = &plus_reading {
        (problem.to_response(&service.worker.next_problem_id()).map(buffered), is_read)
    } else {
        dispatch::serve(service, &head, body, inspected, socket, client).await
    };

    if let Ok(Some(plus_reading)) = plus_reading {
        plus_reading.add_headers(&mut response.headers);
    }
    service.add_cors_headers(&head, client, &mut response.headers);

    // A follower of an earlier version recognizes a watch only by the exact media type.
    let mut response = Response::from(response);
    if !is_forwarded && head.is_watch() {
        watch::declare_charset(response.headers_mut());
    }
    (response, is_read)
}

/// Returns whether a preflight comes from a listed origin, and passes the host check. A preflight never has a token.
/// `dispatch` reports the error for any other one.
fn allows_preflight(service: &Service, head: &RequestHead<'_>) -> bool {
    service.worker.auth.read(|authenticator| {
        authenticator.hosts.listed_origin(&head.headers).is_some() && authenticator.hosts.check(head).is_ok()
    })
}
