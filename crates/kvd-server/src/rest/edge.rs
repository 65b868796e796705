//! Serves a request that hyper has parsed. This module takes the steps that belong to the server to which the client is
//! connected: the encoding of the query, empty chunked bodies, CORS, and the charset of a watch. This server's settings decide,
//! even if another node executes the request.

use http::{Request, Response};
use hyper::body::Incoming;
use kvd_rest::request::RequestHead;
use kvd_rest::{cors, query_encoding, watch};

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
    let is_forwarded = client.info.is_forwarded;
    let mut request = request.map(RequestBody::Incoming);
    // The member that forwards a request has already decided what each `+` means, and may have routed the request by it.
    let escaped = if is_forwarded { Ok(()) } else { query_encoding::escape_spaces(&mut request) };
    let inspected = body::inspect(&mut request, &service.server.config.limits).await;

    let (parts, body) = request.into_parts();
    let head = RequestHead::new(&parts.method, &parts.uri, &parts.headers).with_version(parts.version);
    let is_read = inspected.is_read(&body);
    let is_preflight = is_read && !is_forwarded && cors::is_preflight(&parts.method, &parts.headers);

    let (mut response, is_read) = if is_preflight && allows_preflight(service, &head) {
        (cors::preflight(&parts.headers).map(buffered).into(), true)
    } else if let Err(problem) = escaped {
        (problem.to_response(&service.worker.next_problem_id()).map(buffered), is_read)
    } else {
        dispatch::serve(service, &head, body, inspected, socket, client).await
    };

    service.add_cors_headers(&head, client, &mut response.headers);

    // A follower recognizes a watch only by the exact media type.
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
