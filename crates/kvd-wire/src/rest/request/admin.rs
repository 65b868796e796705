//! Parsers for the status and administration routes.

use super::{Operation, Read, RouteInput};
use crate::rest::body::Format;

pub(super) fn stats<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Stats)
}

pub(super) fn info<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Info)
}

pub(super) fn cluster<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Cluster)
}

pub(super) fn health<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Health)
}

pub(super) fn partitions<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Partitions)
}

pub(super) fn lead<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.query.take_member().map(Operation::Lead)
}

pub(super) fn remove<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.query.take_member().map(Operation::Remove)
}

pub(super) fn tokens<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Tokens)
}

pub(super) fn create_tokens<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::CreateTokens)
}

pub(super) fn revoke_token<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.query.take_name().map(Operation::RevokeToken)
}

pub(super) fn whoami<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Whoami)
}

pub(super) fn snapshot<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Snapshot { wait: asked.query.take_wait()? })
}

pub(super) fn metrics<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Metrics)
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

pub(super) fn readyz<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Readyz)
}

pub(super) fn openapi<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::OpenApi)
}
