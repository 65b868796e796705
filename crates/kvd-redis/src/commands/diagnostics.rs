//! Parses SLOWLOG, LATENCY and CONFIG RESETSTAT.

use super::{Built, CommandSpec, action, container, help};
use crate::action::{Action, Diagnostics};
use crate::spec::commands;
use kvd_resp::parse::Request;
use kvd_resp::{error, number};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "config|resetstat" 2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.0.0" "O(1)"
        "" "Resets the statistics that INFO reports." Plan(config_resetstat);
    "latency" -2 [CONTAINER] NONE Server "2.8.13" "Depends on subcommand."
        "" "A container for commands that report command latency." Plan(container);
    "latency|doctor" 2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.8.13" "O(1)"
        "" "Returns a summary of the latency spikes." Plan(latency_doctor);
    "latency|help" 2 [LOADING STALE] NONE Server "2.8.13" "O(1)"
        "" "Lists the subcommands of LATENCY and their arguments." Plan(help);
    "latency|histogram" -2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "7.0.0" "O(N) where N is the number of commands"
        "[command...]" "Returns the cumulative distribution of the latencies of commands." Plan(latency_histogram);
    "latency|history" 3 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.8.13" "O(1)"
        "event" "Returns the time and latency of an event's recent spikes." Plan(latency_history);
    "latency|latest" 2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.8.13" "O(1)"
        "" "Returns the latest and the longest latency spike." Plan(latency_latest);
    "latency|reset" -2 [ADMIN NOSCRIPT LOADING STALE] NONE Server "2.8.13" "O(1)"
        "[event...]" "Forgets the latency spikes." Plan(latency_reset);
    "slowlog" -2 [CONTAINER] NONE Server "2.2.12" "Depends on subcommand."
        "" "A container for commands that read or clear the slow log." Plan(container);
    "slowlog|get" -2 [ADMIN LOADING STALE] NONE Server "2.2.12" "O(N) where N is the number of entries returned"
        "[count]" "Returns the newest entries of the slow log." Plan(slowlog_get);
    "slowlog|help" 2 [LOADING STALE] NONE Server "6.2.0" "O(1)"
        "" "Lists the subcommands of SLOWLOG and their arguments." Plan(help);
    "slowlog|len" 2 [ADMIN LOADING STALE] NONE Server "2.2.12" "O(1)"
        "" "Reports how many entries the slow log holds." Plan(slowlog_len);
    "slowlog|reset" 2 [ADMIN LOADING STALE] NONE Server "2.2.12" "O(1)"
        "" "Removes all entries of the slow log." Plan(slowlog_reset);
};

/// The number of entries that SLOWLOG GET returns by default.
const ENTRIES_DEFAULT: usize = 10;

fn diagnose(command: Diagnostics<'_>) -> Built<'_> {
    action(Action::Diagnostics(command))
}

/// Defines the parsers for commands that take no arguments.
macro_rules! plain {
    ($($name:ident $command:ident;)*) => {
        $(fn $name<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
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

fn slowlog_get<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let count = match request.len() {
        2 => ENTRIES_DEFAULT,
        3 => match number::integer(request.get(2)) {
            Some(count @ -1..) => usize::try_from(count).unwrap_or(usize::MAX),
            _ => return Err("ERR count should be greater than or equal to -1".into()),
        },
        _ => return Err(error::arity(spec.name)),
    };
    diagnose(Diagnostics::SlowLogGet(count))
}

fn latency_histogram<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    diagnose(Diagnostics::LatencyHistogram(request.from(2).collect()))
}

fn latency_history<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    diagnose(Diagnostics::LatencyHistory(request.get(2)))
}

fn latency_reset<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    diagnose(Diagnostics::LatencyReset(request.from(2).collect()))
}
