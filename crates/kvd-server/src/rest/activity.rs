//! Serves `/v1/samples`, `/v1/popular` and `/v1/slow`. With `?member=`, the request is proxied to that member of the
//! cluster, so that a client that reaches only one address can observe all members.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kvd_cluster::Purpose;
use kvd_rest::activity::ActivityRequest;
use kvd_rest::problem::Problem;
use kvd_rest::response::ResponseBuilder;
use kvd_store::{Member, Principal};

use crate::net::connection_info::ConnectionInfo;
use crate::state::ServerState;

/// How long another member may take to respond, including the time to connect.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// The largest response that is accepted from another member.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The client on whose behalf a request is proxied. The other member checks the client's token itself.
pub(super) struct Caller<'a> {
    pub(super) headers: &'a HeaderMap,
    pub(super) info: &'a ConnectionInfo,
}

/// Executes an authorized request on the member `member_id`, or on this server if that is `None`.
pub(super) async fn serve(
    server: &ServerState,
    request: ActivityRequest,
    member_id: Option<u64>,
    principal: &Principal,
    caller: Caller<'_>,
    builder: &ResponseBuilder,
) -> Result<Response<Bytes>, Problem> {
    let Some(id) = member_id else { return Ok(serve_locally(server, request, principal, builder)) };
    let member = server.member().ok_or_else(|| Problem::unknown_member(id))?;
    if id == member.cluster().id() {
        return Ok(serve_locally(server, request, principal, builder));
    }

    let other = member.cluster().members().into_iter().find(|other| other.id == id);
    let other = other.ok_or_else(|| Problem::unknown_member(id))?;
    let response = tokio::time::timeout(MEMBER_TIMEOUT, proxy(member, &other.address, request, caller)).await;
    let body = response
        .unwrap_or_else(|_| Err(anyhow!("no response within {MEMBER_TIMEOUT:?}")))
        .map_err(|error| Problem::member_failed(id, &format!("{error:#}")))?;

    Ok(match request {
        ActivityRequest::ClearSlow => builder.done(),
        _ => builder.activity_json(body),
    })
}

fn serve_locally(
    server: &ServerState,
    request: ActivityRequest,
    principal: &Principal,
    builder: &ResponseBuilder,
) -> Response<Bytes> {
    let activity = &server.activity;
    match request {
        ActivityRequest::Samples(since_ms) => builder.activity(&activity.samples.report(since_ms)),
        ActivityRequest::Popular(limit) => builder.activity(&activity.hot_keys.report(principal, limit)),
        ActivityRequest::Slow(limit) => builder.activity(&activity.slow_log.report(principal, limit)),
        ActivityRequest::ClearSlow => {
            activity.slow_log.clear();
            builder.done()
        }
    }
}

/// Sends a request to the member at `address` on a new connection, and returns the body of a successful response.
async fn proxy(member: &Member, address: &str, request: ActivityRequest, caller: Caller<'_>) -> anyhow::Result<Bytes> {
    let (method, uri) = request.method_and_uri();
    let mut request = Request::builder().method(method).uri(uri).header(HOST, address);
    if let Some(authorization) = caller.headers.get(AUTHORIZATION) {
        request = request.header(AUTHORIZATION, authorization);
    }
    let request = request.body(Empty::<Bytes>::new())?;

    let stream = member.links().connect(address, &Purpose::Rest(caller.info.client())).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;

    // The connection must be polled during the exchange. It closes when the exchange drops the sender.
    let exchange = async move {
        let response = sender.send_request(request).await?;
        ensure!(response.status().is_success(), "it responded with {}", response.status());
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed).context("its response is incomplete or above 4 MiB")?;
        Ok(body.to_bytes())
    };
    // If the connection fails, the exchange fails with the same cause.
    let (body, _closed) = tokio::join!(exchange, connection);
    body
}
