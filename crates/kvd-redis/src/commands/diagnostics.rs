//! Parses SLOWLOG, LATENCY and CONFIG RESETSTAT.

use super::{Action, Built, CommandSpec, Diagnostics, action};
use kvd_resp::parse::Request;
use kvd_resp::{error, number};

/// The number of entries that SLOWLOG GET returns by default.
const ENTRIES_DEFAULT: usize = 10;

fn diagnose(command: Diagnostics<'_>) -> Built<'_> {
    action(Action::Diagnostics(command))
}

/// Defines the parsers for commands that take no arguments.
macro_rules! plain {
    ($($name:ident $command:ident;)*) => {
        $(pub(super) fn $name<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
            diagnose(Diagnostics::$command)
        })*
    };
}

plain! {
    config_resetstat ResetStatistics;
    latency_doctor LatencyDoctor;
    latency_latest LatencyLatest;
    slowlog_len SlowLogLen;
    slowlog_reset SlowLogReset;
}

pub(super) fn slowlog_get<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let count = match request.len() {
        2 => ENTRIES_DEFAULT,
        3 => match number::integer(request.get(2)) {
            Some(count @ -1..) => usize::try_from(count).unwrap_or(usize::MAX),
            _ => return Err("ERR count should be greater than or equal to -1".into()),
        },
        _ => return Err(error::arity(record.name)),
    };
    diagnose(Diagnostics::SlowLogGet(count))
}

pub(super) fn latency_histogram<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    diagnose(Diagnostics::LatencyHistogram(request.from(2).collect()))
}

pub(super) fn latency_history<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    diagnose(Diagnostics::LatencyHistory(request.get(2)))
}

pub(super) fn latency_reset<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    diagnose(Diagnostics::LatencyReset(request.from(2).collect()))
}
