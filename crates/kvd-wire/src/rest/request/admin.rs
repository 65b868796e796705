//! Parsers for the status and administration routes.

use super::{Operation, Read, RouteInput};
use crate::rest::body::Format;

pub(in crate::rest) fn stats<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Stats)
}

pub(in crate::rest) fn info<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Info)
}

pub(in crate::rest) fn cluster<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Cluster)
}

pub(in crate::rest) fn health<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Health)
}

pub(in crate::rest) fn partitions<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Partitions)
}

pub(in crate::rest) fn lead<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.query.take_member().map(Operation::Lead)
}

pub(in crate::rest) fn remove<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.query.take_member().map(Operation::Remove)
}

pub(in crate::rest) fn tokens<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Tokens)
}

pub(in crate::rest) fn create_tokens<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::CreateTokens)
}

pub(in crate::rest) fn revoke_token<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.query.take_name().map(Operation::RevokeToken)
}

pub(in crate::rest) fn whoami<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Whoami)
}

pub(in crate::rest) fn snapshot<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Snapshot { wait: asked.query.take_wait()? })
}

pub(in crate::rest) fn metrics<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Metrics)
}

pub(in crate::rest) fn reload<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Reload)
}

pub(in crate::rest) fn healthz<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Healthz)
}

pub(in crate::rest) fn readyz<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Readyz)
}

pub(in crate::rest) fn openapi<'a>(_: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::OpenApi)
}
