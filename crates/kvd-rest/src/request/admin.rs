//! Parsers for the status and administration routes.

use http::Method;

use super::{Read, RequestKind, RouteInput};
use crate::activity::ActivityRequest;
use crate::body::Format;
use crate::code::BAD_QUERY;
use crate::functions::FunctionsRequest;
use crate::problem::Problem;
use crate::query::{Query, digits};

/// The default and the highest `limit` of `/v1/popular`, `/v1/slow` and `/v1/clients`.
const ENTRIES_DEFAULT: usize = 128;
const ENTRIES_MAX: usize = 10_000;

pub(super) fn stats<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(if input.query.take_flag("local")? { RequestKind::LocalStats } else { RequestKind::Stats })
}

pub(super) fn totals<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Totals)
}

pub(super) fn info<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Info)
}

pub(super) fn cluster<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Cluster)
}

pub(super) fn health<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Health)
}

pub(super) fn partitions<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Partitions)
}

pub(super) fn lead<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.query.take_member().map(RequestKind::Lead)
}

pub(super) fn remove<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.query.take_member().map(RequestKind::Remove)
}

pub(super) fn tokens<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Tokens)
}

pub(super) fn create_tokens<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::CreateTokens)
}

pub(super) fn revoke_token<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.query.take_name().map(RequestKind::RevokeToken)
}

pub(super) fn access<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Access)
}

pub(super) fn set_access<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::SetAccess)
}

pub(super) fn functions<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Functions(match *input.method {
        Method::PUT => FunctionsRequest::Set,
        Method::POST => FunctionsRequest::Add,
        _ => FunctionsRequest::List,
    }))
}

pub(super) fn whoami<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Whoami)
}

pub(super) fn snapshot<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Snapshot { wait: input.query.take_flag("wait")? })
}

pub(super) fn metrics<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Metrics)
}

pub(super) fn samples<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let since_ms = input.query.take("since").map_or(Some(0), |text| digits(&text));
    let expected = "`since` must be a time in Unix milliseconds, such as the `time_ms` of the last sample";
    let since_ms = since_ms.ok_or_else(|| Problem::new(BAD_QUERY, expected))?;
    activity(input, ActivityRequest::Samples(since_ms))
}

pub(super) fn popular<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let limit = take_limit(&mut input.query)?;
    activity(input, ActivityRequest::Popular(limit))
}

pub(super) fn slow<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let limit = take_limit(&mut input.query)?;
    activity(input, ActivityRequest::Slow(limit))
}

pub(super) fn clear_slow<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    activity(input, ActivityRequest::ClearSlow)
}

pub(super) fn clients<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let limit = take_limit(&mut input.query)?;
    activity(input, ActivityRequest::Clients(limit))
}

pub(super) fn close_client<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let id = input.query.take("id").and_then(|text| digits(&text));
    let id =
        id.ok_or_else(|| Problem::new(BAD_QUERY, "`id` must be the ID of a connection, as listed by /v1/clients"))?;
    activity(input, ActivityRequest::CloseClient(id))
}

fn activity<'a>(input: &mut RouteInput<'a, '_>, request: ActivityRequest) -> Read<'a> {
    let invalid = || Problem::new(BAD_QUERY, "`member` must be a member ID, as listed by /v1/cluster");
    let member = input.query.take("member").map(|text| digits(&text).ok_or_else(invalid)).transpose()?;
    Ok(RequestKind::Activity(request, member))
}

fn take_limit(query: &mut Query<'_>) -> Result<usize, Problem> {
    match query.take("limit").map_or(Some(ENTRIES_DEFAULT), |text| digits(&text)) {
        Some(limit @ 1..=ENTRIES_MAX) => Ok(limit),
        _ => Err(Problem::new(BAD_QUERY, format!("`limit` must be a number from 1 to {ENTRIES_MAX}"))),
    }
}

pub(super) fn reload<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Reload)
}

pub(super) fn settings<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Settings)
}

pub(super) fn healthz<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Healthz)
}

pub(super) fn readyz<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let mut is_set = |name: &str| match input.query.take(name).as_deref() {
        None => Ok(false),
        Some(b"" | b"true") => Ok(true),
        Some(_) => Err(Problem::new(BAD_QUERY, format!("`{name}` must have no value, or be `true`"))),
    };

    Ok(match (is_set("synced")?, is_set("reads")?) {
        (_, true) => RequestKind::Readable,
        (true, false) => RequestKind::Synced,
        (false, false) => RequestKind::Readyz,
    })
}

pub(super) fn openapi<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::OpenApi)
}
