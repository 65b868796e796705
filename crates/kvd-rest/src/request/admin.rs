//! Parsers for the status and administration routes.

use super::{Operation, Read, RouteInput};
use crate::body::Format;
use crate::code::BAD_QUERY;
use crate::problem::Problem;
use crate::query::{Query, digits};

/// The default and the highest `limit` of `/v1/popular` and `/v1/slow`.
const ENTRIES_DEFAULT: usize = 128;
const ENTRIES_MAX: usize = 10_000;

pub(super) fn stats<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(Operation::Stats)
}

pub(super) fn info<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(Operation::Info)
}

pub(super) fn cluster<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(Operation::Cluster)
}

pub(super) fn health<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(Operation::Health)
}

pub(super) fn partitions<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(Operation::Partitions)
}

pub(super) fn lead<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.query.take_member().map(Operation::Lead)
}

pub(super) fn remove<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.query.take_member().map(Operation::Remove)
}

pub(super) fn tokens<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Tokens)
}

pub(super) fn create_tokens<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::CreateTokens)
}

pub(super) fn revoke_token<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.query.take_name().map(Operation::RevokeToken)
}

pub(super) fn access<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Access)
}

pub(super) fn set_access<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::SetAccess)
}

pub(super) fn whoami<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(Operation::Whoami)
}

pub(super) fn snapshot<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Snapshot { wait: input.query.take_wait()? })
}

pub(super) fn metrics<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Metrics)
}

pub(super) fn samples<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let since_ms = input.query.take("since").map_or(Some(0), |text| digits(&text));
    let expected = "`since` must be a time in Unix milliseconds, such as the `time_ms` of the last sample";
    since_ms.map(Operation::Samples).ok_or_else(|| Problem::new(BAD_QUERY, expected))
}

pub(super) fn popular<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    take_limit(&mut input.query).map(Operation::Popular)
}

pub(super) fn slow<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    take_limit(&mut input.query).map(Operation::Slow)
}

pub(super) fn clear_slow<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::ClearSlow)
}

fn take_limit(query: &mut Query<'_>) -> Result<usize, Problem> {
    match query.take("limit").map_or(Some(ENTRIES_DEFAULT), |text| digits(&text)) {
        Some(limit @ 1..=ENTRIES_MAX) => Ok(limit),
        _ => Err(Problem::new(BAD_QUERY, format!("`limit` must be a number from 1 to {ENTRIES_MAX}"))),
    }
}

pub(super) fn reload<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Reload)
}

pub(super) fn settings<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Settings)
}

pub(super) fn healthz<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Healthz)
}

pub(super) fn readyz<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    match input.query.take("synced").as_deref() {
        None => Ok(Operation::Readyz),
        Some(b"" | b"true") => Ok(Operation::Synced),
        Some(_) => Err(Problem::new(BAD_QUERY, "`synced` must have no value, or be `true`")),
    }
}

pub(super) fn openapi<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::OpenApi)
}
