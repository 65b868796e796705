//! Serves `/v1/redis` and the routes below it. This module parses the body, and `resp::http` executes the commands.

use std::sync::Arc;

use bytes::Bytes;
use kvd_resp::parse::Requests;
use kvd_rest::problem::Problem;
use kvd_rest::redis::{self, Commands, InvalidCommand, RedisRequest, Shape};
use kvd_rest::response::Response;
use kvd_store::blocking::{self, LONG_WORK_BYTES, MANY_ITEMS};
use kvd_store::{Charge, Principal};
use kvd_types::Limits;

use super::client::HttpClientState;
use super::keys::Connection;
use super::service::Service;
use crate::resp::http::{self as commands, HttpClient};

/// The memory that an argument needs besides its bytes, while it is parsed and executed.
const ARGUMENT_OVERHEAD_BYTES: usize = 96;

/// The arguments of a shorter body need too little memory to be counted.
const COUNTED_BODY_BYTES_MIN: usize = 8 << 10;

/// Serves a request whose body has been read.
pub(super) async fn serve(
    service: &Service,
    (connection, client): (Connection<'_>, &HttpClientState),
    principal: &Principal,
    request: RedisRequest,
    body: Bytes,
) -> Result<Response, Problem> {
    let auth_version = service.worker.auth.version();
    let limits = &service.server.config.limits;

    let _reserved =
        if body.len() < COUNTED_BODY_BYTES_MIN { None } else { Some(reserve(service, connection, &body).await?) };
    let (requests, invalid) = if body.len() < LONG_WORK_BYTES {
        parse(request.shape, &body, limits)?
    } else {
        let limits = limits.clone();
        blocking::run(move |_| parse(request.shape, &body, &limits)).await??
    };

    // Each command is recorded under its own name instead.
    connection.timing.discard();
    let client = HttpClient { info: &client.info, account: &connection.timer.account, principal, auth_version };
    let requests = Arc::new(requests);
    let response = commands::run(&service.resp, client, request, &requests, &invalid).await;
    if requests.arguments() > MANY_ITEMS {
        Box::pin(blocking::free(requests)).await;
    }
    response.map(redis::respond)
}

/// Reserves the memory for the arguments of a body. Short arguments need far more memory than their JSON, and long ones are
/// decoded and then copied.
async fn reserve(service: &Service, connection: Connection<'_>, body: &Bytes) -> Result<Charge, Problem> {
    let counted = body.clone();
    let arguments = blocking::run_if_long(body.len(), move || Commands::count_arguments(&counted)).await?;
    let overhead_bytes = arguments * ARGUMENT_OVERHEAD_BYTES;

    // Allow the few arguments around a value that has the maximum size.
    let bytes_max = service.server.request_bytes_max();
    if overhead_bytes >= COUNTED_BODY_BYTES_MIN && body.len() + overhead_bytes > bytes_max {
        return Err(Problem::body_without_room(None, bytes_max));
    }

    let mut charge = connection.timer.account.charge_for_data();
    charge.reserve(2 * body.len() + overhead_bytes).await?;
    Ok(charge)
}

fn parse(shape: Shape, body: &[u8], limits: &Limits) -> Result<(Requests, Vec<InvalidCommand>), Problem> {
    let commands = Commands::parse(shape, body, limits)?;
    let arguments: Vec<&[u8]> = commands.arguments.iter().map(|argument| &**argument).collect();

    let mut requests = Requests::default();
    requests.copy(&arguments, &commands.ends);
    Ok((requests, commands.invalid))
}
