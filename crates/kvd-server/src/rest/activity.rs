//! Serves `/v1/samples`, `/v1/popular`, `/v1/slow` and `/v1/clients`. With `?member=`, the request is proxied to that member of
//! the cluster, so that a client that reaches only one address can observe all members.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kvd_cluster::Purpose;
use kvd_rest::activity::ActivityRequest;
use kvd_rest::clients::ClientsAnswer;
use kvd_rest::headers::{Header, Headers};
use kvd_rest::problem::Problem;
use kvd_rest::response::{Response, ResponseBuilder};
use kvd_store::{Account, Member, Principal};

use super::service::Service;
use crate::net::connection_info::ConnectionInfo;

/// How long another member may take to respond, including the time to connect.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// The largest response that is accepted from another member.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The memory that a connection needs in a list of clients, including its JSON.
const CLIENT_BYTES: usize = 1 << 10;

/// The client on whose behalf a request is proxied. The other member checks the client's token itself.
pub(super) struct Caller<'a> {
    pub(super) headers: &'a Headers<'a>,
    pub(super) info: &'a ConnectionInfo,
    pub(super) account: &'a Arc<Account>,
    /// Whether the client is on the private socket. Without tokens, its principal does not show that.
    pub(super) is_owner: bool,
}

/// Executes an authorized request on the member `member_id`, or on this server if that is `None`.
pub(super) async fn serve(
    service: &Service,
    request: ActivityRequest,
    member_id: Option<u64>,
    principal: &Principal,
    caller: Caller<'_>,
    builder: &ResponseBuilder,
) -> Result<Response, Problem> {
    let Some(id) = member_id else { return serve_locally(service, request, principal, caller, builder).await };
    let member = service.server.member().ok_or_else(|| Problem::unknown_member(id))?;
    if id == member.cluster().id() {
        return serve_locally(service, request, principal, caller, builder).await;
    }

    let mut charge = caller.account.charge_for_work();
    if let ActivityRequest::Clients(limit) = request {
        charge.reserve(RESPONSE_BYTES_MAX.min(limit * CLIENT_BYTES)).await?;
    }

    let other = member.cluster().members().into_iter().find(|other| other.id == id);
    let other = other.ok_or_else(|| Problem::unknown_member(id))?;
    let response = ask_member(member, &other.address, request.method_and_uri(), &caller).await;
    let body = response.map_err(|error| Problem::member_failed(id, &format!("{error:#}")))?;

    match (request, body) {
        (ActivityRequest::CloseClient(client), None) => Err(Problem::unknown_client(client)),
        (_, None) => Err(Problem::member_failed(id, "it responded with 404 Not Found")),
        (ActivityRequest::ClearSlow | ActivityRequest::CloseClient(_), Some(_)) => Ok(builder.done()),
        (_, Some(body)) => Ok(builder.activity_json(body)),
    }
}

async fn serve_locally(
    service: &Service,
    request: ActivityRequest,
    principal: &Principal,
    caller: Caller<'_>,
    builder: &ResponseBuilder,
) -> Result<Response, Problem> {
    let server = &service.server;
    let activity = &server.activity;
    let redis_clients = &service.resp.shared.clients;

    Ok(match request {
        ActivityRequest::Samples(since_ms) => builder.activity(&activity.samples.report(since_ms)),
        ActivityRequest::Popular(limit) => builder.activity(&activity.hot_keys.report(principal, limit)),
        ActivityRequest::Slow(limit) => builder.activity(&activity.slow_log.report(principal, limit)),
        ActivityRequest::ClearSlow => {
            activity.slow_log.clear();
            builder.done()
        }
        ActivityRequest::Clients(limit) => {
            let connections: usize = server.connections.iter().map(|connections| connections.open()).sum();
            let mut charge = caller.account.charge_for_work();
            charge.reserve(connections * CLIENT_BYTES).await?;

            let mut clients = server.inquiries.list().await;
            clients.extend(redis_clients.entries(service.worker.clock.get()));
            builder.activity(&ClientsAnswer::new(clients, limit))
        }
        ActivityRequest::CloseClient(id) => {
            if !redis_clients.close(id) && !server.inquiries.close(id).await {
                return Err(Problem::unknown_client(id));
            }
            builder.done()
        }
    })
}

/// Sends a request to the member at `address` on a new connection, and returns the body of a successful response.
/// Returns `None` for status 404.
pub(super) async fn ask_member(
    member: &Member,
    address: &str,
    request: (Method, String),
    caller: &Caller<'_>,
) -> anyhow::Result<Option<Bytes>> {
    let response = tokio::time::timeout(MEMBER_TIMEOUT, proxy(member, address, request, caller)).await;
    response.unwrap_or_else(|_| Err(anyhow!("no response within {MEMBER_TIMEOUT:?}")))
}

async fn proxy(
    member: &Member,
    address: &str,
    (method, uri): (Method, String),
    caller: &Caller<'_>,
) -> anyhow::Result<Option<Bytes>> {
    let mut request = Request::builder().method(method).uri(uri).header(HOST, address);
    if let Some(authorization) = caller.headers.get(Header::Authorization) {
        request = request.header(AUTHORIZATION, authorization.as_bytes());
    }
    let request = request.body(Empty::<Bytes>::new())?;

    let stream = member.links().connect(address, &Purpose::Rest(caller.info.client())).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;

    // The connection must be polled during the exchange. It closes when the exchange drops the sender.
    let exchange = async move {
        let response = sender.send_request(request).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }

        ensure!(response.status().is_success(), "it responded with {}", response.status());
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed).context("its response is incomplete or above 4 MiB")?;
        Ok(Some(body.to_bytes()))
    };
    // If the connection fails, the exchange fails with the same cause.
    let (body, _closed) = tokio::join!(exchange, connection);
    body
}
